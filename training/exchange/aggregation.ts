import { InvalidParametersError } from '../../common/index.ts'

/** A robust rule that combines several vectors into one, even if some come from faulty ranks. */
export interface Aggregation {
  name: string
  /** @param into - receives the result. On entry it holds the previous step's result. */
  combine(vectors: readonly Float32Array[], into: Float32Array): void
}

/** The valid rule names. `trimmed-mean`, `centered-clipping` and `krum` accept a number after a colon. */
export const aggregationNames = ['median', 'trimmed-mean', 'centered-clipping', 'krum'] as const

/** The element-wise mean after dropping the `cut` smallest and the `cut` largest values. */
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
        // A vector that is not finite has no effect.
        const factor = squares <= radius * radius ? 1 : Number.isFinite(squares) ? radius / Math.sqrt(squares) : 0
        if (factor > 0) for (let i = 0; i < into.length; i++) sum[i]! += factor * (x[i]! - into[i]!)
      }
      for (let i = 0; i < into.length; i++) into[i] = into[i]! + sum[i]! / vectors.length
    }
  }
}

/**
 * Selects the vector that is closest to its n − f − 2 nearest neighbours, or zeros if no vector has that many at a finite distance. Krum is
 * included as a baseline: attacks that stay close to the honest vectors defeat it. @see Blanchard et al. 2017
 */
function krum(faulty: number | undefined): Aggregation {
  return {
    name: 'krum',
    combine(vectors, into) {
      const n = vectors.length
      const f = faulty ?? Math.max(0, Math.floor((n - 3) / 2))
      const distances = vectors.map(() => new Float64Array(n))
      for (let a = 0; a < n; a++) {
        for (let b = 0; b < a; b++) {
          let squares = 0
          for (let i = 0; i < into.length; i++) squares += (vectors[a]![i]! - vectors[b]![i]!) ** 2
          // A vector that contains NaN is infinitely far from all others.
          distances[a]![b] = distances[b]![a] = Number.isNaN(squares) ? Number.POSITIVE_INFINITY : squares
        }
      }
      let best: Float32Array | undefined
      let least = Number.POSITIVE_INFINITY
      for (const [a, row] of distances.entries()) {
        const others = row.filter((_, b) => b !== a).sort()
        const score = others.subarray(0, Math.max(1, n - f - 2)).reduce((sum, d) => sum + d, 0)
        if (score < least) [best, least] = [vectors[a], score]
      }
      if (best === undefined) into.fill(0)
      else into.set(best)
    }
  }
}

/** The contributions of all ranks to one step. Each consists of a vector and an uncompressed tail of statistics. */
export interface Contributions {
  vectors: readonly Float32Array[]
  tails: readonly Float32Array[]
  /** The index in a tail of the number of samples behind its vector. */
  samples: number
  /** The number of floats at the end of a tail that count samples. @default 0 */
  counts?: number
}

/** A float32 holds every whole number up to this one. */
const MAX_COUNT = 2 ** 24

/**
 * Combines the contributions into one vector and one tail. Any rank may have sent false values in either.
 *
 * Only ranks that had samples vote, because the zeros of the others carry no information. The tail is the median of the votes times their
 * number, which equals the honest sum if all ranks trained equally many samples. Sample counts are only reported and never move the model,
 * so they are summed exactly; a value that cannot be a count is ignored.
 *
 * @param into - holds the previous step's result and receives the new one. It stays unchanged if no rank has a vote.
 * @param tail - receives the combined tail. It is zero, except for the counts, if no rank has a vote.
 */
export function aggregate(
  rule: Aggregation,
  { vectors, tails, samples, counts = 0 }: Contributions,
  into: Float32Array,
  tail: Float32Array
): void {
  const votes = [...tails.keys()].filter(r => tails[r]![samples]! > 0 && Number.isFinite(tails[r]![samples]!))
  tail.fill(0)
  const statistics = tail.subarray(0, tail.length - counts)
  for (const own of tails) {
    for (let i = statistics.length; i < tail.length; i++)
      if (Number.isInteger(own[i]) && own[i]! >= 0 && own[i]! <= MAX_COUNT) tail[i]! += own[i]!
  }
  if (votes.length === 0) return
  rule.combine(
    votes.map(r => vectors[r]!),
    into
  )
  median.combine(
    votes.map(r => tails[r]!),
    statistics
  )
  for (let i = 0; i < statistics.length; i++) statistics[i]! *= votes.length
}

/**
 * Parses a rule: `median`, `trimmed-mean:2` (the number dropped at each end, by default a fifth), `centered-clipping:10` (the radius, by
 * default 1) or `krum:1` (the number of faulty ranks, by default the most that Krum tolerates).
 *
 * @throws InvalidParametersError if the name is unknown or the number is out of range
 */
export function aggregationNamed(text: string): Aggregation {
  const [, name, number] = /^([a-z-]+)(?::([0-9.e-]+))?$/.exec(text) ?? []
  const value = number === undefined ? undefined : Number(number)
  if (value !== undefined && !(value >= 0 && value < 1e6)) {
    throw new InvalidParametersError(
      `aggregation '${name}' takes a number of at least 0 and below 1000000 after the colon, not '${number}'`
    )
  }
  if (name === 'median' && value === undefined) return median
  if (name === 'trimmed-mean') return trimmed('trimmed-mean', count => Math.floor(value ?? count / 5))
  if (name === 'centered-clipping') return centeredClipping(value ?? 1)
  if (name === 'krum') return krum(value === undefined ? undefined : Math.floor(value))
  throw new InvalidParametersError(`unknown aggregation '${text.slice(0, 100)}'; choose one of ${aggregationNames.join(', ')}`)
}
