// starts processes
import { existsSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import { text } from 'node:stream/consumers'
import { setTimeout as sleep } from 'node:timers/promises'
import t from 'tap'
import { startEmbedded, startNode } from '../../node/index.ts'
import type { JobEvent, RunningNode } from '../../node/service-types.ts'
import { wordCount } from './word-count.ts'

const folder = t.testdir({ 'poem.txt': 'one two three\nfour five' })
const spec = { kind: 'word-count', trainers: 1, path: join(folder, 'poem.txt') }
process.env.XDG_STATE_HOME = folder

async function until(what: string, condition: () => Promise<boolean>): Promise<void> {
  for (const end = Date.now() + 120_000; !(await condition()); await sleep(50)) if (Date.now() > end) throw new Error(`timed out: ${what}`)
}

async function eventsOf(node: RunningNode, job: string): Promise<JobEvent[]> {
  const events: JobEvent[] = []
  for await (const event of node.follow(job)) events.push(event)
  return events
}

t.test('a second kind of job shares the queue, the coordinator, the files and the events', async t => {
  const node = await startEmbedded({ trainers: 1, device: 'cpu', kinds: [wordCount] })
  t.teardown(() => node.close())
  await t.rejects(node.submit({ ...spec, kind: 'sort' }), {
    exitCode: 2,
    message: /no job kind "sort"; use one of: training, .*word-count/
  })
  await t.rejects(node.submit({ ...spec, lr: 0.1 }), { exitCode: 2, message: /"lr"/ })
  await t.rejects(node.submit({ ...spec, trainers: 2 }), /2 trainers need as many devices/)
  await t.rejects(node.submit({ ...spec, path: join(folder, 'absent.txt') }), /absent\.txt/)
  t.same(readdirSync(join(node.stateDir, 'jobs')), [], 'a failed submission leaves no folder')

  const holder = await node.submit({ ...spec, hold: true })
  await until('the first job runs', async () => (await node.job(holder.job)).state === 'running')
  const { job } = await node.submit(spec)
  await until('the second job waits for the device', async () => (await node.job(job)).state === 'waiting')
  await node.stop(holder.job)
  t.match(await node.job(holder.job), { state: 'stopped', message: /^stopped$/ })

  const events = await eventsOf(node, job)
  t.ok(events.some(event => event.type === 'log' && event.message === 'counted 5 words'))
  t.match(events.at(-1), { type: 'state', state: 'done' })
  t.match(await node.job(job), { kind: 'word-count', state: 'done', samples: 2, epochSize: 2 })
  t.match(await node.files(job), [{ name: 'count.txt' }, { name: 'input.txt' }])
  t.equal(await text(node.file(job, 'count.txt')), '5')
})

t.test('a job runs only on the nodes that have its kind, and they fetch its inputs', async t => {
  const nodes: RunningNode[] = []
  for (const [name, kinds] of Object.entries({ submitter: [wordCount], worker: [wordCount], plain: [] })) {
    const invite = await nodes[0]?.invite({ ttl: 600_000 })
    const labels = { role: name === 'submitter' ? 'submit' : 'work' }
    nodes.push(
      await startNode({ stateDir: join(folder, name), cpus: 1, listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, invite, labels, kinds })
    )
  }
  t.teardown(() => Promise.all(nodes.map(node => node.close())))
  const [submitter, worker, plain] = nodes as [RunningNode, RunningNode, RunningNode]
  const known = async (node: RunningNode) => (await node.status()).members.filter(member => member.devices.length > 0).length
  for (const node of nodes) await until('the nodes know each other', async () => (await known(node)) === 3)

  await t.rejects(submitter.submit({ ...spec, trainers: 3 }), /cannot run this job, which needs kind:word-count\. That leaves 2 of the 3/)
  const { job } = await submitter.submit({ ...spec, trainers: 'all', where: { role: 'work' } })
  const events = await eventsOf(submitter, job)
  t.match(
    events.find(event => event.type === 'generation'),
    { members: { length: 1 } }
  )
  t.match(
    events.find(event => event.type === 'log' && event.message === 'counted 5 words'),
    { node: worker.peer }
  )
  t.equal(await text(submitter.file(job, 'count.txt')), '5')
  t.same(await plain.jobs(), [])
})

t.test('only the nodes that may run a job get its files, and only those with a device get its secrets', async t => {
  const kinds = [{ ...wordCount, secretFiles: ['input.txt'] }]
  const nodes: RunningNode[] = []
  const members = { submitter: ['lab', 1], storage: ['lab', 0], excluded: ['lab', 1], elsewhere: ['home', 1] } as const
  for (const [name, [room, cpus]] of Object.entries(members)) {
    const invite = await nodes[0]?.invite({ ttl: 600_000 })
    const stateDir = join(folder, `private-${name}`)
    nodes.push(await startNode({ stateDir, cpus, listen: ['/ip4/127.0.0.1/tcp/0'], mdns: false, invite, labels: { room }, kinds }))
  }
  t.teardown(() => Promise.all(nodes.map(node => node.close())))
  const [submitter, , excluded] = nodes as [RunningNode, RunningNode, RunningNode]
  const known = async (node: RunningNode) => (await node.status()).members.filter(member => member.labels['room']).length
  for (const node of nodes) await until('the nodes know each other', async () => (await known(node)) === 4)

  const wishes = { where: { room: 'lab' }, exclude: [excluded.peer] }
  const running = await submitter.submit({ ...spec, ...wishes, hold: true })
  await until('the job runs', async () => (await submitter.job(running.job)).state === 'running')
  const holders = (job: string, name: string) =>
    Object.keys(members).filter((_, i) => existsSync(join(nodes[i]!.stateDir, 'jobs', job, name)))
  t.same(holders(running.job, 'input.txt'), ['submitter'])
  await submitter.stop(running.job)
  const { job } = await submitter.submit({ ...spec, ...wishes })
  t.match((await eventsOf(submitter, job)).at(-1), { state: 'done' })
  t.same(holders(job, 'count.txt'), ['submitter', 'storage'])
})
