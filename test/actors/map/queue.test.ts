// runs long
import { once } from 'node:events'
import { setTimeout as sleep } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { actor } from '../../../actors/index.ts'
import { Meshes, until } from '../meshes.ts'

const upTo = (length: number) => Array.from({ length }, (_, i) => i)
const DEVICE = { devices: { kind: 'cpu' } } as const

/** Each node has one device and 100 bytes of memory. */
async function setUp(t: Test, peers: string[], ...types: any[]) {
  const meshes = await Meshes.of(t, peers, () => ({ memory: 100, devices: [{ id: 'cpu:0', kind: 'cpu', name: '', providers: ['cpu'] }] }))
  for (const runtime of meshes.runtimes) for (const type of types) runtime.register(type)
  return meshes.node('a').runtime
}

t.test('a short map passes the slow inputs of another', async t => {
  for (const [needs, peers] of [
    [{}, ['a']],
    [DEVICE, ['a', 'b']]
  ] as const) {
    const [begun, gate] = [Promise.withResolvers<void>(), Promise.withResolvers<number>()]
    const Work = actor('work', { needs, calls: { slow: () => begun.resolve() ?? gate.promise, fast: (_, n: number) => n } })
    const runtime = await setUp(t, [...peers], Work)
    const slow = Array.fromAsync(runtime.map(Work, 'slow', [undefined]))
    await begun.promise
    t.same(await Array.fromAsync(runtime.map(Work, 'fast', upTo(30))), upTo(30))
    gate.resolve(7)
    t.same(await slow, [7])
  }
})

t.test('two maps get the same number of workers', async t => {
  const running: { map: string; end(): void }[] = []
  const Work = actor('work', { calls: { run: (_, map: string) => new Promise<void>(end => running.push({ map, end })) } })
  const runtime = await setUp(t, ['a'], Work)
  const controller = new AbortController()
  const start = (map: string) =>
    t.rejects(Array.fromAsync(runtime.map(Work, 'run', new Array(99).fill(map), { signal: controller.signal })))
  const full = () => until('all workers to be busy', () => running.length === 8)
  const maps = [start('first')]
  await full()
  maps.push(start('second'))
  for (let i = 0; i < 12; i++) {
    await sleep(1)
    running.shift()!.end()
    await full()
  }
  const share = running.filter(({ map }) => map === 'second').length
  controller.abort()
  for (const { end } of running) end()
  await Promise.all(maps)
  t.equal(share, 4)
})

for (const needs of [DEVICE, { memory: 80 }]) {
  t.test(`idle workers hand their ${Object.keys(needs)} to other maps and actors, and only then`, async t => {
    let [loaded, most, loads] = [0, 0, 0]
    const stage = (name: string, run: (n: number) => number, more = {}) =>
      actor(name, {
        needs,
        ...more,
        async create() {
          most = Math.max(most, ++loaded)
          loads++
          await sleep(30)
        },
        destroy: () => sleep(5).then(() => void loaded--),
        calls: { run: (_, n: number) => run(n) }
      })
    const [Add, Double] = [stage('add', n => n + 1), stage('double', n => 2 * n)]
    const runtime = await setUp(t, ['a'], Add, Double)
    for (let i = 0; i < 2; i++) t.same(await Array.fromAsync(runtime.map(Add, 'run', [1, 2, 3])), [2, 3, 4])
    t.equal(loads, 1)
    t.same(
      await Array.fromAsync(runtime.map(Double, 'run', runtime.map(Add, 'run', upTo(20)))),
      upTo(20).map(n => 2 * (n + 1))
    )
    t.equal(await runtime.at(Add, 'plain').call('run', 1), 2)
    await runtime.deactivate(Add, 'plain')
    await Array.fromAsync(runtime.map(Add, 'run', [1]))
    const Each = stage('each', n => n, { placement: 'each-device' })
    runtime.register(Each)
    await until('the per-device actor', () => runtime.peers(Each).length === 1)
    t.equal(most, 1, 'a holder is destroyed before the next is created')
  })
}

t.test('the deadline of an input begins with its execution, and an idle worker is passivated', async t => {
  const gate = Promise.withResolvers<void>()
  const Work = actor('work', { needs: DEVICE, idle: 1, calls: { run: () => gate.promise, hang: ({ signal }) => once(signal, 'abort') } })
  const runtime = await setUp(t, ['a'], Work)
  const first = Array.fromAsync(runtime.map(Work, 'run', [undefined]))
  const second = Array.fromAsync(runtime.map(Work, 'run', [undefined], { deadline: 100 }))
  await sleep(1300)
  gate.resolve()
  t.same(await Promise.all([first, second]), [[undefined], [undefined]])
  await t.rejects(Array.fromAsync(runtime.map(Work, 'hang', [undefined], { deadline: 100 })), {
    name: 'DeadlineError',
    message: 'work.hang did not answer within 100 ms of its start; if it needs longer, raise the option deadline (input 0 of the map)'
  })
  await until('the device to be free', () => runtime.leases.free().length === 1)
})
