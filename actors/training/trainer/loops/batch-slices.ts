import { stepSlice } from '../../../../datasets/index.ts'
import { type Progress, samplesAStep } from '../../job/records.ts'
import type { JobSpec } from '../../service-types.ts'

type Positions = [start: number, end: number]

/** Positions of an epoch's order that a rank trains in a step; `start` is `end` where it has none. */
export interface Share {
  epoch: number
  start: number
  end: number
  /** Ranks that have some. */
  sharers: number
}

export interface SharesInit {
  spec: Pick<JobSpec, 'batch' | 'globalBatch' | 'accumulate'>
  /** Samples of an epoch. */
  count: number
  world: number
  rank: number
  /** Ranks that a step may leave out: their samples go back into the order, and are dealt out first in the next step. */
  backups: number
}

/**
 * Which rank of a generation trains which samples in which step: a pure function of where the job stands and, with backup workers, of
 * whose gradients counted in the generation's last step. Every sample counts once.
 */
export class Shares {
  readonly #init: SharesInit
  /** Ranks in the order in which samples are dealt out: those that counted last first, so that none waits for a straggler again and again. */
  #order: number[]

  constructor(init: SharesInit) {
    this.#init = init
    this.#order = Array.from({ length: init.world }, (_, rank) => rank)
  }

  /** This rank's part of the step behind `progress`. */
  next(progress: Progress): Share {
    const { rank, world, backups } = this.#init
    const { epoch } = progress
    if (backups === 0 && progress.returned === undefined) return { epoch, ...this.#slice(progress.position), sharers: world }
    const { dealt } = this.#deal(progress)
    const [start, end] = dealt[this.#order.indexOf(rank)] ?? [progress.position, progress.position]
    return { epoch, start, end, sharers: backups === 0 ? world : dealt.length }
  }

  /** Where the job stands when that step is applied. @param ranks - whose gradients counted, where not all do */
  after(progress: Progress, ranks?: readonly number[]): Pick<Progress, 'epoch' | 'position' | 'returned'> {
    const { count, world } = this.#init
    const { epoch } = progress
    let position = progress.position
    let returned: Positions[] = []
    if (ranks === undefined && progress.returned === undefined) position += this.#slice(position).total
    else {
      // A job that had backup workers may go on without: what came back is dealt out first all the same.
      const counted = ranks ?? this.#order
      const { dealt, rest, next } = this.#deal(progress)
      position = next
      returned = [...dealt.filter((_, i) => !counted.includes(this.#order[i]!)), ...rest]
      this.#order = [...counted, ...Array.from({ length: world }, (_, rank) => rank).filter(rank => !counted.includes(rank))]
    }
    if (returned.length > 0) return { epoch, position, returned }
    return position >= count ? { epoch: epoch + 1, position: 0 } : { epoch, position }
  }

  #slice(position: number) {
    const { spec, count, world, rank } = this.#init
    const batch = samplesAStep(spec) ?? 1
    return stepSlice({ count, position, world, rank, batch, ...(spec.globalBatch === undefined ? {} : { globalBatch: spec.globalBatch }) })
  }

  /** What came back, then the next of the order, a batch each, while there are ranks: `dealt[i]` is that of rank `order[i]`. */
  #deal({ position, returned = [] }: Progress): { dealt: Positions[]; rest: Positions[]; next: number } {
    const { spec, count, world } = this.#init
    const batch = samplesAStep(spec) ?? Math.ceil(spec.globalBatch! / world)
    const dealt = returned.slice(0, world)
    let next = position
    while (dealt.length < world && next < count) {
      const end = Math.min(next + batch, count)
      dealt.push([next, end])
      next = end
    }
    return { dealt, rest: returned.slice(world), next }
  }
}
