// starts processes
import t from 'tap'
import type { JobStatus } from '../../../training/index.ts'
import { SLOW_DEVICE, spec, until, Watch } from '../../processes/cluster.ts'
import { embedded } from '../../processes/embedded.ts'

const samples = 320
// The trainers inherit this.
process.env['NODE_OPTIONS'] = SLOW_DEVICE

t.test('two jobs share four slots; an urgent job preempts one at a checkpoint, and each of its samples still counts once', async t => {
  const node = await embedded(t, 4)
  const job = (id: string) => node.job(id)
  const comes = (what: string, id: string, test: (job: JobStatus) => boolean) => until(what, async () => [await job(id)].find(test))
  // The jobs outlast the test, so nothing depends on the training speed.
  const long = spec({ data: `digits?train=${samples}&test=20`, epochs: 10_000 })
  const one = (await node.submit({ ...long, trainers: { min: 2, max: 3 } })).job
  await comes('the first job to have three', one, ({ members }) => members.length === 3)
  const two = (await node.submit({ ...long, trainers: 2 })).job
  for (const id of [one, two]) await comes(`${id} to have half`, id, ({ members, step }) => members.length === 2 && step > 0)
  const { trainers } = await node.status()
  t.equal(new Set(trainers.map(trainer => trainer.slot)).size, 4, 'each slot has one trainer')
  t.same(trainers.map(trainer => trainer.job).sort(), [one, one, two, two].sort())
  t.same([(await job(one)).preempted, (await job(two)).preempted], [0, 0], 'neither had to stop for that')

  const watches = new Map([one, two].map(id => [id, new Watch(node, id)]))
  const urgent = (await node.submit({ ...long, trainers: 1, priority: 9, epochs: 1 })).job
  const never = (await node.submit({ ...long, after: [{ job: urgent, exit: 'failed' }] })).job
  const reason = `waits for the end of job ${urgent}`
  await comes('the third to say what it waits for', never, ({ state, message }) => state === 'waiting' && message === reason)
  const victim = await until('one of the two to give way', async () => {
    for (const id of [one, two]) if ((await job(id)).preempted === 1) return id
  })
  const watch = watches.get(victim)!
  await comes('the urgent job to end', urgent, ({ state }) => state === 'done')
  await comes('the one that comes after its failure to be skipped', never, ({ state }) => state === 'skipped')
  const stopped = await watch.event('its checkpoint', e => e.type === 'checkpoint' && watch.events.some(gaveBack))
  const [at, step] = [watch.events.indexOf(stopped), stopped.type === 'checkpoint' ? stopped.step : 0]
  await until('it to resume', () => watch.events.slice(at).filter(e => e.type === 'epoch').length >= 2 || undefined)
  const steps = watch.events.slice(at).flatMap(e => (e.type === 'metrics' ? [e.step] : []))
  t.ok(steps.length > 0 && steps.every(s => s > step), `it resumed from step ${step}, where it had been stopped`)
  const epochs = [...watch.epochs()].sort(([a], [b]) => a - b)
  t.same(
    epochs,
    epochs.map((_, epoch) => [epoch, { committed: samples, duplicated: 0 }])
  )
  // A job's usage is recorded every few seconds.
  for (const id of [one, two]) await comes(`${id} to have used devices`, id, ({ deviceSeconds }) => deviceSeconds > 0)
})

const gaveBack = (e: Watch['events'][number]) =>
  e.type === 'log' && /releases its devices: waits for its share: 2 devices of 4/.test(e.message)
