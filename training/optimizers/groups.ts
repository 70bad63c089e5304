import { InvalidParametersError } from '../../common/index.ts'
import { nameMatcher } from '../../models/index.ts'
import type { Floats } from '../toolkit/kernels.ts'
import type { Optimizer, OptimizerLayout, StatePart } from '../toolkit/optimizer.ts'
import type { OptimizerGroup, OptimizerSpec } from './settings.ts'

/** Adjacent parameters of one group, with their own optimizer and state. */
interface Run<T> {
  start: number
  end: number
  optimizer: Optimizer<T>
  /** The offset of the run's state in the state arena. */
  state: number
  /** The indices of the run's parameters in the whole layout. */
  indices: number[]
}

/**
 * Creates an optimizer with parameter groups. A parameter uses the rule of the first group whose pattern matches its name, or `rest` if
 * none does. Each run of adjacent parameters in one group gets its own optimizer, and the states of the runs are stored consecutively.
 *
 * @throws InvalidParametersError if a pattern matches no parameter, or only parameters that earlier patterns matched
 */
export function grouped<T extends Floats<T>>(
  rest: OptimizerSpec,
  groups: readonly OptimizerGroup[],
  layout: OptimizerLayout,
  make: (spec: OptimizerSpec, layout: OptimizerLayout) => Optimizer<T>
): Optimizer<T> {
  const patterns = groups.map(g => nameMatcher(g.parameters))
  const used = new Set<number>()
  const runs: { group: number; parameters: OptimizerLayout['parameters'] }[] = []
  for (const p of layout.parameters.toSorted((a, b) => a.offset - b.offset)) {
    const group = patterns.findIndex(pattern => pattern.test(p.name ?? ''))
    used.add(group)
    const last = runs.at(-1)
    const end = last?.parameters.at(-1)
    if (last !== undefined && last.group === group && end!.offset + end!.size === p.offset) last.parameters.push(p)
    else runs.push({ group, parameters: [p] })
  }
  const unused = groups.findIndex((_, i) => !used.has(i))
  if (unused >= 0)
    throw new InvalidParametersError(`'${groups[unused]!.parameters}' matches no parameter that has no updater of its own yet`)
  const indexOf = new Map(layout.parameters.map((p, i) => [p, i]))
  let stateFloats = 0
  const stateParts: StatePart[] = []
  const made = runs.map(({ group, parameters }): Run<T> => {
    const { optimizer: spec, rate = 1 } = groups[group] ?? { optimizer: rest }
    const start = parameters[0]!.offset
    const end = parameters.at(-1)!.offset + parameters.at(-1)!.size
    const own = parameters.map(p => ({ ...p, offset: p.offset - start, lrMult: p.lrMult * rate }))
    const optimizer = make(spec, { total: end - start, parameters: own })
    const state = stateFloats
    stateFloats += optimizer.stateFloats
    for (const part of optimizer.stateParts) stateParts.push({ ...part, offset: state + part.offset })
    return { start, end, optimizer, state, indices: parameters.map(p => indexOf.get(p)!) }
  })
  return {
    name: rest.name,
    stateFloats,
    stateParts,
    apply({ parameters, gradients, state, rate, scale, usage }) {
      for (const run of made) {
        run.optimizer.apply({
          parameters: parameters.subarray(run.start, run.end),
          gradients: gradients.subarray(run.start, run.end),
          state: state.subarray(run.state, run.state + run.optimizer.stateFloats),
          rate,
          scale,
          usage: usage && run.indices.map(i => usage[i]!)
        })
      }
    }
  }
}
