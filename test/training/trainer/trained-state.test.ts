import t from 'tap'
import type { ParameterInfo } from '../../../models/index.ts'
import { createOptimizer } from '../../../training/optimizers/index.ts'
import { trainedState } from '../../../training/trainer/run/trained-state.ts'

t.test('exported momentum includes the learning rate, however the optimizer stores it', async t => {
  const tensor = (name: string, offset: number, lrMult: number): ParameterInfo =>
    ({ name, shape: [1], offset, size: 1, lrMult, decayMult: 1, filler: { type: 'constant', value: 0 } }) as ParameterInfo
  const training = {
    layout: { total: 2, parameters: [tensor('w', 0, 1), tensor('b', 1, 2)] },
    statistics: { total: 1, parameters: [tensor('mean', 0, 1)] }
  }
  const trained = { step: 3, rate: 0.5, parameters: Float32Array.of(1, 2, 3), optimizer: Float32Array.of(8, 8) }
  for (const [form, momentum] of Object.entries({ pytorch: [4, 8], caffe: [8, 8] }) as ['pytorch' | 'caffe', number[]][]) {
    const { stateParts } = createOptimizer({ name: 'sgd', momentum: 0.9, form }, training.layout)
    const { optimizer, value } = trainedState(trained, training, stateParts)
    t.same([...optimizer[0]!('w')!, ...optimizer[0]!('b')!], momentum)
    t.same([...value('b')!, ...value('mean')!], [2, 3])
    t.equal(optimizer[0]!('mean'), undefined)
  }
})
