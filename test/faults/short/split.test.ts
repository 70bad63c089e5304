// starts processes
import t from 'tap'
import { createView, observe } from '../../../library/job-view.ts'
import { Cluster, spec, Watch } from '../../processes/cluster.ts'

const all = 2000
const data = `digits?train=${all}&test=20`

t.test('if one of two nodes is killed, the job pauses, reports that, and resumes when the node is back', async t => {
  const cluster = await Cluster.create(t)
  await cluster.join('a')
  await cluster.join('b')
  const [a, b] = cluster.nodes
  await cluster.members(2)
  const { job, warnings } = await b!.client.submit(spec({ data, lr: 0.002, epochs: 2 }))
  t.match(warnings, [/losing one pauses this job/])
  const watch = new Watch(b!.client, job)
  await watch.event('steps', e => e.type === 'metrics' && e.step >= 10)
  await a!.kill()
  // A busy machine takes longer to declare a node dead than a vote takes to fail, so an earlier pause may name nobody.
  const paused = await watch.event('the pause', e => e.type === 'paused' && e.missing.length > 0)
  const message = paused.type === 'paused' ? paused.message : ''
  t.match(paused, { missing: [a!.peer] })
  t.match(message, new RegExp(`^2 of 2 voters must agree, but .*127\\.0\\.0\\.1.* did not answer; .* mesh recover ${job} --force$`))
  const state = await watch.event('its state', e => e.type === 'state' && e.state === 'paused' && e.message === message)
  const view = createView({ job, epochs: 2, epochSize: all })
  const printed = [paused, state].flatMap(event => observe(view, event).map(line => line.text))
  t.same(printed, [`paused: ${message}`], 'the command prints it once')
  const step = watch.step()
  await cluster.join('a')
  await watch.event('the job to resume', e => e.type === 'metrics' && e.step > step + 5)
  await watch.over
  t.same(watch.epochs(), new Map([0, 1].map(epoch => [epoch, { committed: all, duplicated: 0 }])))
})

t.test('if one of two nodes is killed under --on-split continue, the other continues alone', async t => {
  const cluster = await Cluster.create(t)
  await cluster.join('a')
  await cluster.join('b')
  const [a, b] = cluster.nodes
  await cluster.members(2)
  const { job } = await a!.client.submit(spec({ data, lr: 0.002, onSplit: 'continue', epochs: 2 }))
  const watch = new Watch(b!.client, job)
  await watch.event('steps', e => e.type === 'metrics' && e.step >= 10)
  await a!.kill()
  await watch.over
  t.match(
    watch.events.findLast(e => e.type === 'generation'),
    { reason: /without a majority/ }
  )
  const alone = watch.events.slice(watch.events.findLastIndex(e => e.type === 'generation')).filter(e => e.type === 'metrics')
  const secondsAlone = Math.floor((alone.at(-1)!.time - alone[0]!.time) / 1000)
  const { deviceSeconds = 0 } = await b!.client.job(job)
  t.ok(deviceSeconds >= Math.max(1, secondsAlone - 1), `its device time of ${deviceSeconds} s includes the ${secondsAlone} s alone`)
  t.same(watch.epochs(), new Map([0, 1].map(epoch => [epoch, { committed: all, duplicated: 0 }])))
})
