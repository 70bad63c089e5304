import { InvalidParametersError, MAX_TRAINERS, type Rng } from '../../common/index.ts'
import type { DelayTrace } from './delay-trace.ts'

/**
 * A delay model gives the factor by which each step's nominal compute time is multiplied. `constant`, `lognormal` and `exponential` all
 * have mean 1 and differ only in variance.
 *
 * - `straggler`: the first `count` trainers are always `factor` times slower.
 * - `factors`: each trainer has a constant factor of its own. The list repeats if there are more trainers.
 * - `bursts`: each trainer alternates between normal periods and periods in which it is `factor` times slower. Their lengths are
 *   exponentially distributed with means of `every` and `length` ms. A step keeps the speed at which it started.
 * - `pause`: the first trainer stops computing once, for `length` ms from the time `start`. It still answers its peers.
 * - `trace`: each step's factor is its time in a file divided by the file's mean time; see {@link DelayTrace}.
 */
export type DelaySpec =
  | { model: 'constant' }
  | { model: 'lognormal'; sigma: number }
  | { model: 'exponential' }
  | { model: 'straggler'; factor: number; count?: number }
  | { model: 'factors'; factors: number[] }
  | { model: 'bursts'; factor: number; every: number; length: number }
  | { model: 'pause'; start: number; length: number }
  | { model: 'trace'; file: string }

/** The valid forms of a delay model in `--delay` and in experiment files. */
export const delayForms = [
  'constant',
  'lognormal[:SIGMA]',
  'exponential',
  'straggler[:FACTOR[,COUNT]]',
  'bursts[:FACTOR,EVERY_MS,LENGTH_MS]',
  'pause:START_MS,LENGTH_MS',
  'factors:A,B,…',
  'trace:FILE'
]

/**
 * Parses a delay model with optional arguments after a colon: `straggler:5`, `bursts:5,2000,400`, `trace:delays.csv`.
 *
 * @throws InvalidParametersError that lists the valid forms
 */
export function parseDelay(text: string): DelaySpec {
  const [, name = '', rest] = /^([a-z]+)(?::(.*))?$/s.exec(text) ?? []
  if (name === 'trace' && rest) return { model: 'trace', file: rest }
  const args = rest === undefined ? [] : rest.split(',').map(arg => (/^\d+(\.\d+)?$/.test(arg) ? Number(arg) : Number.NaN))
  const takes = (most: number, positive = true) => args.length <= most && args.every(x => Number.isFinite(x) && (!positive || x > 0))
  if (name === 'constant' && takes(0)) return { model: 'constant' }
  if (name === 'exponential' && takes(0)) return { model: 'exponential' }
  if (name === 'lognormal' && takes(1)) return { model: 'lognormal', sigma: args[0] ?? 0.5 }
  if (name === 'straggler' && takes(2) && Number.isInteger(args[1] ?? 1)) {
    return { model: 'straggler', factor: args[0] ?? 5, count: args[1] ?? 1 }
  }
  if (name === 'factors' && args.length > 0 && takes(MAX_TRAINERS)) return { model: 'factors', factors: args }
  if (name === 'bursts' && takes(3)) {
    return { model: 'bursts', factor: args[0] ?? 5, every: args[1] ?? 2000, length: args[2] ?? 400 }
  }
  if (name === 'pause' && args.length === 2 && takes(2, false)) return { model: 'pause', start: args[0]!, length: args[1]! }
  throw new InvalidParametersError(`there is no delay model '${text.slice(0, 100)}'; choose one of ${delayForms.join(', ')}`)
}

/** The source of one trainer's compute times. Each trainer has its own random generator. */
export interface Delays {
  /** Returns the duration in ms of a computation that starts at virtual time `now` and takes `mean` ms at nominal speed. */
  next(now: number, mean: number): number
}

/** @param index - the trainer's slot number, from 0  @param trace - the result of `readDelayTrace`, required for the `trace` model */
export function createDelays(spec: DelaySpec, index: number, rng: Rng, trace?: DelayTrace): Delays {
  switch (spec.model) {
    case 'constant':
      return { next: (_, mean) => mean }
    case 'lognormal': {
      const shift = -(spec.sigma ** 2) / 2
      return { next: (_, mean) => mean * Math.exp(shift + spec.sigma * rng.normal()) }
    }
    case 'exponential':
      return { next: (_, mean) => -mean * Math.log(1 - rng.float()) }
    case 'straggler': {
      const factor = index < (spec.count ?? 1) ? spec.factor : 1
      return { next: (_, mean) => mean * factor }
    }
    case 'factors':
      return { next: (_, mean) => mean * spec.factors[index % spec.factors.length] }
    case 'bursts':
      return bursts(spec, rng)
    case 'pause':
      return { next: (now, mean) => mean + (index === 0 ? pausedMs(spec, now, now + mean) : 0) }
    case 'trace': {
      if (trace === undefined) throw new InvalidParametersError(`the delay trace ${spec.file} is not loaded; read it with readDelayTrace()`)
      const times = trace.times[index % trace.times.length]!
      let step = 0
      return { next: (_, mean) => (mean * times[step++ % times.length]!) / trace.mean }
    }
  }
}

/** Returns the time by which a pause delays a computation that would run from `from` to `to`. */
function pausedMs({ start, length }: Extract<DelaySpec, { model: 'pause' }>, from: number, to: number): number {
  return to > start ? Math.max(0, start + length - Math.max(from, start)) : 0
}

function bursts({ factor, every, length }: Extract<DelaySpec, { model: 'bursts' }>, rng: Rng): Delays {
  let slow = false
  let until = -every * Math.log(1 - rng.float())
  return {
    next(now, mean) {
      while (until <= now) {
        slow = !slow
        until += -(slow ? length : every) * Math.log(1 - rng.float())
      }
      return slow ? mean * factor : mean
    }
  }
}
