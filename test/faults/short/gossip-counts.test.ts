// starts processes
import { join } from 'node:path'
import t from 'tap'
import { ended } from '../../processes/cluster.ts'
import { client, cluster, newNodeName, others, outcome, start } from '../counts.ts'
import { oneHotJob } from '../one-hot.ts'

// Averaging scales an update, so a weight only says whether its sample has reached the model. The job therefore stops in its first epoch.
t.test('gossip: after a leave and a join, the checkpoint holds exactly the reported samples', async t => {
  const model = await oneHotJob(join(cluster.folder, 'large'), 120_000)
  const { job, watch } = await start({ ...model, batch: 8, lr: 8, strategy: 'gossip' })
  const before = watch.events.flatMap(event => (event.type === 'metrics' ? event.trainer : []))
  await others[0].client.leave()
  await ended(others[0].process)
  await cluster.join(newNodeName())
  await watch.event('the new trainer to train', event => event.type === 'metrics' && !before.includes(event.trainer))
  await client.stop(job)
  const { weights, samples } = await outcome(job, watch)
  t.ok(samples > 0)
  t.equal(weights.filter(weight => weight > 0).length, samples)
})
