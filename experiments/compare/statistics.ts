/** The spread of two values is one difference. An interval from that is 12.7 standard errors wide, or nothing if they happen to agree. */
export const MIN_SEEDS = 3

/** A mean and half the width of its 95 % confidence interval. */
export interface Interval {
  n: number
  mean: number
  /** Undefined with fewer than {@link MIN_SEEDS} values. */
  half?: number
}

/** What makes an interval wider than the spread of its values alone. */
export interface Allowances {
  /** The variance that the values have at least, however well these few agree. @default 0 */
  minVariance?: number
  /** The number of comparisons of which this one was picked for its result. They share the error rate of 5 %. @default 1 */
  choices?: number
}

/** Returns the mean and 95 % confidence interval of independent values, using Student's t-distribution. */
export function interval(values: readonly number[], { minVariance = 0, choices = 1 }: Allowances = {}): Interval {
  const n = values.length
  if (n === 0) return { n, mean: Number.NaN }
  const mean = values.reduce((sum, x) => sum + x, 0) / n
  if (n < MIN_SEEDS) return { n, mean }
  return { n, mean, half: studentQuantile(n - 1, 0.05 / choices) * Math.sqrt(Math.max(varianceOf(values), minVariance) / n) }
}

/** Returns the interval of the paired differences b − a. Seeds that are missing from either map are skipped. */
export function paired(a: ReadonlyMap<number, number>, b: ReadonlyMap<number, number>, allowances?: Allowances): Interval {
  const differences: number[] = []
  for (const [seed, x] of a) {
    const y = b.get(seed)
    if (y !== undefined) differences.push(y - x)
  }
  return interval(differences, allowances)
}

/**
 * Returns the interval of the difference b − a between the means of two independent groups. It has the degrees of freedom of the smaller
 * group, because Welch's estimate of them gives more than 5 % false results if a group has only a few values.
 */
export function unpaired(a: readonly number[], b: readonly number[], { minVariance = 0, choices = 1 }: Allowances = {}): Interval {
  const n = Math.min(a.length, b.length)
  const mean = interval(b).mean - interval(a).mean
  if (n < MIN_SEEDS) return { n, mean }
  const ofMean = (values: readonly number[]) => Math.max(varianceOf(values), minVariance / 2) / values.length
  return { n, mean, half: studentQuantile(n - 1, 0.05 / choices) * Math.sqrt(ofMean(a) + ofMean(b)) }
}

function varianceOf(values: readonly number[]): number {
  const mean = values.reduce((sum, x) => sum + x, 0) / values.length
  return values.reduce((sum, x) => sum + (x - mean) ** 2, 0) / (values.length - 1)
}

/** Returns the geometric mean of the paired ratios b / a and its 95 % confidence interval. */
export function pairedRatio(
  a: ReadonlyMap<number, number>,
  b: ReadonlyMap<number, number>,
  allowances?: Allowances
): { n: number; ratio: number; low?: number; high?: number } {
  const log = (values: ReadonlyMap<number, number>) => new Map([...values].filter(([, x]) => x > 0).map(([seed, x]) => [seed, Math.log(x)]))
  const { n, mean, half } = paired(log(a), log(b), allowances)
  if (half === undefined) return { n, ratio: Math.exp(mean) }
  return { n, ratio: Math.exp(mean), low: Math.exp(mean - half), high: Math.exp(mean + half) }
}

/** Values that agree this closely, relative to their size, differ only by the rounding of float32. */
const ROUNDING = 1e-6

/** Returns the distances between neighbouring values, without those that rounding explains. */
export function gapsOf(values: readonly number[]): number[] {
  const sorted = values.toSorted((a, b) => a - b)
  return sorted.slice(1).flatMap((value, i) => (value - sorted[i]! > ROUNDING * Math.abs(value) ? [value - sorted[i]!] : []))
}

/** Returns the step of a score that takes only evenly spaced values, such as 0.01 for an accuracy on 100 samples, or else 0. */
export function resolutionOf(values: readonly number[]): number {
  const gaps = gapsOf(values)
  if (gaps.length === 0) return 0
  const smallest = gaps.reduce((a, b) => Math.min(a, b))
  // The two closest values may be several steps apart.
  const steps = Array.from({ length: 10 }, (_, i) => smallest / (i + 1))
  return steps.find(step => gaps.every(gap => Math.abs(gap / step - Math.round(gap / step)) < 0.02)) ?? 0
}

/** Returns the value that Student's |t| with `degrees` of freedom exceeds with the probability `errorRate`. It is found by bisection. */
export function studentQuantile(degrees: number, errorRate = 0.05): number {
  let low = 0
  let high = 1e6
  for (let i = 0; i < 80; i++) {
    const middle = (low + high) / 2
    if (within(middle, degrees) < 1 - errorRate) low = middle
    else high = middle
  }
  return (low + high) / 2
}

/** Returns P(|T| ≤ t) for integer degrees of freedom. @see Abramowitz & Stegun 26.7.3 and 26.7.4 */
function within(t: number, degrees: number): number {
  const angle = Math.atan(t / Math.sqrt(degrees))
  const cos2 = Math.cos(angle) ** 2
  const odd = degrees % 2
  let term = odd === 1 ? Math.cos(angle) : 1
  let sum = degrees === 1 ? 0 : term
  for (let k = 2 + odd; k < degrees; k += 2) {
    term *= ((k - 1) / k) * cos2
    sum += term
  }
  return odd === 1 ? (2 / Math.PI) * (angle + Math.sin(angle) * sum) : Math.sin(angle) * sum
}
