/** The model zoo: the built-in models, by name. */

import { InvalidParametersError } from '../../common/index.ts'
import { buildDescription, type Model } from '../description/index.ts'
import type { Graph } from '../graph/types.ts'
import { alexnet } from './alexnet.ts'
import { charLstm } from './char-lstm.ts'
import { cifar10Full } from './cifar10-full.ts'
import { cifar10Quick } from './cifar10-quick.ts'
import { googlenet } from './googlenet.ts'
import { type GptOptions, gptNano } from './gpt-nano.ts'
import { lenet } from './lenet.ts'
import { lstm } from './lstm.ts'
import { type MlpOptions, mlp } from './mlp.ts'
import { mobilenetV2 } from './mobilenet-v2.ts'
import { resnet18, resnet20, resnet50 } from './resnet.ts'
import type { ZooInput } from './types.ts'

export type ZooOptions = MlpOptions & GptOptions

interface Entry {
  describe: (input: ZooInput, options?: ZooOptions) => Model
  /** The input that the model was originally designed for. */
  input: ZooInput
}

const digits = { shape: [1, 28, 28], classes: 10 }
const smallImages = { shape: [3, 32, 32], classes: 10 }
const photographs = { shape: [3, 224, 224], classes: 1000 }
const text = { shape: [64], classes: 65 }

const zoo = {
  lenet: { describe: lenet, input: digits },
  mlp: { describe: mlp, input: digits },
  'cifar10-quick': { describe: cifar10Quick, input: smallImages },
  'cifar10-full': { describe: cifar10Full, input: smallImages },
  alexnet: { describe: alexnet, input: { shape: [3, 227, 227], classes: 1000 } },
  googlenet: { describe: googlenet, input: photographs },
  resnet20: { describe: resnet20, input: smallImages },
  resnet18: { describe: resnet18, input: photographs },
  resnet50: { describe: resnet50, input: photographs },
  'mobilenet-v2': { describe: mobilenetV2, input: photographs },
  'char-lstm': { describe: charLstm, input: text },
  'gpt-nano': { describe: gptNano, input: text },
  lstm: { describe: lstm, input: { shape: [24, 8], classes: 10 } }
} satisfies Record<string, Entry>

export type ModelName = keyof typeof zoo

/** The names that {@link buildModel} accepts. */
export const modelNames: string[] = Object.keys(zoo)

/**
 * Returns the input shape and the number of classes that a zoo model was published for.
 *
 * @throws InvalidParametersError if the name is unknown
 */
export function modelInput(name: ModelName | (string & {})): ZooInput {
  const { shape, classes } = entryOf(name).input
  return { shape: [...shape], classes }
}

/**
 * Returns the description of a zoo model for samples of the given shape.
 *
 * @throws InvalidParametersError if the name is unknown or the samples are too small for the model
 */
export function describeModel(name: ModelName | (string & {}), input: ZooInput, options?: ZooOptions): Model {
  const { describe } = entryOf(name)
  const { shape, classes } = input
  if (!Number.isInteger(classes) || classes < (input.targets ? 1 : 2))
    throw new InvalidParametersError(`a classifier needs 2 classes or more, not ${classes}`)
  if (entryOf(name).input === text && input.labelPerSample && input.vocabulary === undefined) {
    throw new InvalidParametersError(`model ${name} needs the size of the vocabulary; add vocabulary=N to the data's options`)
  }
  try {
    return describe(input, options)
  } catch (error) {
    if (error instanceof InvalidParametersError) {
      throw new InvalidParametersError(`model ${name} does not take samples of shape [${shape.join(', ')}]: ${error.message}`, {
        cause: error
      })
    }
    throw error
  }
}

/** Builds the graph of a zoo model. @see describeModel */
export function buildModel(name: ModelName | (string & {}), input: ZooInput, options?: ZooOptions): Graph {
  return buildDescription(describeModel(name, input, options))
}

function entryOf(name: string): Entry {
  if (!Object.hasOwn(zoo, name)) throw new InvalidParametersError(`unknown model '${name}'; choose one of ${modelNames.join(', ')}`)
  return zoo[name as ModelName]
}

export type { ZooInput }
