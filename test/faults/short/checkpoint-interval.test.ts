import t from 'tap'
import { BACKGROUND_BATCH_TIME_MS, Cluster, spec, until, Watch } from '../../processes/cluster.ts'

t.test('a job with one long epoch writes checkpoints by time', async t => {
  const cluster = await Cluster.create(t, { batchMs: BACKGROUND_BATCH_TIME_MS })
  const { client } = await cluster.join('a')
  for (const strategy of ['allreduce', 'gossip']) {
    const { job } = await client.submit(spec({ strategy, epochs: 1, batch: 1, checkpointInterval: 1000 }))
    const watch = new Watch(client, job)
    const steps = () => watch.events.flatMap(event => (event.type === 'checkpoint' && event.step > 0 ? [event.step] : []))
    await until(`two checkpoints of ${strategy}`, () => steps().length >= 2)
    t.equal(watch.epochs().size, 0, `the epoch of ${strategy} has not ended`)
    await client.stop(job)
  }
})
