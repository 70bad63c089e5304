import t from 'tap'
import { addHistograms, modelledWorkload, parseDelay, simulate, strategyNamed } from '../../../experiments/simulator/index.ts'

for (const delay of ['straggler:3', 'factors:1,1.3,1.7,2.6', 'lognormal:0.3']) {
  t.test(`with dynamic steps, the trainers of async-diloco start each round from the same model under ${delay}`, async t => {
    const { trainers } = await simulate({
      strategy: strategyNamed('async-diloco'),
      options: { h: 40, dynamic: true, shards: 1 },
      trainers: 4,
      workload: modelledWorkload({ size: 100, samples: 3200 }),
      batch: 1,
      budget: 3200,
      computeMs: 100,
      delay: parseDelay(delay),
      seed: 1
    })
    // The four pushes of such a round find 0, 1, 2 and 3 updates. The last round may lack some.
    const pushes = addHistograms(trainers.map(({ accounts }) => accounts.staleness))
    t.equal(pushes.length, 4)
    t.ok(Math.max(...pushes) - Math.min(...pushes) <= 1, `pushes by staleness: ${pushes}`)
  })
}
