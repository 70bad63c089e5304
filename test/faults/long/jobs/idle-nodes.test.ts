// starts processes
import t from 'tap'
import type { JobEvent } from '../../../../jobs/types.ts'
import { Cluster, type ClusterNode, ended, spec, until, Watch } from '../../../processes/cluster.ts'

const small = { model: 'mlp?hidden=4', data: 'digits?train=400&test=50' }
const IDLE = ['--leave-after-idle', '1s']

/** Returns what a user can get of a job through a node. */
async function resultsOf({ client }: ClusterNode, job: string) {
  const events: JobEvent[] = []
  for await (const event of client.follow(job, { live: false })) events.push(event)
  const steps = events.flatMap(event => (event.type === 'metrics' ? `${event.node} ${event.step} ${event.loss}` : []))
  return { steps: steps.sort(), files: await client.files(job), isIncomplete: JSON.stringify(events).includes('may be incomplete') }
}

t.test('idle nodes leave one by one, and a node that has joined since has all files and events of their job', async t => {
  const cluster = await Cluster.create(t)
  const first = await cluster.join('first', ['--hand-over'])
  const { job } = await first.client.submit(spec({ ...small, trainers: 3, epochs: 1, wait: true }))
  t.equal((await first.client.status()).wantedDevices, 3)
  // The second node is idle until the third has started, but the job needs both.
  const idle = [await cluster.join('second', IDLE), await cluster.join('third', IDLE)]
  const watch = new Watch(first.client, job)
  await watch.event('the end of the job', event => event.type === 'state' && event.state === 'done')
  await until('both idle nodes to exit', () => idle.every(node => node.process.exitCode !== null))
  for (const node of idle) {
    t.equal(node.process.exitCode, 0)
    t.match(node.output(), 'leaves the mesh, because it has been idle')
    t.notMatch(node.output(), /did not hand over|only this node has/)
  }
  const { wantedDevices, members } = await first.client.status()
  t.same([wantedDevices, members.map(member => member.state).sort()], [0, ['alive', 'left', 'left']])
  const before = await resultsOf(first, job)
  t.equal(new Set(before.steps.map(step => step.split(' ')[0])).size, 3)

  const late = await cluster.join('late')
  await until('the new node to know the job', async () => (await late.client.status()).jobs.length === 1)
  first.process.kill('SIGTERM')
  await ended(first.process)
  await until('the new node to be alone', async () => (await late.client.status()).members.some(member => member.state === 'dead'))
  t.same(await resultsOf(late, job), { ...before, isIncomplete: false })
  t.ok(before.files.length > 2)
  for (const { name, bytes } of before.files) t.equal(Buffer.concat(await Array.fromAsync(late.client.file(job, name))).length, bytes, name)
})
