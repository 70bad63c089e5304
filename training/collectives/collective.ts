import type { AllreduceSpec, ExecutorEffect } from '../exchange/strategy.ts'
import type { Algorithm } from './schedules.ts'

/**
 * One rank's end of an in-place allreduce, which is repeated every round over the same range and the same ranks. It is implemented over
 * bulk channels (channels.ts), in shared memory and natively over TCP (native/). The algorithm alone fixes the order of the additions, so
 * all implementations give the same bits.
 */
export interface Collective {
  /**
   * Reports that this rank's contribution is in the range, from offset `from` to the end. The offsets of a round must descend and end with
   * 0. The next round may begin once {@link CollectiveListener.released} has been called.
   */
  contribute(from: number): void
  /** Reports that a transfer over a channel has been received or acknowledged. @returns whether this collective had started it */
  transferred?(id: string): boolean
}

/** Receives the progress of a {@link Collective}. Its methods may be called during the call that causes the progress. */
export interface CollectiveListener {
  /** The range holds the sum from offset `from` to its end. */
  summed(from: number): void
  /** The whole range holds the sum and no peer reads it any more, so it may be overwritten. */
  released(): void
}

/** A strategy's allreduce and the ranks that take part in it. */
export interface CollectiveInit extends Omit<AllreduceSpec, 'algorithm'> {
  algorithm: Algorithm
  trainers: string[]
  rank: number
  /** The offsets at which the contribution may arrive; see {@link Group.buckets}. */
  buckets: readonly number[]
  /** The offset of this collective's receive buffers in arena `landing`. */
  landing: number
  /** Starts a transfer over a channel, or adds a received range. */
  execute(effect: ExecutorEffect): void
}

/** A way to carry out allreduces. All ranks of a group must use matching ones. */
export interface CollectiveBackend {
  /** Whether its collectives receive over channels, and so need receive buffers in arena `landing`. */
  readonly usesChannels: boolean
  create(init: CollectiveInit, listener: CollectiveListener): Collective
}

/**
 * Creates a collective that reduces one bucket at a time, each as soon as it has been contributed.
 *
 * @param buckets - in the order in which they are contributed
 * @param reduce - reduces one bucket, and calls `done` when no peer reads it any more; it never calls `done` after a failure
 */
export function bucketCollective<Bucket extends { from: number }>(
  buckets: readonly Bucket[],
  reduce: (bucket: Bucket, done: () => void) => void,
  listener: CollectiveListener
): Collective {
  let contributed = Number.POSITIVE_INFINITY
  let next = 0
  let reducing = false
  function advance(): void {
    const bucket = buckets[next]
    if (reducing || contributed > (bucket?.from ?? 0)) return
    if (bucket === undefined) {
      next = 0
      contributed = Number.POSITIVE_INFINITY
      listener.summed(0)
      listener.released()
      return
    }
    reducing = true
    reduce(bucket, () => {
      if (bucket.from > 0) listener.summed(bucket.from)
      reducing = false
      next++
      advance()
    })
  }
  return {
    contribute(from) {
      contributed = from
      advance()
    }
  }
}

/** Prefixes a transfer's id with its generation, so that a channel can cancel all transfers of a generation at once. */
export function transferName(generation: number, id: string): string {
  return `${generation}:${id}`
}
