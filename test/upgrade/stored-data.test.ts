// starts processes
// Opens a state folder and run folders that release 0.1.0 wrote. write-fixture.sh describes their contents.
import { execFileSync } from 'node:child_process'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { Cluster, until } from '../processes/cluster.ts'

const archive = join(import.meta.dirname, 'release-0.1.0.tar.gz')
const DAY_MS = 86_400_000

async function unpack(t: Test): Promise<Cluster> {
  const cluster = await Cluster.create(t)
  execFileSync('tar', ['--no-same-owner', '-xzf', archive, '-C', cluster.folder])
  return cluster
}

/** Starts the stored node with its clock set to so long after the fixture was written, because job records expire. */
async function startNode(cluster: Cluster, elapsedMs: number) {
  const offset = Number(readFileSync(join(cluster.folder, 'written-at'), 'utf8')) + elapsedMs - Date.now()
  const clock = `--import=data:text/javascript,const%20now=Date.now;Date.now=()=>now()+(${offset})`
  return await cluster.join('state/gradmesh/node', [], { address: '127.0.0.1', enter: [], env: { NODE_OPTIONS: clock } })
}

async function mesh(cluster: Cluster, ...args: string[]) {
  const { child, output } = cluster.command([...args, '--json'])
  const [code] = await once(child, 'close')
  if (code !== 0) throw new Error(`mesh ${args.join(' ')} exited with ${code}: ${output()}`)
  const lines = output().split('\n')
  return lines.filter(line => line.startsWith('{')).map(line => JSON.parse(line))
}

t.test('a state folder keeps its actors, policy and jobs', async t => {
  const cluster = await unpack(t)
  const { client } = await startNode(cluster, DAY_MS)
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
})

for (const strategy of ['allreduce', 'gossip']) {
  t.test(`a run folder of ${strategy} resumes`, async t => {
    const cluster = await unpack(t)
    const run = join(cluster.folder, 'runs', strategy)
    const before = readFileSync(join(run, 'metrics.jsonl'), 'utf8')
    const events = await mesh(cluster, 'train', '--resume', run, '--epochs', '2', ...(strategy === 'allreduce' ? ['--steps', '50'] : []))
    t.match(events.at(-1), { type: 'result', state: 'done' })
    t.match(
      events.filter(event => event.type === 'epoch').at(-1),
      { epoch: 1, committed: 400 },
      'the second epoch counts every sample once'
    )
    t.ok(
      events.every(event => event.type !== 'metrics' || event.epoch === 1),
      'the first epoch is not trained again'
    )
    t.ok(readFileSync(join(run, 'metrics.jsonl'), 'utf8').startsWith(before), 'the earlier metrics are kept')
  })
}
