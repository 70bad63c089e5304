// starts processes
import t from 'tap'
import { Cluster, ended, until } from './cluster.ts'

t.test('a job waits for a second node, outlives the command that submitted it, and is followed live from the other node', async t => {
  const cluster = await Cluster.create(t)
  const a = await cluster.join('a')
  const train = cluster.command([
    ...[
      'train',
      '--node',
      `${cluster.folder}/a`,
      '--model',
      'mlp?hidden=16',
      '--data',
      'digits?train=2000&test=100',
      '--trainers',
      '2',
      '--wait'
    ],
    // The job outlasts the test, so nothing depends on the training speed.
    ...['--batch', '8', '--epochs', '1000', '--seed', '1', '--log-every', '5', '--out', `${cluster.folder}/out`]
  ])
  const job = await until('the job', () => /job (\w+), results/.exec(train.output())?.[1])
  await until('it to say what it waits for', () => /waits for 2 devices: this mesh has 1/.test(train.output()) || undefined)
  await cluster.join('b')
  await until('steps', () => (/step 1\d/.test(train.output()) ? true : undefined))
  t.match(train.output(), /started 2 trainers on /)
  train.child.kill('SIGKILL')
  await ended(train.child)

  const step = async () => (await a.client.job(job)).step
  const logs = cluster.command(['logs', job, '--node', `${cluster.folder}/b`])
  const told = () => Math.max(0, ...[...logs.output().matchAll(/step (\d+)/g)].map(([, n]) => Number(n)))
  await until('what was reported before', () => told() > 0 || undefined)
  const now = await step()
  await until('what is reported from now on', () => told() > now || undefined)
  await a.client.stop(job)
  await ended(logs.child)
  t.equal(logs.child.exitCode, 0, logs.output().slice(-500))
  t.match(logs.output(), /\nstopped/)
})

t.test("a job that ends normally leaves no warning about channels in its nodes' logs", async t => {
  const cluster = await Cluster.create(t)
  const nodes = [await cluster.join('a'), await cluster.join('b')]
  const flags = ['--model', 'mlp?hidden=4', '--data', 'digits?train=400&test=100', '--epochs', '1', '--trainers', '2', '--wait']
  const train = cluster.command(['train', '--node', `${cluster.folder}/a`, ...flags, '--out', `${cluster.folder}/out`])
  await ended(train.child)
  t.equal(train.child.exitCode, 0, train.output())
  for (const { client } of nodes) await until('the trainers to exit', async () => (await client.status()).trainers.length === 0)
  for (const node of nodes) t.notMatch(node.output(), /cannot continue|faster transport/)
})
