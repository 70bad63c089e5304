/** Two sizes that differ by less than this factor would mostly show the noise of their times. */
const MIN_SIZE_RATIO = 1.3
/** The number of passes that are kept for each size, and the number of sizes. */
const KEPT_PASSES = 9
const MAX_SIZES = 64
/** A pass may be slower than a trial by this fraction because it delivers its gradients. More than that is due to its samples. */
const MAX_DELIVERY_SHARE = 1 / 3

const median = (values: readonly number[]): number => values.toSorted((a, b) => a - b)[Math.floor((values.length - 1) / 2)]

/**
 * Finds the part of a forward and backward pass that does not depend on its samples, from one trainer's times at two sizes. A script's
 * trials supply the second size, and so do other groups of trainers, `--balance`, and the short step at the end of an epoch.
 */
export class PassSizes {
  readonly #passes = new Map<number, number[]>()
  /** The shortest trial of each size. */
  readonly #trials = new Map<number, number>()

  add(size: number, ms: number): void {
    const times = this.#passes.get(size)
    // The first pass of a size allocates memory and selects kernels.
    if (times === undefined && this.#passes.size < MAX_SIZES) this.#passes.set(size, [])
    if (times !== undefined && times.length < KEPT_PASSES) times.push(ms)
  }

  addTrial(size: number, ms: number): void {
    this.#trials.set(size, Math.min(ms, this.#trials.get(size) ?? ms))
  }

  /** For passes of about this size, returns the fraction of their time that is the model's, and the fixed fraction of that if it is known. */
  at(wanted: number): { modelShare: number; fixedShare?: number } {
    const passes = [...this.#passes].flatMap(([size, times]) => (times.length > 0 ? { size, ms: median(times) } : []))
    const [own] = passes.toSorted((a, b) => Math.abs(a.size - wanted) - Math.abs(b.size - wanted))
    if (own === undefined || own.ms <= 0) return { modelShare: 1 }
    const ms = Math.min(own.ms, Math.max(this.#trials.get(own.size) ?? own.ms, (1 - MAX_DELIVERY_SHARE) * own.ms))
    const modelShare = ms / own.ms
    const ratioOf = ({ size }: { size: number }) => Math.max(size / own.size, own.size / size)
    const trials = Array.from(this.#trials, ([size, ms]) => ({ size, ms }))
    const [other] = [...trials, ...passes].sort((a, b) => ratioOf(b) - ratioOf(a))
    if (ratioOf(other) < MIN_SIZE_RATIO) return { modelShare }
    // Trials have the same samples, so they are best compared with each other.
    const base = (trials.includes(other) && this.#trials.get(own.size)) || own.ms
    const sampleMs = (other.ms - base) / (other.size - own.size)
    return { modelShare, fixedShare: Math.min(1, Math.max(0, 1 - (sampleMs * own.size) / base)) }
  }
}
