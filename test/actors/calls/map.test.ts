// runs long
import { setTimeout as sleep } from 'node:timers/promises'
import t, { type Test } from 'tap'
import { z } from 'zod'
import { actor } from '../../../actors/index.ts'
import { Meshes } from '../meshes.ts'

const upTo = (length: number) => Array.from({ length }, (_, i) => i)
const squares = (length: number) => upTo(length).map(n => n * n)

/** Starts three nodes, of which `hosts` run an actor that calls `during` and squares a number. */
async function setUp(t: Test, during: (n: number, node: string) => unknown, hosts = ['a', 'b', 'c'], more = {}) {
  const devices = (peer: string) =>
    upTo(peer === 'b' ? 2 : 1).map(i => ({ id: `cpu:${i}`, kind: 'cpu' as const, name: '', providers: ['cpu'] }))
  const meshes = await Meshes.of(t, ['a', 'b', 'c'], peer => ({ devices: devices(peer) }))
  const typeOn = (node: string) =>
    actor('squarer', {
      ...more,
      calls: {
        async square(_, n: number) {
          await during(n, node)
          return n * n
        }
      }
    })
  const register = (node: string) => meshes.node(node).runtime.register(typeOn(node))
  for (const node of hosts) register(node)
  const map = (inputs: Iterable<number> | AsyncIterable<number>, options = {}) =>
    meshes.node('a').runtime.map(typeOn('a'), 'square', inputs, options)
  return { meshes, register, map }
}

for (const [name, more, options, expected] of [
  ['the given concurrency', {}, { concurrency: 5 }, 5],
  ['one call for each device', { needs: { devices: { kind: 'cpu' } } }, {}, 4],
  ['one call for each per-device actor', { placement: 'each-device' }, {}, 4]
] as const) {
  t.test(`results keep their order, and all nodes work with ${name}`, async t => {
    const nodes = new Set<string>()
    const full = Promise.withResolvers<void>()
    let [running, most] = [0, 0]
    const during = async (n: number, node: string) => {
      nodes.add(node)
      most = Math.max(most, ++running)
      if (running === expected) full.resolve()
      await full.promise
      await sleep((n * 7) % 5)
      running--
    }
    const { map } = await setUp(t, during, undefined, more)
    t.same(await Array.fromAsync(map(upTo(60), options)), squares(60))
    t.same([most, nodes.size], [expected, 3])
  })
}

t.test('a mapped method can map over its own type', async t => {
  const meshes = await Meshes.of(t, ['a', 'b'])
  const Tree: any = actor('tree', {
    calls: {
      async leaves({ map }, depth: number): Promise<number> {
        if (depth === 0) return 1
        const counts = await Array.fromAsync<any>(map<any, any>(Tree, 'leaves', new Array(3).fill(depth - 1), { concurrency: 2 }))
        return counts.reduce((sum, count) => sum + count)
      }
    }
  })
  for (const runtime of meshes.runtimes) runtime.register(Tree)
  t.equal(await meshes.node('a').runtime.at<any, any>(Tree, 'root').call('leaves', 3), 27)
})

t.test('fenced actors can be mapped', async t => {
  const { map } = await setUp(t, () => {}, ['b', 'c'], { state: z.object({}) })
  t.same(await Array.fromAsync(map(upTo(20), { concurrency: 4 })), squares(20))
})

for (const idempotent of [true, false]) {
  t.test(`the inputs of a lost node are ${idempotent ? 'repeated if idempotent' : 'otherwise never repeated'}`, async t => {
    const executed: number[] = []
    const { meshes, map } = await setUp(t, (n, node) => {
      executed.push(n)
      if (node === 'c') meshes.kill('c')
    })
    const results = Array.fromAsync(map(upTo(100), { idempotent }))
    if (idempotent) t.same(await results, squares(100))
    else await t.rejects(results, { name: 'OutcomeUnknownError' })
    t.equal(executed.length > new Set(executed).size, idempotent)
  })
}

t.test('an endless source is read only a little ahead, reaches a new node, and is closed with the loop', async t => {
  const nodes = new Set<string>()
  const { register, map } = await setUp(t, (_, node) => nodes.add(node), ['b'])
  const closed = Promise.withResolvers<void>()
  let [read, received, lead] = [0, 0, 0]
  function* source() {
    try {
      for (;;) yield read++
    } finally {
      closed.resolve()
    }
  }
  for await (const _ of map(source(), { concurrency: 2 })) {
    if (++received === 1) register('c')
    await sleep(5)
    lead = Math.max(lead, read - received)
    if (nodes.has('c')) break
  }
  await closed.promise
  t.ok(lead <= 8, `${lead} inputs ahead`)
})

