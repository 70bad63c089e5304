// starts processes
// The streams and connections of three busy nodes and their trainers end at random moments. CLOSINGS sets how many.
import { readFileSync, renameSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import t from 'tap'
import { Cluster, type ClusterNode, spec, until } from '../../../processes/cluster.ts'

t.setTimeout(600_000)

const CLOSINGS = Number(process.env['CLOSINGS'] ?? 500)
const CLOSINGS_PER_ROUND = 50
const COUNTER = `
import { actor } from 'gradmesh'
const validate = (state = {}) => ({ value: { n: state.n ?? 0 } })
export const Counter = actor('counter', {
  state: { '~standard': { version: 1, vendor: 'test', validate } },
  calls: { add: ({ state }, by) => (state.n += by) }
})`

t.test('no error is left unhandled, no node ends, and the mesh works again afterwards', async t => {
  const cluster = await Cluster.create(t, { batchMs: 100 })
  const [conditions, log, counter] = ['conditions', 'conditions.closings', 'counter.ts'].map(name => join(cluster.folder, name))
  const setProbability = (closeProbability: number) => {
    writeFileSync(`${conditions}.new`, JSON.stringify({ clockOffsetMs: 0, sampleMs: 10, closeProbability }))
    renameSync(`${conditions}.new`, conditions!)
  }
  setProbability(0)
  writeFileSync(log!, '')
  const env = {
    NODE_OPTIONS: `--import=${new URL('../../../chaos/conditions.mjs', import.meta.url)}`,
    GRADMESH_TEST_CONDITIONS: conditions!
  }
  for (const name of ['a', 'b', 'c']) await cluster.join(name, [], { address: '127.0.0.1', enter: [], env })
  await cluster.members(3)
  const [first] = cluster.nodes as [ClusterNode]
  writeFileSync(counter!, COUNTER)
  const { child } = cluster.command(['deploy', counter!, '--node', join(cluster.folder, 'a')])
  await until('the counter to be deployed', () => child.exitCode === 0)
  const { job } = await first.client.submit(spec({ epochs: 100_000, checkpointEvery: 20 }))
  await until('the job to train', async () => (await first.client.job(job)).step > 0)

  const drain = async (items: AsyncIterable<unknown>) => {
    for await (const _ of items);
  }
  const uses: ((node: ClusterNode, signal: AbortSignal) => Promise<unknown>)[] = [
    ({ client }, signal) => client.actors.call(`counter/${Math.floor(5 * Math.random())}`, 'add', 1, { signal }),
    ({ client }, signal) => drain(client.follow(job, { live: false, signal })),
    ({ client }, signal) => drain(client.backup({ signal })),
    ({ client }, signal) => drain(client.actors.logs('counter', { signal })),
    ({ client }, signal) => client.status({ signal }),
    ({ client }, signal) => client.measureLinks({ signal }),
    async ({ client }, signal) => drain(client.file(job, (await client.files(job)).at(-1)?.name ?? '', { signal }))
  ]
  let isClosing = true
  t.teardown(() => {
    isClosing = false
  })
  const users = uses.map(async use => {
    for (let i = 0; isClosing; i++) {
      // Any call may fail while its streams are being closed.
      await use(cluster.nodes[i % 3]!, AbortSignal.timeout(3000)).catch(() => {})
      await sleep(300)
    }
  })
  const closings = () => (readFileSync(log!, 'utf8').match(/^\.+/gm) ?? []).join('').length
  // Most streams end in their first use at a high probability, and only a low one reaches the later steps of a protocol.
  for (let round = 0; closings() < CLOSINGS; round++) {
    const before = closings()
    setProbability([0.005, 0.02, 0.1][round % 3]!)
    await until('streams to be closed', () => closings() >= before + CLOSINGS_PER_ROUND)
    setProbability(0)
    await cluster.members(3)
  }
  isClosing = false
  await Promise.all(users)

  t.same(
    [
      ...new Set(
        readFileSync(log!, 'utf8')
          .replace(/^\.+$/gm, '')
          .split(/^(?=unhandled)/m)
          .map(text => text.trim())
      )
    ],
    ['']
  )
  t.same(
    cluster.nodes.map(node => node.process.exitCode),
    [null, null, null]
  )
  await cluster.members(3)
  for (const { name, client } of cluster.nodes)
    await until(`${name} to write`, () => client.actors.call('counter/0', 'add', 1).catch(() => undefined))
  const { step } = await first.client.job(job)
  await until(
    'the job to train again',
    async () => {
      const status = await first.client.job(job)
      if (status.state === 'failed') throw new Error(status.message)
      return status.step > step
    },
    180_000
  )
})
