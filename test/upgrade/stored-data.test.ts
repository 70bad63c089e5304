// starts processes
// Opens the state folders and run folders that the releases wrote. test/interop/attach/upgrades/stored-runs.test.ts opens the PyTorch runs.
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import pLimit from 'p-limit'
import t, { type Test } from 'tap'
import { type Cluster, type ClusterNode, jsonLines, until } from '../processes/cluster.ts'
import { assertResumes, mesh, releasesFrom, startNode, unpack } from './fixtures.ts'

/** Checks the actor, the policy and the jobs that the state folder of every release has. */
async function assertStateFolder(t: Test, cluster: Cluster, { client }: ClusterNode): Promise<void> {
  const node = ['--node', join(cluster.folder, 'state/gradmesh/node')]
  t.match(await mesh(cluster, 'call', 'counter/a', 'add', '1', ...node), [{ value: 42 }])
  t.match(await mesh(cluster, 'policy', ...node), [{ memory: 300 }])

  t.match(await client.job('finished'), { state: 'done', step: 50, samples: 400 })
  t.ok((await client.files('finished')).some(file => file.name === 'model.onnx'))

  const { job } = await client.job('interrupted')
  const saved = Math.max(...(await client.files(job)).map(file => Number(/^checkpoints\/(\d+)/.exec(file.name)?.[1] ?? 0)))
  t.ok(saved > 0, 'the interrupted job has its checkpoint')
  await until('the interrupted job to continue', async () => (await client.job(job)).step > saved + 20)
  await client.stop(job)
  const steps = []
  for await (const event of client.follow(job, { live: false })) if (event.type === 'metrics') steps.push(event.step)
  t.equal(steps.filter(step => step === 10).length, 1, 'it did not start over')
}

t.test('a state folder of 0.1.0 keeps its actors, policy and jobs', async t => {
  const cluster = await unpack(t, '0.1.0')
  await assertStateFolder(t, cluster, await startNode(cluster))
})

for (const release of releasesFrom('0.2.0')) {
  t.test(`a state folder of ${release} also keeps its partitions and typed values`, async t => {
    const cluster = await unpack(t, release)
    const node = await startNode(cluster)
    await assertStateFolder(t, cluster, node)
    const call = (address: string, method: string) => node.client.actors.call(address, method, null, { deadline: 60_000 })
    const keys = Array.from({ length: 1000 }, (_, i) => i)
    t.same(await pLimit(16).map(keys, i => call(`many/k${i}`, 'get')), keys)
    t.ok(Number(await call('many/typed', 'epoch')) > 2 ** 28, 'the numerous actors are in partitions')
    t.ok(Number(await call('single/typed', 'epoch')) < 2 ** 28, 'the single actor has its own record')
    const typed = [5n, new Date('2026-01-31T12:00:00Z'), new Set([1, 2]), new Map([['key', 1]]), Float32Array.of(0.5, 1)]
    for (const address of ['single/typed', 'many/typed']) t.strictSame((await node.client.actors.getState(address)).state, { value: typed })
  })
}

for (const release of releasesFrom('0.1.0')) {
  t.test(`run folders of ${release} resume with allreduce and with gossip`, async t => {
    const cluster = await unpack(t, release)
    await assertResumes(t, cluster, 'allreduce', ['--steps', '50'])
    await assertResumes(t, cluster, 'gossip')
  })
}

for (const release of releasesFrom('0.2.0')) {
  t.test(`a run of ${release} with an ONNX file resumes from the copy in its folder`, async t => {
    await assertResumes(t, await unpack(t, release), 'onnx')
  })

  t.test(`a run of ${release} on a table predicts from its description as that release did, and resumes`, async t => {
    const cluster = await unpack(t, release)
    const path = (name: string) => join(cluster.folder, name)
    const data = ['--data', path('inputs/table.csv')]
    await mesh(cluster, 'predict', path('runs/table'), ...data, '--trainers', '1', '--out', path('found.jsonl'))
    const [found, released] = ['found.jsonl', 'inputs/predictions.jsonl'].map(name => jsonLines(readFileSync(path(name), 'utf8')))
    const classes = (rows: typeof found) => rows.map(({ id, prediction }) => [id, prediction])
    t.same([released.length, classes(found)], [400, classes(released)])
    // The scores of another processor may differ by rounding.
    t.ok(found.every(({ scores }, i) => Math.abs(scores[0] - released[i].scores[0]) < 1e-5))
    await assertResumes(t, cluster, 'table', data)
  })
}
