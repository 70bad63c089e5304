import { optimizerTensorsOf, type StateLayout } from '../checkpoint/named-state.ts'
import type { Optimizer } from '../optimizers/index.ts'
import { tensorsOf } from './arenas.ts'
import type { Engine } from './engine.ts'

/** Describes the arenas of an engine and its optimizer, from which `namedRanges` derives the tensors of a checkpoint. */
export function stateLayoutOf(engine: Engine, { stateFloats, stateParts }: Optimizer, strategy = { floats: 0, arrays: 0 }): StateLayout {
  const { parameters } = engine.layout
  const tensors = engine.update.optimizerTensors ?? optimizerTensorsOf(stateParts, parameters)
  return { parameters, statistics: tensorsOf(engine).slice(parameters.length), optimizer: { floats: stateFloats, tensors }, strategy }
}
