import { type Layouts, tensorsOf } from '../../engines/arenas.ts'
import type { TrainedState } from '../../model/index.ts'
import type { StatePart } from '../../optimizers/index.ts'

/** The arenas of a run after a step. */
interface Trained {
  step: number
  /** The learning rate of that step. */
  rate: number
  /** The parameters, followed by the running statistics. */
  parameters: Float32Array
  optimizer: Float32Array
}

/** Gives access to the parameters and the optimizer state by tensor name, for writing snapshots in other formats. */
export function trainedState({ step, rate, parameters, optimizer }: Trained, layouts: Layouts, parts: readonly StatePart[]): TrainedState {
  const { layout } = layouts
  const places = new Map(tensorsOf(layouts).map(p => [p.name, p]))
  return {
    step,
    value(name) {
      const place = places.get(name)
      return place && parameters.subarray(place.offset, place.offset + place.size)
    },
    optimizer: parts
      .filter(part => part.size === layout.total)
      .map(part => name => {
        const place = places.get(name)
        if (place === undefined || place.offset >= layout.total) return undefined
        const start = part.offset + place.offset
        const values = optimizer.subarray(start, start + place.size)
        return part.name === 'momentum' ? values.map(v => v * rate * place.lrMult) : values
      })
  }
}
