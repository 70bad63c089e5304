import { type Activation, layers, type Model } from '../description/index.ts'
import type { ZooInput } from './types.ts'

export interface MlpOptions {
  /** @default 'relu' */
  activation?: Activation
  /** The widths of the hidden layers. @default [1024, 1024] */
  hidden?: number[]
  /** With `pytorch`, weights and biases start as in `torch.nn.Linear`. @default He's for ReLU layers, and otherwise Glorot's */
  init?: 'pytorch'
}

/** A multilayer perceptron. By default, its layer sizes are 784-1024-1024-10 for 1×28×28 inputs and 10 classes. */
export function mlp({ shape, classes }: ZooInput, { activation = 'relu', hidden = [1024, 1024], init }: MlpOptions = {}): Model {
  const filler = activation === 'relu' ? ({ type: 'msra' } as const) : ({ type: 'xavier' } as const)
  const inputs = [shape.reduce((a, b) => a * b, 1), ...hidden]
  const fillersOf = (layer: number) => {
    if (init === undefined) return layer < hidden.length ? { weight: { filler } } : {}
    const max = 1 / Math.sqrt(inputs[layer])
    const uniform = { filler: { type: 'uniform', min: -max, max } as const }
    return { weight: uniform, bias: uniform }
  }
  const builder = layers('MLP', shape)
  hidden.forEach((outputs, i) => {
    builder.innerProduct(`ip${i + 1}`, { outputs, ...fillersOf(i) }).activation(`${activation}${i + 1}`, activation)
  })
  return builder.innerProduct(`ip${hidden.length + 1}`, { outputs: classes, ...fillersOf(hidden.length) }).describe()
}
