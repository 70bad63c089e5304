import t from 'tap'
import { checkDifferences, synchronizeBatchNorm } from '../../../training/job/cut-batches.ts'
import { jobOf } from './jobs.ts'

const submissionOf = (workers, isEmbedded = false) => ({ workers, isEmbedded, warnings: [], details: {} })

t.test('a model whose result depends on the division is refused wherever its batches may be cut', async t => {
  const check = (spec, submission) => () => checkDifferences(jobOf(spec).spec, ['it differs'], submission)
  const refusal = { name: 'InvalidParametersError', message: /^it differs; .*--accept-differences$/ }
  t.throws(check({}, submissionOf(1)), refusal, 'a trainer may join')
  t.throws(check({}, submissionOf(2, true)), refusal)
  t.throws(check({ trainers: 1, accumulate: 2 }, submissionOf(1)), refusal)
  t.doesNotThrow(check({}, submissionOf(1, true)))
  t.doesNotThrow(check({ trainers: 1 }, submissionOf(1)))
  t.doesNotThrow(check({ acceptDifferences: true }, submissionOf(4)))
})

t.test('batch normalization is synchronized for small shares of a global batch, and for layers that ask for it', async t => {
  const shared = { batch: undefined, globalBatch: 32 }
  for (const [settings, kind, workers, expected, warnings = 0] of [
    [shared, 'plain', 8, true],
    [{ ...shared, accumulate: 2 }, 'plain', 2, true],
    [shared, 'plain', 2, undefined],
    [{ batch: 4 }, 'plain', 8, undefined],
    [{ ...shared, globalBatch: 4 }, 'plain', 1, undefined],
    [{ ...shared, strategy: 'local-sgd' }, 'plain', 8, undefined],
    [{}, 'synchronized', 1, true],
    [{ strategy: 'gossip' }, 'synchronized', 2, undefined, 1]
  ]) {
    const [{ spec }, submission] = [jobOf(settings), submissionOf(workers)]
    synchronizeBatchNorm(spec, kind, submission)
    t.same([spec.syncBatchNorm, submission.warnings.length], [expected, warnings], JSON.stringify([settings, kind, workers]))
  }
})
