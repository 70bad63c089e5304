// starts processes
// Two of three trainers count in each step. Every sample of an epoch must count once, whichever trainer is late.
import t from 'tap'
import { embedded, train } from './embedded.ts'

t.test('each step uses the first two of three trainers, and each epoch uses all samples', async t => {
  const node = await embedded(t, 3)
  const count = 330
  const { events, losses } = await train(node, {
    data: `digits?train=${count}&test=40`,
    trainers: 3,
    batch: 16,
    epochs: 2,
    strategyOptions: { 'backup-workers': 1 }
  })
  const epochs = events.flatMap(e => (e.type === 'epoch' ? [e.committed] : []))
  t.same(epochs, [count, count])
  t.ok(losses.every(Number.isFinite))
  const counted = losses.map((_, i) => events.filter(e => e.type === 'metrics' && e.step === i + 1 && e.computeMs > 0).length)
  // The reports of the last steps may arrive after the job has ended.
  t.ok(
    counted.every(ranks => ranks <= 2),
    counted.join()
  )
  // 330 samples are 20 full batches and a partial one.
  t.ok(counted.length >= 2 * 11)
})
