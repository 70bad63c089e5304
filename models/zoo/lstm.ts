import { InvalidParametersError } from '../../common/index.ts'
import { layers, type Model } from '../description/index.ts'
import type { ZooInput } from './types.ts'

const SIZE = 64

/** One LSTM layer over a sequence of feature vectors, such as the window of a time series, and a linear layer on its last output. */
export function lstm({ shape, classes }: ZooInput): Model {
  if (shape.length !== 2) throw new InvalidParametersError('it needs [steps, features]; for a table, add --data-option window=N')
  const weight = { filler: { type: 'uniform', min: -(SIZE ** -0.5), max: SIZE ** -0.5 } as const }
  const recurrent = layers('lstm', shape).layer('lstm', 'lstm1', { size: SIZE, last: true, weight, bias: weight })
  return recurrent.innerProduct('output', { outputs: classes, weight }).describe()
}