t.test('an error names its input and follows the earlier results', async t => {
  const { map } = await setUp(t, n => (n === 7 ? Promise.reject(new RangeError('seven')) : sleep(5)))
  const results: number[] = []
  await t.rejects(
    Array.fromAsync(map(upTo(50), { idempotent: true }), value => results.push(value)),
    { name: 'ActorError', index: 7, cause: { message: 'seven' }, message: /seven \(input 7 of the map\)$/ }
  )
  t.same(results, squares(7))
})

t.test('a signal ends a map that waits for an input, and mistakes are refused', async t => {
  const { meshes, map } = await setUp(t, () => {})
  const controller = new AbortController()
  async function* stalled() {
    yield 2
    await new Promise(() => {})
  }
  await t.rejects(
    Array.fromAsync(map(stalled(), { signal: controller.signal }), () => controller.abort()),
    { name: 'AbortedError' }
  )
  t.same(await Array.fromAsync(map([])), [])
  await t.rejects(Array.fromAsync(map([1], { concurrency: 0 })), { exitCode: 2, message: /concurrency/ })
  for (const retries of [-1, 1.5, '3', null, {}, { max: 1, delay: Number.NaN }, { max: 1, wait: 5 }])
    await t.rejects(Array.fromAsync(map([1], { retries })), { exitCode: 2, message: /^retries must be/ })
  await t.rejects(Array.fromAsync(map(5 as never)), { exitCode: 2, message: /iterable/ })
  await t.rejects(Array.fromAsync(meshes.node('a').runtime.map<any, any>({ name: 'absent' }, 'x', [1])), { name: 'NotFoundError' })
})

t.test('a settled map reports what Promise.allSettled does, after its retries', async t => {
  const attempts = new Array(20).fill(0)
  const { map } = await setUp(t, n => ++attempts[n] <= n % 5 && Promise.reject(new RangeError('not yet')))
  const progress: object[] = []
  const outcomes = await Array.fromAsync(map(upTo(20), { settled: true, retries: { max: 2, delay: 1 }, onProgress: p => progress.push(p) }))
  const expected = await Promise.allSettled(upTo(20).map(index => (index % 5 > 2 ? Promise.reject({ index }) : index * index)))
  t.has(
    outcomes,
    expected.map((outcome, index) => ({ ...outcome, index }))
  )
  t.same(
    attempts,
    upTo(20).map(n => Math.min(3, 1 + (n % 5)))
  )
  t.same([progress.length, progress.at(-1)], [20, { succeeded: 12, failed: 8, running: 0, total: 20 }])
})

t.test('an unordered map does not wait for a slow input, and the error of its source comes last', async t => {
  const gate = Promise.withResolvers<void>()
  const { map } = await setUp(t, n => n === 0 && gate.promise)
  function* source() {
    yield* upTo(50)
    throw new Error('unreadable')
  }
  const results: number[] = []
  await t.rejects(
    Array.fromAsync(map(source(), { ordered: false, concurrency: 2 }), n => results.push(n) === 49 && gate.resolve()),
    /unreadable/
  )
  t.same(results, [...squares(50).slice(1), 0])
})

t.test('an idempotent input is repeated when the node that it calls is lost, but not when it is slow itself', async t => {
  for (const pinned of [{}, { node: 'c' }]) {
    const Table = actor('table', { calls: { get: () => 1 } })
    const lookUp = () => meshes.node('a').runtime.at(Table, 'x', pinned).call('get', null, { deadline: 200 })
    const { meshes, map } = await setUp(t, () => lookUp().finally(() => meshes.heal()), ['a'])
    meshes.node('c').runtime.register(Table)
    meshes.cut(['a'], ['c'], false)
    t.same(await Array.fromAsync(map([3], { idempotent: true })), [9])
  }
  let executions = 0
  const { map } = await setUp(t, () => sleep(400, executions++))
  await t.rejects(Array.fromAsync(map([3], { idempotent: true, deadline: 200 })), { name: 'DeadlineError' })
  t.equal(executions, 1)
})

t.test('an idempotent map waits for the only node that can run it', async t => {
  let isFirst = true
  const { meshes, map } = await setUp(t, async () => {
    if (!isFirst) return
    isFirst = false
    meshes.cut(['a'], ['c'])
    await sleep(600)
    meshes.heal()
  }, ['c'])
  t.same(await Array.fromAsync(map(upTo(20), { idempotent: true })), squares(20))
})
