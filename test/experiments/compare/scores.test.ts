import t from 'tap'
import { type Evidence, isHigherBetter } from '../../../experiments/compare/direction.ts'
import { timeToTarget } from '../../../experiments/compare/target.ts'
import { result } from './fixtures.ts'

const direction = (name: string, evidence: Partial<Evidence> = {}) =>
  isHigherBetter(name, { given: undefined, reported: undefined, curves: [[1, 2]], ...evidence })

t.test('the usual names of scores have a direction', async t => {
  const higher = ['test accuracy', 'val_acc', 'val/acc1', 'eval_f1', 'valAccuracy', 'mAP@50', 'val_mIoU', 'eval_rougeL', 'episode_return']
  const lower = ['training loss', 'val_loss', 'top1_error', 'eval/reward_loss', 'valRMSE', 'ppl', 'logloss', 'eval_wer']
  t.same(
    [...higher, ...lower].filter(name => direction(name)),
    higher
  )
})

t.test('any other score must be declared, unless it falls in every run', async t => {
  for (const name of ['quality', 'neg_mse']) t.throws(() => direction(name), /pass --higher-is-better or --lower-is-better/)
  const falls = [2, 1]
  t.equal(direction('quality', { curves: [falls, falls] }), false)
  t.throws(() => direction('quality', { curves: [falls, [1]] }), /not evident/)
  t.same([direction('quality', { reported: true }), direction('quality', { reported: false })], [true, false])
  t.throws(() => direction('accuracy', { reported: false }), /without higher_is_better=True/)
  t.equal(direction('accuracy', { reported: true, given: false }), false)
})

t.test('a run that misses a target by rounding reaches it at that evaluation', async t => {
  const timeAt = (last: number) => timeToTarget(result({ losses: [0.5001, last] }).points, { loss: 0.5 })
  t.same([timeAt(0.5 + 9e-8), timeAt(0.50008)], [200, undefined])
})
