import { channelBackend, receiveBufferSize } from './channels.ts'
import type { Collective, CollectiveBackend, CollectiveInit, CollectiveListener } from './collective.ts'
import type { Part } from './two-level-core.ts'

/** `allreduce` leaves the group's sum on the devices, and `reduceScatter` leaves this rank's slice of it in the arena. */
export type NodeSum = 'allreduce' | 'reduceScatter'

/** Sums some parts with their owners in the other groups. Calls must not overlap. */
export type PartSum = (parts: readonly Part[], done: () => void) => void

/** The first level of the exchange, within a node. Each promise resolves to false if the generation has ended instead. */
export interface NodeLevel {
  /** Whether {@link sumFrom} may be called. */
  readonly hasBuckets: boolean
  /** It is called if a member has taken back its buckets, so that the step cannot be completed. */
  onWithdrawn: (() => void) | undefined
  /**
   * Makes `reduceScatter` divide each bucket, instead of all floats. Call it before the first step.
   *
   * @param onSummed - called when this rank's slices of the first `count` buckets are in the arena. With the last bucket, so is the tail.
   */
  divideBuckets(onSummed: (count: number) => void): void
  /** Starts to sum the gradients from this offset on, during the step. */
  sumFrom(collective: NodeSum, from: number): void
  /** Completes the group's sum after the step, and leaves its tail in the arena. */
  sum(collective: NodeSum): Promise<boolean>
  /** Starts to give the device this rank's slice of a divided bucket, whose sum over all groups is in the arena. */
  upload(bucket: number): void
  /** Gives the devices the slices that the members have in their arenas, and gives all members the last one's tail. */
  allGather(): Promise<boolean>
}

export interface TwoLevelInit {
  /** It is absent if this rank is a group of its own, whose gradients are in the arena. */
  node: NodeLevel | undefined
  /** The parts that this rank sums with the other groups. */
  parts: Part[]
  /** Whether one group has all ranks. */
  isOneGroup: boolean
  /** Sums those parts with buffers of its own. Without it, they are summed over the channels. */
  sumParts: PartSum | undefined
  /** The buckets, if the parts are those of buckets. */
  buckets?: readonly [start: number, end: number][] | undefined
  /** Whether a rank that is a group of its own reports its buckets, and can take them back, as the member of a device group does. */
  overlapsAlone?: boolean | undefined
  /** Ends the generation, so that the next one repeats the step. */
  repeatStep(reason: string): void
  /** The generation's signal. */
  signal: AbortSignal
}

/**
 * Sums the gradients within each node on the devices, then each rank's slice with the other nodes, and gathers the slices on the devices.
 * With buckets, both sums run during the backward pass. Unlike other backends, it leaves only the tail of the sum in the arena of a rank
 * that has a device group.
 */
export class TwoLevelBackend implements CollectiveBackend {
  /** Its receive buffers follow its own parts, and take {@link landingFloats}. */
  readonly usesChannels = false
  readonly #init: TwoLevelInit
  readonly #byBucket: Part[][]
  #sumParts: PartSum = () => {}
  /** The number of the current step's buckets whose exchange between the groups has been queued, and the end of the last one. */
  #started = 0
  #exchanging = Promise.resolve()
  #isWithdrawn = false

  constructor(init: TwoLevelInit) {
    const { node, parts, buckets } = init
    this.#init = init
    this.#byBucket = Array.from({ length: buckets?.length ?? 1 }, (_, bucket) => parts.filter(part => part.bucket === bucket))
    if (node !== undefined) node.onWithdrawn = () => this.#withdraw()
    if (buckets !== undefined) node?.divideBuckets(count => void this.#exchangeUpTo(count))
  }

  /** The size of arena `landing`. */
  get landingFloats(): number {
    const { parts, sumParts } = this.#init
    return sumParts === undefined ? parts.reduce((sum, part) => sum + landingOf(part), 0) : 0
  }

  /** The `onReady` of a step, if this rank's group sums during the backward pass. */
  get onReady(): ((from: number) => void) | undefined {
    const { node, isOneGroup, buckets, overlapsAlone } = this.#init
    if (node === undefined && buckets !== undefined && overlapsAlone) {
      return from => {
        if (from === buckets[0]![1]) this.#withdraw()
        else void this.#exchangeUpTo(buckets.findIndex(([start]) => start < from))
      }
    }
    return node?.hasBuckets ? from => node.sumFrom(isOneGroup ? 'allreduce' : 'reduceScatter', from) : undefined
  }

  create(init: CollectiveInit, listener: CollectiveListener): Collective {
    const { node, isOneGroup, sumParts, signal } = this.#init
    const channels = sumParts === undefined ? this.#overChannels(init) : undefined
    this.#sumParts = sumParts ?? channels!.sum
    const run = async (): Promise<boolean> => {
      if (node !== undefined && isOneGroup) return await node.sum('allreduce')
      if ((await node?.sum('reduceScatter')) === false || signal.aborted || this.#isWithdrawn) return false
      await this.#exchangeUpTo(this.#byBucket.length)
      this.#started = 0
      return (await node?.allGather()) ?? true
    }
    return {
      contribute(from) {
        if (from > 0) return
        void run().then(isSummed => {
          // The next generation uses the same strategy state.
          if (!isSummed || signal.aborted) return
          listener.summed(0)
          listener.released()
        })
      },
      transferred: id => channels?.collectives.some(collective => collective.transferred?.(id)) ?? false
    }
  }

  #withdraw(): void {
    if (this.#init.signal.aborted) return
    this.#isWithdrawn = true
    this.#init.repeatStep('a script has unfrozen parameters, or changed gradients that other trainers already had')
  }

  /** Sums this rank's parts of the first `count` buckets with the other groups, one bucket after the other. */
  #exchangeUpTo(count: number): Promise<void> {
    for (; this.#started < count; this.#started++) {
      const bucket = this.#started
      const parts = this.#byBucket[bucket]!
      const exchange = () => new Promise<void>(done => this.#init.signal.aborted || this.#sumParts(parts, done))
      this.#exchanging = this.#exchanging.then(exchange)
      // The all-gather follows the last bucket at once, and copies that one itself.
      if (bucket < this.#byBucket.length - 1) this.#exchanging = this.#exchanging.then(() => this.#init.node?.upload(bucket))
    }
    return this.#exchanging
  }

  #overChannels(init: CollectiveInit): { collectives: Collective[]; sum: PartSum } {
    let landing = init.landing
    let released = () => {}
    const collectives = this.#init.parts.map(part => {
      const { start, end, ranks, algorithm } = part
      const range = { ...init.range, offset: start, length: end - start }
      const owners = { trainers: ranks.map(rank => init.trainers[rank]!), rank: ranks.indexOf(init.rank) }
      const own = { ...init, ...owners, id: `${init.id}@${start}`, range, algorithm, landing }
      landing += landingOf(part)
      return channelBackend.create(own, { summed() {}, released: () => released() })
    })
    const sum: PartSum = (parts, done) => {
      let remaining = parts.length
      released = () => --remaining === 0 && done()
      if (remaining === 0) done()
      for (const part of parts) collectives[this.#init.parts.indexOf(part)]!.contribute(0)
    }
    return { collectives, sum }
  }
}

function landingOf({ start, end, ranks, algorithm }: Part): number {
  return receiveBufferSize(algorithm, ranks.length, end - start)
}
