import t from 'tap'
import { jobSpec } from '../../library/job-spec.ts'
import { checkSpec } from '../../training/job/records.ts'
import { createOptimizer } from '../../training/optimizers/index.ts'
import { replicasOf, splitOf, usableTrainers } from '../../training/spec/split.ts'

type Flags = Parameters<typeof jobSpec>[0]
const specOf = (flags: Flags) => checkSpec(jobSpec({ model: 'model.py:build', data: 'digits', ...flags }, '/'))

t.test('a split into one part is no split', async t => {
  t.same(splitOf(specOf({ shard: 4 })), { split: 'shard', count: 4 })
  t.same(splitOf(specOf({ pipeline: 2, cut: ['b'] })), { split: 'pipeline', count: 2 })
  t.same(specOf({ shard: 1, pipeline: 1 }), specOf({}))
})

t.test('trainers count in whole replicas', async t => {
  t.same(usableTrainers({ shard: 4, trainers: { min: 1, max: 11 } }), { min: 4, max: 8 })
  t.match(usableTrainers({ pipeline: 3, trainers: 'all' }), { min: 3 })
  t.equal(usableTrainers({ trainers: 'all' }), 'all')
  t.equal(replicasOf({ pipeline: 3 }, 7), 2)
})

t.test('options that cannot be right for a split model are refused in one line', async t => {
  const refused: [Flags, RegExp][] = [
    [{ shard: 2, model: 'lenet' }, /^--shard does not apply to a built-in.*only for PyTorch modules/],
    [{ recompute: true, model: 'lenet' }, /^--recompute does not apply to a built-in/],
    [{ shard: 2, pipeline: 2 }, /^--shard cannot be combined with --pipeline/],
    [{ cut: ['a'] }, /^--cut needs --pipeline/],
    [{ pipeline: 3, cut: ['a'] }, /one --cut for each stage after the first, but the job has 1/],
    [{ pipeline: 2, trainers: 3 }, /must allow a multiple of 2, such as 4/],
    [{ shard: 'auto', strategy: 'gossip' }, /--strategy gossip; choose one of allreduce/],
    [{ shard: 2, backupWorkers: 1 }, /--backup-workers/],
    [{ shard: 2, aggregate: 'median' }, /--aggregate/],
    [{ shard: 2, syncBatchNorm: true }, /--sync-batch-norm/],
    [{ shard: 2, optimizer: 'lamb' }, /needs whole tensors/]
  ]
  for (const [flags, message] of refused) t.throws(() => specOf(flags), { name: 'InvalidParametersError', message })
  t.doesNotThrow(() => specOf({ pipeline: 2, optimizer: 'lamb', strategy: 'diloco', codec: 'fp16' }))
})

t.test('a flag for a split replaces the split of a resumed run', async t => {
  const earlier = specOf({ pipeline: 2, cut: ['b'] })
  const resumed = (flags: Flags) => {
    const { shard, pipeline, cuts } = jobSpec(flags, '/', earlier)
    return [shard, pipeline, cuts]
  }
  t.strictSame(resumed({}), [undefined, 2, ['b']])
  t.strictSame(resumed({ pipeline: 2 }), [undefined, 2, ['b']])
  t.strictSame(resumed({ pipeline: 3 }), [undefined, 3, undefined])
  t.strictSame(resumed({ shard: 3 }), [3, undefined, undefined])
  t.strictSame(resumed({ pipeline: 1 }), [undefined, undefined, undefined])
})

t.test('a part clips its gradients by the norm of the whole model', async t => {
  const optimizer = createOptimizer(
    { name: 'sgd', momentum: 0, clipNorm: 1 },
    { total: 1, parameters: [{ offset: 0, size: 1, lrMult: 1, decayMult: 1 }] }
  )
  const parameters = Float32Array.of(0)
  const state = new Float32Array(optimizer.stateFloats)
  optimizer.apply({ parameters, gradients: Float32Array.of(6), state, rate: 1, scale: 1 / 2, gradientNorm: 8 })
  t.equal(parameters[0], -0.75)
})
