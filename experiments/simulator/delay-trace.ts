import { MalformedError } from '../../common/index.ts'
import { numberIn, readTable, rowsOf } from './table.ts'

/** Measured compute times in ms, as `times[trainer][step]`. A simulation with more trainers or steps wraps around. */
export interface DelayTrace {
  times: Float64Array[]
  /** The mean of all times. A simulation that uses it as its nominal step time replays the times unscaled. */
  mean: number
}

/**
 * Reads a delay trace: CSV with the header `trainer,step,ms`, both counted from 0, in any order.
 *
 * @throws MalformedError for a missing or duplicate step, a missing trainer, or a negative or invalid time
 */
export async function readDelayTrace(path: string, options: { signal?: AbortSignal } = {}): Promise<DelayTrace> {
  return parseDelayTrace(await readTable(path, 'the delay trace', options), path)
}

/** @param name - the file's name in error messages */
export function parseDelayTrace(text: string, name: string): DelayTrace {
  const known = new Map<number, Map<number, number>>()
  for (const { cells, text: line, where } of rowsOf(text, name, 'trainer,step,ms')) {
    const [trainer, step, ms, ...more] = cells.map(numberIn)
    if (more.length > 0 || !isIndex(trainer) || !isIndex(step) || !Number.isFinite(ms)) {
      throw new MalformedError(`${where}: expected trainer,step,ms, but got '${line}'`)
    }
    if (ms! < 0) throw new MalformedError(`${where}: trainer ${trainer} takes ${ms} ms for step ${step}; times cannot be negative`)
    const steps = known.get(trainer) ?? new Map<number, number>()
    known.set(trainer, steps)
    if (steps.has(step)) throw new MalformedError(`${where}: step ${step} of trainer ${trainer} is listed twice`)
    steps.set(step, ms!)
  }
  if (known.size === 0) throw new MalformedError(`${name}: the trace has no rows`)
  const times: Float64Array[] = []
  let [sum, count] = [0, 0]
  for (let trainer = 0; trainer < known.size; trainer++) {
    const steps = known.get(trainer)
    if (steps === undefined) throw new MalformedError(`${name}: trainer ${trainer} is missing; number the trainers from 0 without gaps`)
    const row = new Float64Array(steps.size)
    for (let step = 0; step < row.length; step++) {
      const ms = steps.get(step)
      if (ms === undefined)
        throw new MalformedError(`${name}: step ${step} of trainer ${trainer} is missing; number the steps from 0 without gaps`)
      row[step] = ms
      sum += ms
    }
    times.push(row)
    count += row.length
  }
  if (sum === 0) throw new MalformedError(`${name}: every time in the trace is 0`)
  return { times, mean: sum / count }
}

function isIndex(x: number | undefined): x is number {
  return Number.isSafeInteger(x) && x! >= 0
}
