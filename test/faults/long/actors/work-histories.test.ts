// starts processes
// Runs generated histories of nested maps on three real nodes, with deployments and cancellations in between. MODEL_RUNS sets their length.
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join as path } from 'node:path'
import * as fc from 'fast-check'
import t from 'tap'
import { join, type RunningNode } from '../../../../index.ts'
import { until } from '../../../actors/meshes.ts'
import { testSeed } from '../../../seed.ts'

const seed = testSeed()
const numRuns = Number(process.env['MODEL_RUNS'] ?? 12)
t.comment(`seed ${seed}`)
t.setTimeout(120_000 + numRuns * 30_000)

const module = (version: number) => `import { actor } from 'gradmesh'
import { setTimeout as sleep } from 'node:timers/promises'
export const Leaf = actor('leaf', { calls: { run: ({ signal }, ms) => sleep(ms, ${version}, { signal }) } })
export const Branch = actor('branch', { calls: {
  run: async ({ map }, { leaves, ms }) => [${version}, ...(await Array.fromAsync(map(Leaf, 'run', Array(leaves).fill(ms))))]
} })`

const events = fc.record({
  /** The leaves of each branch. */
  branches: fc.array(fc.nat(6), { minLength: 1, maxLength: 5 }),
  deploysAfter: fc.option(fc.nat(4), { freq: 2 }),
  /** Unless the map just ends, it also has a branch whose leaves take an hour. */
  ending: fc.constantFrom('end', 'break', 'signal', 'deadline', 'task'),
  caller: fc.nat(2)
})

const folder = await mkdtemp(path(tmpdir(), 'gradmesh-work-'))
const nodes: RunningNode[] = []
t.teardown(async () => {
  await Promise.all(nodes.map(node => node.close()))
  await rm(folder, { recursive: true, force: true, maxRetries: 10 })
})
for (const name of ['a', 'b', 'c']) {
  const invite = await nodes[0]?.invite({ ttl: 600_000 })
  nodes.push(await join({ stateDir: path(folder, name), listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, cpus: 1, invite }))
}
await until('three nodes', async () => (await nodes[0]!.status()).members.length === 3)

let version = 0
async function deploy(): Promise<void> {
  await writeFile(path(folder, 'tree.ts'), module(++version))
  await nodes[0]!.deploy(path(folder, 'tree.ts'))
}
await deploy()

const ENDLESS = { leaves: 100, ms: 3_600_000 }
const busy = async (name: RegExp) => (await nodes[0]!.actors.actors()).filter(({ address, busy }) => busy && name.test(address)).length

for (const event of await fc.sample(events, { seed, numRuns })) {
  t.test(`no version is mixed and no handler is left: ${JSON.stringify(event)}`, async t => {
    const { branches, deploysAfter, ending } = event
    const node = nodes[event.caller]!
    const expected = branches.map(leaves => new Array(1 + leaves).fill(version))
    const results: unknown[] = []
    async function* inputs() {
      for (const [i, leaves] of branches.entries()) {
        yield { leaves, ms: 1 }
        if (i === deploysAfter) await deploy()
      }
    }
    for await (const result of node.map<any, any>({ name: 'branch' }, 'run', inputs())) results.push(result)
    t.same(results, expected)
    if (ending === 'end') return

    const controller = new AbortController()
    const options = { signal: controller.signal, ordered: false, deadline: ending === 'deadline' ? 3000 : undefined }
    const hasBegun = () => until('an endless leaf', async () => (await busy(/^leaf/)) > 0)
    if (ending === 'task') {
      const id = await node.tasks.start<any, any>({ name: 'branch' }, 'task', 'run', ENDLESS)
      await hasBegun().then(() => node.tasks.cancel(id))
    } else if (ending === 'break') {
      for await (const _ of node.map<any, any>({ name: 'branch' }, 'run', [{ leaves: 0 }, ENDLESS], options)) {
        await hasBegun()
        break
      }
    } else {
      const name = ending === 'signal' ? 'AbortedError' : 'DeadlineError'
      const ended = t.rejects(Array.fromAsync(node.map<any, any>({ name: 'branch' }, 'run', [ENDLESS], options)), { name })
      if (ending === 'signal') await hasBegun().then(() => controller.abort())
      await ended
    }
    await until('all handlers to end', async () => (await busy(/^(leaf|branch)/)) === 0)
  })
}
