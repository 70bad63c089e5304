import { buildNamedModel, type ModelName, modelNames, parameterLayout } from '../../models/index.ts'
import { type Matrix, matricesOf } from '../simulator/index.ts'

/** The weight matrices, as [rows, columns, count], of the planned models that are not in the model zoo. */
const listed: Readonly<Record<string, readonly (readonly [number, number, number])[]>> = {
  vgg16: [
    [64, 27, 1],
    [64, 576, 1],
    [128, 576, 1],
    [128, 1152, 1],
    [256, 1152, 1],
    [256, 2304, 2],
    [512, 2304, 1],
    [512, 4608, 5],
    [4096, 25_088, 1],
    [4096, 4096, 1],
    [1000, 4096, 1]
  ],
  'bert-base': [
    [30_522, 768, 1],
    [512, 768, 1],
    [2, 768, 1],
    [768, 768, 4 * 12 + 1],
    [3072, 768, 12],
    [768, 3072, 12]
  ],
  gpt2: [
    [50_257, 768, 1],
    [1024, 768, 1],
    [768, 2304, 12],
    [768, 768, 12],
    [768, 3072, 12],
    [3072, 768, 12]
  ],
  'llama2-7b': [
    [32_000, 4096, 2],
    [4096, 4096, 4 * 32],
    [11_008, 4096, 2 * 32],
    [4096, 11_008, 32]
  ]
}

/** Returns the matrices among a planned model's parameters, which are what PowerSGD compresses. */
export function plannedMatrices(name: string): Matrix[] {
  if (modelNames.includes(name as ModelName)) {
    const digits = name === 'lenet' || name === 'mlp'
    const shape = digits ? [1, 28, 28] : name === 'cifar10-quick' ? [3, 32, 32] : [3, 224, 224]
    return matricesOf(parameterLayout(buildNamedModel(name, { shape, classes: shape[1] === 224 ? 1000 : 10 })).parameters)
  }
  let offset = 0
  return (listed[name] ?? []).flatMap(([rows, columns, times]) =>
    Array.from({ length: times }, () => {
      const matrix = { offset, rows, columns }
      offset += rows * columns
      return matrix
    })
  )
}
