import t from 'tap'
import { type JobFlags, jobSpec } from '../../library/job-spec.ts'
import { withModelDefaults } from '../../library/prepare-run.ts'
import { scalingWarnings, withCompiledSettings } from '../../training/engines/pytorch/keras.ts'
import { checkSpec } from '../../training/job/records.ts'

const specOf = (flags: JobFlags = {}) => jobSpec(withModelDefaults({ model: 'net.keras', data: 'digits', ...flags }, '/'), '/', {})
const file = { loss: 'bce', hasOptimizer: true, lr: 0.25, scalingLayer: null }

t.test('each flag replaces one compiled setting, and a resumed run remembers that', async t => {
  t.match(withCompiledSettings(specOf(), file), { engine: 'pytorch', loss: 'bce', lr: 0.25 })
  t.same(specOf({ clipNorm: 1 }).compiled, ['loss', 'optimizer', 'lr'])
  t.match(withCompiledSettings(specOf({ loss: 'mse', optimizer: 'adam' }), file), {
    compiled: { length: 1, 0: 'lr' },
    loss: 'mse',
    lr: 0.25
  })
  const resumed = jobSpec({ loss: 'mse' }, '/', specOf({ lr: 0.5 }))
  t.match(withCompiledSettings(resumed, file), { compiled: { length: 1, 0: 'optimizer' }, lr: 0.5 })
  t.same(withCompiledSettings(specOf({ loss: 'mse' }), { ...file, loss: null, hasOptimizer: false, lr: null }).compiled, [])
  t.equal(specOf({ model: 'lenet' }).compiled, undefined)
})

t.test('flags that cannot apply to a Keras model are refused', async t => {
  t.throws(() => specOf({ momentum: 0.9 }), /--momentum does not change the optimizer of a Keras model/)
  t.throws(() => specOf({ data: undefined }), /--data is missing/)
  t.throws(() => withCompiledSettings(specOf({ optimizer: 'adam' }), { ...file, lr: null }), /schedule .* needs its own optimizer/)
  t.throws(() => checkSpec(specOf({ shard: 2 })), /--shard does not apply to a Keras model/)
})

t.test('a model that scales its inputs gets a warning unless the data is raw', async t => {
  const scaling = { ...file, scalingLayer: 'Rescaling' }
  t.match(scalingWarnings(scaling, { scaling: { mean: [0], scale: 1 / 256 } }), [/has a Rescaling layer too.*std=0.00392157/])
  t.match(scalingWarnings(scaling, { standardized: true }), [/standardize=0/])
  t.same(scalingWarnings(scaling, { scaling: { mean: [0], scale: 1 / 255 / 0.00392157 } }), [])
  t.same(scalingWarnings(file, { standardized: true }), [])
})
