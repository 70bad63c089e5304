import { type Clock, UnreachableError } from '../../../../common/index.ts'
import { STALL_TIMEOUT_MS, StalledError } from '../../../../mesh/bulk/index.ts'
import type { LaneSum } from '../../../../native/index.ts'
import type { Group } from '../../strategies/index.ts'
import type { ExchangePorts } from '../../trainer/loops/strategy-executor.ts'
import { joinSharedSums, type SharedSumsInit } from './shared-memory.ts'
import { joinLaneSums, type LaneSumsInit } from './tcp.ts'

/** A lane also ends when its other end begins the next generation, or dies: this one hears of either within so many ms. */
const GRACE = 3_000
const WATCH_INTERVAL_MS = 1000

/** What the native layer sums of a generation: in memory that ranks share, over lanes, both or nothing. */
export interface NativeAllreduce extends Required<Pick<ExchangePorts, 'sum' | 'allreduce'>> {
  /** What the strategy is told of it. */
  group: Pick<Group, 'shared' | 'lanes'>
  /** Whether data has moved over a native TCP connection within the last second or two. */
  readonly transferring: boolean
  /** When this returns, the array is touched no more. Lanes stay: a rank that is not told of the generation's end would take theirs for a fault. */
  stop(): void
  /** Stops, and closes the lanes. */
  close(): void
}

export interface NativeSumsInit extends SharedSumsInit, LaneSumsInit {
  /** As of the strategy. */
  partners(group: Pick<Group, 'shared'>): number[] | undefined
  /** So many bytes have left over lanes. */
  sent?(bytes: number): void
  /** A lane to this trainer broke, and the generation has not ended. */
  fault(trainer: string, error: Error): void
}

/**
 * Agrees with the other ranks on what the native layer sums.
 *
 * @throws what a channel throws when it breaks meanwhile, the signal's reason
 */
export async function joinNativeAllreduce(init: NativeSumsInit): Promise<NativeAllreduce> {
  const host = await joinSharedSums(init)
  const shared = host && { shared: host.ranks }
  let lanes: Awaited<ReturnType<typeof joinLaneSums>>
  let watch: TrafficWatch | undefined
  let cancel = () => {}
  const stop = () => {
    watch?.stop()
    cancel()
    host?.sum.close()
    lanes?.sum?.stop()
  }
  const close = () => {
    stop()
    lanes?.sum?.close()
  }
  try {
    const partners = host?.ranks.length === init.members.length ? undefined : init.partners({ ...shared })
    if (partners !== undefined) lanes = await joinLaneSums(init, partners)
    init.signal.throwIfAborted()
  } catch (error) {
    close()
    throw error
  }
  if (lanes?.sum !== undefined) {
    watch = new TrafficWatch(lanes.sum, init.clock, rank => {
      const { trainer } = init.members[rank]!
      init.fault(trainer, new StalledError(`${trainer} has acknowledged no gradients for ${STALL_TIMEOUT_MS / 1000} s`))
    })
  }
  return {
    get transferring() {
      return watch?.transferring ?? false
    },
    group: { ...shared, ...(lanes && { lanes: true }) },
    sum: (_, slices, ended) => host!.sum.run(slices, ended),
    allreduce(slices, ended) {
      const sum = lanes!.sum!
      const before = sum.bytesSent
      sum.run(slices, broken => {
        init.sent?.(sum.bytesSent - before)
        if (broken === undefined) return ended()
        const { trainer } = init.members[broken.peer]!
        const error = new UnreachableError(`a lane that gradients are summed over broke: ${broken.problem}`)
        cancel = init.clock.setTimer(GRACE, () => init.fault(trainer, error))
        ended(error)
      })
    },
    stop,
    close
  }
}

/**
 * The progress deadline of a native TCP allreduce. The sender enforces it, because a receiver cannot tell lost data from a peer that is
 * still computing. The peer's kernel acknowledges data even while the trainer is busy, and closes its window when its buffer is full, so
 * only a broken path leaves retransmissions unanswered. Any acknowledged byte restarts the deadline.
 */
export class TrafficWatch {
  /** Whether any connection moved data between the last two samples. */
  transferring = false
  readonly #sum: Pick<LaneSum, 'traffic'>
  readonly #clock: Clock
  readonly #onStall: (rank: number) => void
  readonly #connections: { bytes: number; stalledMs: number }[]
  #cancel: () => void

  /** @param onStall - called once per stall with the rank that does not acknowledge */
  constructor(sum: Pick<LaneSum, 'traffic'>, clock: Clock, onStall: (rank: number) => void) {
    this.#sum = sum
    this.#clock = clock
    this.#onStall = onStall
    this.#connections = sum.traffic().map(({ bytes }) => ({ bytes, stalledMs: 0 }))
    this.#cancel = clock.setTimer(WATCH_INTERVAL_MS, () => this.#sample())
  }

  stop(): void {
    this.transferring = false
    this.#cancel()
  }

  #sample(): void {
    this.#cancel = this.#clock.setTimer(WATCH_INTERVAL_MS, () => this.#sample())
    this.transferring = false
    for (const [i, { peer, bytes, retransmitting }] of this.#sum.traffic().entries()) {
      const connection = this.#connections[i]!
      const moved = bytes !== connection.bytes
      connection.bytes = bytes
      connection.stalledMs = retransmitting && !moved ? connection.stalledMs + WATCH_INTERVAL_MS : 0
      this.transferring ||= moved
      if (connection.stalledMs === STALL_TIMEOUT_MS) this.#onStall(peer)
    }
  }
}
