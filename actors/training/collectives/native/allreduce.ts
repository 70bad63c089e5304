import { type Clock, UnreachableError } from '../../../../common/index.ts'
import { STALL_TIMEOUT_MS, StalledError } from '../../../../mesh/bulk/index.ts'
import type { TcpAllreduce } from '../../../../native/index.ts'
import type { Group } from '../../strategies/index.ts'
import type { ExchangePorts } from '../../trainer/loops/strategy-executor.ts'
import { joinShmAllreduce, type ShmAllreduceInit } from './shared-memory.ts'
import { joinTcpAllreduce, type TcpAllreduceInit } from './tcp.ts'

/**
 * How long to wait before a broken connection is reported as a fault. A connection also ends when the peer starts the next generation or
 * dies, and this rank learns of either within this time.
 */
const FAULT_GRACE_MS = 3_000
const WATCH_INTERVAL_MS = 1000

/** The native allreduce of one generation. It may use shared memory, TCP, both or neither. */
export interface NativeAllreduce extends Required<Pick<ExchangePorts, 'sum' | 'allreduce'>> {
  /** Tells the strategy which native implementations are available. */
  group: Pick<Group, 'shared' | 'lanes'>
  /** Whether data has moved over a native TCP connection within the last second or two. */
  readonly transferring: boolean
  /**
   * Stops using the array. Connections stay open, because a rank that does not know yet that the generation has ended would report a fault.
   */
  stop(): void
  /** Stops and closes the connections. */
  close(): void
}

export interface NativeAllreduceInit extends ShmAllreduceInit, TcpAllreduceInit {
  /** Returns the ranks that the strategy exchanges with, or undefined if it cannot use the native TCP allreduce. */
  partners(group: Pick<Group, 'shared'>): number[] | undefined
  /** Called with the number of bytes that each TCP allreduce has sent. */
  sent?(bytes: number): void
  /** Called when a connection to `trainer` breaks or stalls before the generation has ended. */
  fault(trainer: string, error: Error): void
}

/**
 * Negotiates with the other ranks which native allreduce implementations the generation uses.
 *
 * @throws the error of a channel that breaks in the meantime, or the signal's reason
 */
export async function joinNativeAllreduce(init: NativeAllreduceInit): Promise<NativeAllreduce> {
  const shm = await joinShmAllreduce(init)
  const shared = shm && { shared: shm.ranks }
  let tcp: Awaited<ReturnType<typeof joinTcpAllreduce>>
  let watch: TrafficWatch | undefined
  let cancel = () => {}
  const stop = () => {
    watch?.stop()
    cancel()
    shm?.sum.close()
    tcp?.sum?.stop()
  }
  const close = () => {
    stop()
    tcp?.sum?.close()
  }
  try {
    const partners = shm?.ranks.length === init.members.length ? undefined : init.partners({ ...shared })
    if (partners !== undefined) tcp = await joinTcpAllreduce(init, partners)
    init.signal.throwIfAborted()
  } catch (error) {
    close()
    throw error
  }
  if (tcp?.sum !== undefined) {
    watch = new TrafficWatch(tcp.sum, init.clock, rank => {
      const { trainer } = init.members[rank]!
      init.fault(trainer, new StalledError(`${trainer} has acknowledged no gradients for ${STALL_TIMEOUT_MS / 1000} s`))
    })
  }
  return {
    get transferring() {
      return watch?.transferring ?? false
    },
    group: { ...shared, ...(tcp && { lanes: true }) },
    sum: (_, slices, ended) => shm!.sum.run(slices, ended),
    allreduce(slices, ended) {
      const sum = tcp!.sum!
      const before = sum.bytesSent
      sum.run(slices, broken => {
        init.sent?.(sum.bytesSent - before)
        if (broken === undefined) return ended()
        const { trainer } = init.members[broken.peer]!
        const error = new UnreachableError(`a connection of the native TCP allreduce broke: ${broken.problem}`)
        cancel = init.clock.setTimer(FAULT_GRACE_MS, () => init.fault(trainer, error))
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
  readonly #sum: Pick<TcpAllreduce, 'traffic'>
  readonly #clock: Clock
  readonly #onStall: (rank: number) => void
  readonly #connections: { bytes: number; stalledMs: number }[]
  #cancel: () => void

  /** @param onStall - called once per stall with the rank that does not acknowledge */
  constructor(sum: Pick<TcpAllreduce, 'traffic'>, clock: Clock, onStall: (rank: number) => void) {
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
