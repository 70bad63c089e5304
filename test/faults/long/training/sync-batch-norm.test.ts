// starts processes
import t from 'tap'
import { Cluster, spec, until, Watch } from '../../../processes/cluster.ts'
import { writeNormalizedModel } from '../../../training/trainer/normalized-model.ts'

t.test('three trainers that share a small batch normalize it like one, before and after kill -9 of a node', async t => {
  const model = await writeNormalizedModel(t.testdir())
  const cluster = await Cluster.create(t)
  const a = await cluster.join('a')
  const [, c] = await Promise.all([cluster.join('b'), cluster.join('c')])
  await cluster.members(3)
  // The job outlasts the test, so nothing depends on the training speed. The low learning rate keeps rounding errors from growing.
  const settings = { model, data: 'digits?train=1600&test=10', batch: undefined, globalBatch: 16, lr: 0.0005, epochs: 1000, logEvery: 1 }
  const { job } = await a.client.submit(spec({ ...settings, trainers: 3, wait: true }))
  const watch = new Watch(a.client, job)
  const trainers = () => new Set(watch.events.flatMap(e => (e.type === 'metrics' ? [e.trainer] : [])))
  await until('a step of every trainer', () => trainers().size === 3 || undefined)
  await c.kill()
  await until('a generation without it', async () => (await a.client.job(job)).members.length === 2 || undefined)
  const steps = watch.step() + 10
  await watch.event('more steps', e => e.type === 'metrics' && e.step >= steps)
  await a.client.stop(job)
  await watch.over

  const alone = new Watch(a.client, (await a.client.submit(spec({ ...settings, trainers: 1, steps }))).job)
  await alone.over
  const expected = new Map(alone.events.flatMap(e => (e.type === 'metrics' ? [[e.step, e.loss]] : [])))
  const metrics = watch.events.flatMap(e => (e.type === 'metrics' && e.step <= steps ? [e] : []))
  const worst = Math.max(...metrics.map(e => Math.abs(e.loss - expected.get(e.step)!)))
  t.ok(worst < 1e-3, `the losses of ${steps} steps differ by up to ${worst}`)
  t.equal(new Set(metrics.map(e => `${e.trainer} ${e.step}`)).size, metrics.length, 'no trainer applies a step twice')
})
