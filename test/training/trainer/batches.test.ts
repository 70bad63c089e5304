import t from 'tap'
import type { JobSpec } from '../../../node/service-types.ts'
import { evaluationBatchSizes, trainingBatchSizes } from '../../../training/job/batch-sizes.ts'
import { BatchSlices } from '../../../training/trainer/loops/batch-slices.ts'
import { jobOf } from '../job/jobs.ts'

const specOf = (change: Partial<JobSpec>): JobSpec => ({ ...jobOf().spec, strategy: 'allreduce', batch: 8, ...change })

t.test('the planned sizes are those that the ranks of a synchronous job get', async t => {
  for (const spec of [specOf({}), specOf({ batch: undefined, globalBatch: 10 })]) {
    for (const count of [48, 50, 61]) {
      const seen = new Set<number>()
      for (const rank of [0, 1, 2]) {
        const shares = new BatchSlices({ spec, count, world: 3, rank, backups: 0 })
        for (let at = { step: 0, epoch: 0, position: 0 }; at.epoch === 0; at = { step: 0, ...shares.after(at) }) {
          const { start, end } = shares.next(at)
          if (end > start) seen.add(end - start)
        }
      }
      t.same(trainingBatchSizes(spec, 3, count).toSorted(), [...seen].toSorted(), `${count} samples`)
    }
  }
})

t.test('accumulation, a step limit, asynchronous ranges and evaluation have their own sizes', async t => {
  t.same(trainingBatchSizes(specOf({ accumulate: 2 }), 1, 21), [8, 3, 2])
  t.same(trainingBatchSizes(specOf({ steps: 2 }), 1, 21), [8])
  t.same(trainingBatchSizes(specOf({ strategy: 'gossip' }), 3, 45), [8, 5])
  t.same(evaluationBatchSizes(specOf({}), 70), [32, 6])
  t.same(evaluationBatchSizes(specOf({ evaluateSamples: 10 }), 70), [10])
})
