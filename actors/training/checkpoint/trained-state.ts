import type { TrainingGraph } from '../../../models/index.ts'
import type { TrainedState } from '../model/index.ts'
import type { StatePart } from '../optimizers/index.ts'

/** Arenas of a run after a step. */
interface Trained {
  step: number
  /** Of that step. */
  rate: number
  /** With the running statistics behind them. */
  parameters: Float32Array
  optimizer: Float32Array
}

/** Parameters and optimizer state by the names of tensors, for files of other kinds. */
export function trainedState(
  trained: Trained,
  { layout, state }: Pick<TrainingGraph, 'layout' | 'state'>,
  parts: readonly StatePart[]
): TrainedState {
  const { step, rate, parameters, optimizer } = trained
  const learnt = new Map(layout.parameters.map(p => [p.name, p]))
  const counted = new Map(state.parameters.map(p => [p.name, { ...p, offset: layout.total + p.offset }]))
  return {
    step,
    value(name) {
      const place = learnt.get(name) ?? counted.get(name)
      return place && parameters.subarray(place.offset, place.offset + place.size)
    },
    optimizer: parts
      .filter(part => part.size === layout.total)
      .map(part => name => {
        const place = learnt.get(name)
        if (place === undefined) return undefined
        const start = part.offset + place.offset
        const values = optimizer.subarray(start, start + place.size)
        return part.name === 'momentum' ? values.map(v => v * rate * place.lrMult) : values
      })
  }
}
