import type { Floats, UpdateKernels } from './kernels.ts'
import type { Optimizer, OptimizerLayout, ParameterUsage, StatePart, Update } from './optimizer.ts'

/** Adjacent parameters with the same multipliers, which one kernel call updates. */
export interface Segment {
  start: number
  end: number
  lrMult: number
  decayMult: number
  /** The number of earlier updates that left the segment out. @default 0 */
  missed?: number
}

/** The arguments for updating one segment. The arrays are views of that segment. */
export interface SegmentUpdate<T> {
  w: T
  g: T
  /** The parts of the state, in order. */
  state: T[]
  segment: Segment
  /** The learning rate of this step, multiplied by the segment's `lrMult`. */
  rate: number
  scale: number
  /** The number of this update, starting at 1. It is 0 if the optimizer does not count updates. */
  step: number
}

/** The update count is a float32, which is exact up to this value. By then the bias correction is negligible. */
const MAX_STEP_COUNT = 2 ** 24

/** The definition of an optimizer: its state and its update rule for one segment. */
export interface OptimizerDefinition<T> {
  name: string
  layout: OptimizerLayout
  kernels: UpdateKernels<T>
  /** The names of the state buffers. Each buffer has one float per parameter value. */
  parts: string[]
  /** Whether the rule needs the update count. The count is stored in the state, so that it is checkpointed and transferred with it. */
  counts?: boolean
  /** Whether each parameter tensor is a separate segment, because the rule needs its norm. */
  layerwise?: boolean
  update(update: SegmentUpdate<T>): void
}

/** The part of a definition that differs between the built-in optimizers. */
export type UpdateRule<T> = Omit<OptimizerDefinition<T>, 'name' | 'layout' | 'kernels'>

export function optimizerOf<T extends Floats<T>>(definition: OptimizerDefinition<T>): Optimizer<T> {
  const { name, layout, kernels, parts, counts = false, layerwise = false, update } = definition
  const { total } = layout
  const segments = segmentsOf(layout, layerwise)
  const stateFloats = parts.length * total + (counts ? 1 : 0)
  const stateParts: StatePart[] = parts.map((part, i) => ({ name: part, offset: i * total, size: total }))
  if (counts) stateParts.push({ name: 'step', offset: stateFloats - 1, size: 1 })
  return {
    name,
    stateFloats,
    stateParts,
    apply({ parameters, gradients, state, rate, scale, usage }: Update<T>) {
      if (parameters.length < total || gradients.length < total || state.length < stateFloats) {
        throw new RangeError(
          `an update of ${total} parameters got arrays that are too short: ${parameters.length} parameters, ${gradients.length} gradients, ${state.length} floats of state`
        )
      }
      if (!(Number.isFinite(rate) && Number.isFinite(scale))) {
        throw new RangeError(`the learning rate (${rate}) and the gradient scale (${scale}) must be finite`)
      }
      let step = 0
      if (counts) {
        const count = kernels.onHost(state.subarray(stateFloats - 1, stateFloats))
        // The count can be fractional after the states of several trainers were averaged.
        step = Math.min(Math.round(count[0]!) + 1, MAX_STEP_COUNT)
        count[0] = step
      }
      for (const segment of usage === undefined ? segments : usedSegments(layout, usage)) {
        const { start, end, lrMult, missed = 0 } = segment
        update({
          w: parameters.subarray(start, end),
          g: gradients.subarray(start, end),
          state: parts.map((_, i) => state.subarray(i * total + start, i * total + end)),
          segment,
          rate: rate * lrMult,
          scale,
          step: counts ? Math.max(1, step - missed) : 0
        })
      }
    }
  }
}

function segmentsOf(layout: OptimizerLayout, layerwise: boolean): Segment[] {
  const segments: Segment[] = []
  for (const { offset, size, lrMult, decayMult } of [...layout.parameters].sort((a, b) => a.offset - b.offset)) {
    const last = segments.at(-1)
    if (!layerwise && last?.end === offset && last.lrMult === lrMult && last.decayMult === decayMult) last.end = offset + size
    else if (size > 0) segments.push({ start: offset, end: offset + size, lrMult, decayMult })
  }
  return segments
}

function usedSegments({ parameters }: OptimizerLayout, usage: readonly ParameterUsage[]): Segment[] {
  return parameters.flatMap(({ offset, size, lrMult, decayMult }, i) => {
    const { unused, missed } = usage[i]!
    return unused || size === 0 ? [] : [{ start: offset, end: offset + size, lrMult, decayMult, missed }]
  })
}

/** Raises `base` to an integer power using only multiplication, which rounds identically on every machine. */
export function power(base: number, exponent: number): number {
  let result = 1
  for (let square = base, n = exponent; n > 0; n = Math.floor(n / 2), square *= square) if (n % 2 === 1) result *= square
  return result
}
