// starts processes
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import t from 'tap'
import { mapClient, taskClient } from '../../../cli/control/work-client.ts'
import { join, serveHttp } from '../../../index.ts'
import { Transport } from '../../../web/client/index.ts'
import { until } from '../meshes.ts'

t.setTimeout(240_000)

const module = (version: number) => `import { actor } from 'gradmesh'
import { once } from 'node:events'
import { setTimeout as sleep } from 'node:timers/promises'
const compute = ms => { for (const end = performance.now() + ms; performance.now() < end; ); }
const load = megabytes => new Uint8Array(megabytes * 1e6).fill(1)
export const Loaded = actor('loaded', { create: () => load(40), calls: { look: ({ key }) => sleep(50, key) } })
export const Lazy = actor('lazy', { create: () => ({}), calls: {
  async look({ state, key }) {
    await sleep(50)
    state.model ??= load(60)
    return key
  }
} })
export const Work = actor('work', { calls: {
  compute: ({ key }, ms) => (compute(ms), key),
  wait: ({ key }) => sleep(50, key),
  half: (_, n) => (n % 2 === 0 ? new Float32Array([n / 2]) : Promise.reject(new RangeError('odd')))
} })
export const Log = actor('log', { create: () => [], calls: { add: ({ state }, line) => void state.push(line), read: ({ state }) => state } })
export const Page = actor('page', { calls: {
  version: () => ${version},
  async hang({ at, signal }) {
    await at(Log, 'a').call('add', 'begun')
    if (!signal.aborted) await once(signal, 'abort')
    await at(Log, 'a').call('add', 'aborted')
  }
} })
export const Book = actor('book', { calls: {
  versions: async ({ map }) => [${version}, ...(await Array.fromAsync(map(Page, 'version', [null])))],
  hang: ({ map }) => Array.fromAsync(map(Page, 'hang', Array(99).fill(null), { concurrency: 1 }))
} })`

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-workers-'))
const node = await join({ listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, stateDir: path(folder, 'node'), cpus: 1 })
t.teardown(async () => {
  await node.close()
  await rm(folder, { recursive: true, force: true, maxRetries: 10 })
})
async function deploy(version: number): Promise<void> {
  await writeFile(path(folder, 'work.ts'), module(version))
  await node.deploy(path(folder, 'work.ts'))
}
await deploy(1)

const map = (name: string, method: string, inputs: any, options = {}) =>
  Array.fromAsync<any>(node.map<any, any>({ name }, method, inputs, options))

/** Maps until `count` workers have answered, and for 30 inputs more. Returns the number of workers. */
async function workersAfter(count: number, name: string, method: string): Promise<number> {
  const keys = new Set<string>()
  function* inputs() {
    for (let rest = 30, all = 0; rest > 0 && all < 2000; all++) {
      if (keys.size >= count) rest--
      yield null
    }
  }
  for await (const key of node.map<any, any>({ name }, method, inputs())) keys.add(key)
  return keys.size
}

t.test('a process gets the workers that wait and fit into it', async t => {
  t.equal(await workersAfter(8, 'work', 'wait'), 8)
  // A process has about 60 MiB at its start, and may have 256.
  t.match(await workersAfter(2, 'loaded', 'look'), /^[234]$/)
  t.match(await workersAfter(1, 'lazy', 'look'), /^[12]$/)
})

t.test('inputs that compute get one worker, and their deadlines do not count the wait for it', async t => {
  const keys = await map('work', 'compute', new Array(8).fill(300), { deadline: 1500 })
  t.same([keys.length, new Set(keys).size], [8, 1])
})

t.test('a nested map uses the version of its caller', async t => {
  async function* aroundDeployment() {
    yield null
    await deploy(2)
    yield* [null, null]
  }
  t.same(await map('book', 'versions', aroundDeployment()), new Array(3).fill([1, 1]))
  t.same(await map('book', 'versions', [null]), [[2, 2]])
})

t.test('a nested map ends with its turn', async t => {
  const log = (): Promise<string[]> => node.at<any>({ name: 'log' }, 'a').call('read', null)
  const controller = new AbortController()
  const outer = t.rejects(map('book', 'hang', [null], { signal: controller.signal }), { name: 'AbortedError' })
  await until('the inner input', async () => (await log()).length === 1)
  controller.abort()
  await outer
  await until('the outer handler to end', async () => (await node.actors.actors()).every(({ busy }) => !busy))
  t.same(await log(), ['begun', 'aborted'])
})

t.test('maps and tasks work over HTTP', async t => {
  const server = await serveHttp(node, { port: 0 })
  t.teardown(() => server.close())
  const transport = new Transport({ url: new URL(server.url), token: server.token })
  const [maps, tasks, closed] = [mapClient(transport), taskClient(transport), new AbortController()]
  const id = await maps.open({ actor: 'work', method: 'half' }, closed)
  let news = await maps.exchange(id, { inputs: [2, 4, 5, 6], isLast: true })
  const values = news.outcomes.map(({ value }) => value)
  while (news.end === undefined) {
    news = await maps.exchange(id, { inputs: [] })
    values.push(...news.outcomes.map(({ value }) => value))
  }
  t.strictSame(values, [Float32Array.of(1), Float32Array.of(2)])
  t.has(news.end, { index: 2, error: { name: 'ActorError' } })
  await t.rejects(maps.exchange(id, { inputs: [1] }), { exitCode: 2, message: /does not want/ })
  closed.abort()
  await until('the map to be forgotten', () =>
    maps.exchange(id, { inputs: [] }).then(
      () => false,
      error => error.name === 'NotFoundError'
    )
  )

  t.strictSame(await tasks.result(await tasks.start<any, any>({ name: 'work' }, 'a', 'half', 8, { id: 'a/b' })), Float32Array.of(4))
  t.same(await Array.fromAsync(tasks.list()), [{ id: 'a/b', address: 'work/a', method: 'half', status: 'done' }])
})

t.test('an error at a limit names the method, the limit and its flag, and no other input', async t => {
  await node.actors.policy({ stall: 0.5 })
  await t.rejects(map('work', 'compute', [60_000]), {
    message:
      /^a worker of work ended during compute: .* computed for 0.5 s without yielding; raise the limit with mesh policy --stall \(input 0/
  })
})
