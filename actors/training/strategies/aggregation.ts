import { InvalidParametersError } from '../../../common/index.ts'

/** Makes one vector of many, some of which may be lies. */
export interface Aggregation {
  name: string
  /** @param into - the result; holds that of the step before */
  combine(vectors: readonly Float32Array[], into: Float32Array): void
}

/** What may be named; `trimmed-mean`, `centered-clipping` and `krum` take a number behind a colon. */
export const aggregationNames = ['median', 'trimmed-mean', 'centered-clipping', 'krum'] as const

/** Float by float, the mean of what is left without the `cut` smallest and largest. */
function trimmed(name: string, cutOf: (count: number) => number): Aggregation {
  return {
    name,
    combine(vectors, into) {
      const count = vectors.length
      const cut = Math.min(Math.max(0, cutOf(count)), Math.floor((count - 1) / 2))
      const column = new Float32Array(count)
      for (let i = 0; i < into.length; i++) {
        for (let r = 0; r < count; r++) column[r] = vectors[r]![i]!
        column.sort()
        let sum = 0
        for (let r = cut; r < count - cut; r++) sum += column[r]!
        into[i] = sum / (count - 2 * cut)
      }
    }
  }
}

const median = trimmed('median', count => Math.floor((count - 1) / 2))

/** v ← v + (1/n)Σ(x_i − v)·min(1, t/‖x_i − v‖). @see Karimireddy, He & Jaggi 2021, arXiv 2012.10333 */
function centeredClipping(radius: number): Aggregation {
  return {
    name: 'centered-clipping',
    combine(vectors, into) {
      const sum = new Float64Array(into.length)
      for (const x of vectors) {
        let squares = 0
        for (let i = 0; i < into.length; i++) squares += (x[i]! - into[i]!) ** 2
        // a vector that is no number moves nobody
        const factor = squares <= radius * radius ? 1 : Number.isFinite(squares) ? radius / Math.sqrt(squares) : 0
        if (factor > 0) for (let i = 0; i < into.length; i++) sum[i]! += factor * (x[i]! - into[i]!)
      }
      for (let i = 0; i < into.length; i++) into[i] = into[i]! + sum[i]! / vectors.length
    }
  }
}

/**
 * The vector nearest to its n − f − 2 nearest others, zeros where none has as many at a finite distance; for comparison: it falls to attacks
 * that stay near. @see Blanchard et al. 2017
 */
function krum(faulty: number | undefined): Aggregation {
  return {
    name: 'krum',
    combine(vectors, into) {
      const n = vectors.length
      const f = faulty ?? Math.max(0, Math.floor((n - 3) / 2))
      const apart = vectors.map(() => new Float64Array(n))
      for (let a = 0; a < n; a++) {
        for (let b = 0; b < a; b++) {
          let squares = 0
          for (let i = 0; i < into.length; i++) squares += (vectors[a]![i]! - vectors[b]![i]!) ** 2
          // a vector that is no number is near nobody
          apart[a]![b] = apart[b]![a] = Number.isNaN(squares) ? Number.POSITIVE_INFINITY : squares
        }
      }
      let best: Float32Array | undefined
      let least = Number.POSITIVE_INFINITY
      for (const [a, row] of apart.entries()) {
        const others = row.filter((_, b) => b !== a).sort()
        const score = others.subarray(0, Math.max(1, n - f - 2)).reduce((sum, d) => sum + d, 0)
        if (score < least) [best, least] = [vectors[a], score]
      }
      if (best === undefined) into.fill(0)
      else into.set(best)
    }
  }
}

/** What ranks say of one step: a vector each, and behind it the tail of figures that travel as they are. */
export interface Said {
  vectors: readonly Float32Array[]
  tails: readonly Float32Array[]
  /** Which float of a tail says how many samples its vector comes of. */
  samples: number
  /** The number of floats at the end of a tail that count samples. @default 0 */
  counts?: number
}

/** A float32 holds every whole number up to this one. */
const MAX_COUNT = 2 ** 24

/**
 * Makes one vector and one tail of what ranks say, any of whom may lie about either.
 *
 * Only ranks that had samples have a vote: the zeros of one that had none are no opinion. The tail is as many times the votes' median as there are
 * votes: where ranks trained equally many samples, that is the sum of the honest ones. Sample counts are only reported and never move the
 * model, so they are summed exactly; a value that cannot be a count is ignored.
 *
 * @param into - the result, which holds that of the step before; stays where nobody has a vote
 * @param tail - zeros, except for the counts, if no rank has a vote
 */
export function aggregate(rule: Aggregation, { vectors, tails, samples, counts = 0 }: Said, into: Float32Array, tail: Float32Array): void {
  const votes = [...tails.keys()].filter(r => tails[r]![samples]! > 0 && Number.isFinite(tails[r]![samples]!))
  tail.fill(0)
  const figures = tail.subarray(0, tail.length - counts)
  for (const own of tails) {
    for (let i = figures.length; i < tail.length; i++)
      if (Number.isInteger(own[i]) && own[i]! >= 0 && own[i]! <= MAX_COUNT) tail[i]! += own[i]!
  }
  if (votes.length === 0) return
  rule.combine(
    votes.map(r => vectors[r]!),
    into
  )
  median.combine(
    votes.map(r => tails[r]!),
    figures
  )
  for (let i = 0; i < figures.length; i++) figures[i]! *= votes.length
}

/**
 * The rule that `text` names: `median`, `trimmed-mean:2` (cut at either end; a fifth by default), `centered-clipping:10` (t, 1 by
 * default), `krum:1` (f, as many as it allows by default).
 *
 * @throws InvalidParametersError that lists the known ones
 */
export function aggregationNamed(text: string): Aggregation {
  const [, name, number] = /^([a-z-]+)(?::([0-9.e-]+))?$/.exec(text) ?? []
  const value = number === undefined ? undefined : Number(number)
  if (value !== undefined && !(value >= 0 && value < 1e6)) {
    throw new InvalidParametersError(`aggregation '${name}' takes a number of at least 0 behind its colon, not '${number}'`)
  }
  if (name === 'median' && value === undefined) return median
  if (name === 'trimmed-mean') return trimmed('trimmed-mean', count => Math.floor(value ?? count / 5))
  if (name === 'centered-clipping') return centeredClipping(value ?? 1)
  if (name === 'krum') return krum(value === undefined ? undefined : Math.floor(value))
  throw new InvalidParametersError(`no aggregation is called '${text.slice(0, 100)}'; choose one of ${aggregationNames.join(', ')}`)
}
