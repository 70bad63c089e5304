import { MalformedError } from '../../common/index.ts'
import { numberIn, readTable, rowsOf } from './table.ts'

/** Measured computing times: `times[trainer][step]`, ms. A simulation with more trainers or steps goes round. */
export interface DelayTrace {
  times: Float64Array[]
  /** Of all of them: the nominal time of a step, with which a simulation takes the times as they were measured. */
  mean: number
}

/**
 * Reads a delay trace: CSV with the header `trainer,step,ms`, both counted from 0, in any order.
 *
 * @throws MalformedError naming file and line for a missing or doubled step, a missing trainer, a negative or unreadable time
 */
export async function readDelayTrace(path: string, options: { signal?: AbortSignal } = {}): Promise<DelayTrace> {
  return parseDelayTrace(await readTable(path, 'the delay trace', options), path)
}

/** @param name - what messages call it */
export function parseDelayTrace(text: string, name: string): DelayTrace {
  const known = new Map<number, Map<number, number>>()
  for (const { cells, text: line, where } of rowsOf(text, name, 'trainer,step,ms')) {
    const [trainer, step, ms, ...more] = cells.map(numberIn)
    if (more.length > 0 || !isIndex(trainer) || !isIndex(step) || !Number.isFinite(ms)) {
      throw new MalformedError(`${where}: '${line}' is not trainer,step,ms`)
    }
    if (ms! < 0) throw new MalformedError(`${where}: trainer ${trainer} takes ${ms} ms for step ${step}; times cannot be negative`)
    const steps = known.get(trainer) ?? new Map<number, number>()
    known.set(trainer, steps)
    if (steps.has(step)) throw new MalformedError(`${where}: step ${step} of trainer ${trainer} stands there twice`)
    steps.set(step, ms!)
  }
  if (known.size === 0) throw new MalformedError(`${name}: there is no time in it`)
  const times: Float64Array[] = []
  let [sum, count] = [0, 0]
  for (let trainer = 0; trainer < known.size; trainer++) {
    const steps = known.get(trainer)
    if (steps === undefined) throw new MalformedError(`${name}: trainer ${trainer} is missing; trainers count from 0 without a gap`)
    const row = new Float64Array(steps.size)
    for (let step = 0; step < row.length; step++) {
      const ms = steps.get(step)
      if (ms === undefined) throw new MalformedError(`${name}: a gap: trainer ${trainer} has no time for step ${step}`)
      row[step] = ms
      sum += ms
    }
    times.push(row)
    count += row.length
  }
  if (sum === 0) throw new MalformedError(`${name}: all its times are 0`)
  return { times, mean: sum / count }
}

function isIndex(x: number | undefined): x is number {
  return Number.isSafeInteger(x) && x! >= 0
}
