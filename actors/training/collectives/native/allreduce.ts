import { type Clock, invariant, repeat, UnreachableError } from '../../../../common/index.ts'
import { STALL_TIMEOUT_MS, StalledError } from '../../../../mesh/bulk/index.ts'
import type { TcpAllreduce, TcpSlice } from '../../../../native/index.ts'
import type { AllreduceSpec } from '../../exchange/strategy.ts'
import { channelBackend } from '../channels.ts'
import { bucketCollective, type Collective, type CollectiveBackend, type CollectiveInit, type CollectiveListener } from '../collective.ts'
import { bfloatSchedules, nativeBuckets, partnersOf, rankOfPeer, stripeSlices } from '../native-tcp-core.ts'
import { type Algorithm, algorithmNamed, hierarchical, reductionShapeOf } from '../schedules.ts'
import { type SharedMemorySum, sharedMemorySums, sumOrder } from '../shared-memory-core.ts'
import { type NativeSum, type Piece, withPlans } from '../tensors/pieces.ts'
import type { PartSum } from '../two-level.ts'
import { type Part, tcpSlicesOf } from '../two-level-core.ts'
import { allToAll } from './all-to-all.ts'
import { describeSharedMemory, joinShmAllreduce, type ShmAllreduceInit, type ShmGroup } from './shared-memory.ts'
import { joinTcpAllreduce, type TcpAllreduceInit, type TcpGroup } from './tcp.ts'

/**
 * How long to wait before a broken connection is reported as a fault. A connection also ends when the peer starts the next generation or
 * dies, and this rank learns of either within this time.
 */
const FAULT_GRACE_MS = 3_000
const WATCH_INTERVAL_MS = 1000
/** A sum in bfloat16 needs connections between all its ranks, which take 1 MiB for each peer. */
const MAX_BFLOAT_RANKS = 32

/** Receives the reports of a {@link NativeBackend}. */
export interface NativeObserver {
  /** Called when the native layer starts to reduce a bucket. */
  exchangeStarted?(): void
  /** Called with the number of bytes that each TCP allreduce has sent. */
  sentNatively?(bytes: number): void
  /** Called when a connection to `trainer` breaks or stalls before the generation has ended. */
  fault(trainer: string, error: Error): void
}

export interface NativeBackendInit extends ShmAllreduceInit, TcpAllreduceInit {
  observer: NativeObserver
  /** Whether this rank expects to send bfloat16. Either all ranks or none must say. */
  hasBfloat?: boolean | undefined
}

/**
 * Carries out the allreduce of one generation's gradients in the fastest way that its ranks agree on: in shared memory if they are on one
 * host, and otherwise over native TCP connections or, failing that, over their channels. With the hierarchical algorithm, the ranks of
 * each node first sum in shared memory.
 */
export class NativeBackend implements CollectiveBackend {
  readonly #init: NativeBackendInit
  #shm: ShmGroup | undefined
  #tcp: TcpGroup | undefined
  #watch: TrafficWatch | undefined
  #cancelFault = () => {}
  #sumsBfloat = false

  constructor(init: NativeBackendInit) {
    this.#init = init
  }

  get allShareMemory(): boolean {
    return this.#shm?.ranks.length === this.#init.members.length
  }

  get usesChannels(): boolean {
    return !this.allShareMemory && this.#tcp === undefined
  }

  /** Whether data has moved over a native TCP connection within the last second or two. */
  get transferring(): boolean {
    return this.#watch?.transferring ?? false
  }

  /** Returns the bytes that have arrived or been acknowledged on each native TCP connection, with the node at its other end. */
  traffic(): { node: string; bytes: number }[] {
    const { members, signal } = this.#init
    const connections = signal.aborted ? [] : (this.#tcp?.sum?.traffic() ?? [])
    return connections.map(({ peer, bytes }) => ({ node: members[rankOfPeer(peer)]!.node, bytes }))
  }

  /**
   * Negotiates with the other ranks which implementations carry out `spec`, whose range must be the whole array. Call it once, first.
   *
   * @throws the error of a channel that breaks in the meantime, or the signal's reason
   */
  async negotiate(spec: Pick<AllreduceSpec, 'algorithm' | 'segment'>): Promise<void> {
    const { members, rank, array, logger, signal } = this.#init
    const world = members.length
    const { length } = array
    const algorithm = algorithmNamed(spec.algorithm, reductionShapeOf(members, length))
    try {
      this.#shm = await joinShmAllreduce(this.#init)
      // Only channels support a segment size.
      if (!this.allShareMemory && spec.segment === undefined) {
        const partners = partnersOf({ algorithm: this.#acrossNodes(algorithm) ?? algorithm, rank, world, length })
        this.#tcp = await this.#joinTcp(partners, [[...members.keys()]])
      }
      signal.throwIfAborted()
    } catch (error) {
      this.close()
      throw error
    }
    if (this.#shm !== undefined) logger.info(describeSharedMemory(this.#shm.ranks, world, spec.algorithm))
    this.#watchTcp()
  }

  /**
   * Negotiates connections for the parts that this rank sums in a two-level exchange. Call it instead of {@link negotiate}.
   *
   * @returns a function that sums some of them, or undefined if all ranks must use their channels
   */
  async negotiateParts(parts: readonly Part[]): Promise<PartSum | undefined> {
    const slices = tcpSlicesOf(parts, this.#init.rank)
    const partners = new Set(slices.flatMap(({ actions }) => actions.map(action => action.peer)))
    this.#tcp = await this.#joinTcp(
      [...partners],
      parts.map(part => part.ranks)
    )
    if (this.#init.signal.aborted) this.close()
    this.#init.signal.throwIfAborted()
    this.#watchTcp()
    if (this.#tcp === undefined) return undefined
    const { stripes } = this.#tcp
    const schedules = new Map<readonly Part[], TcpSlice[]>()
    return (some, done) => {
      const striped = schedules.get(some) ?? stripeSlices(tcpSlicesOf(some, this.#init.rank), stripes)
      schedules.set(some, striped)
      if (striped.length === 0) done()
      else this.#reduceOverTcp(striped, done)
    }
  }

  /** @param sums - the ranks of each sum that this rank takes part in */
  async #joinTcp(partners: number[], sums: number[][]): Promise<TcpGroup | undefined> {
    const { members, rank, hasBfloat } = this.#init
    const othersAmong = (ranks: Iterable<number>) => [...new Set(ranks)].filter(other => other !== rank)
    if (hasBfloat !== undefined) {
      const own = Uint8Array.of(Number(hasBfloat && sums.every(ranks => ranks.length <= MAX_BFLOAT_RANKS)))
      const theirs = await allToAll(this.#init, 'bfloat', othersAmong(members.keys()), () => own)
      this.#sumsBfloat = [own, ...theirs.values()].every(([vote]) => vote === 1)
    }
    return await joinTcpAllreduce(this.#init, this.#sumsBfloat ? othersAmong(sums.flat()) : partners)
  }

  #watchTcp(): void {
    const { members, clock, logger, observer } = this.#init
    if (this.#tcp !== undefined) logger.info('allreduce runs natively over encrypted data connections')
    if (this.#tcp?.sum === undefined) return
    if (this.#tcp.stripes > 1) logger.info(`allreduce uses ${this.#tcp.stripes} connections per peer, because a link has a long delay`)
    this.#watch = new TrafficWatch(this.#tcp.sum, clock, peer => {
      const { trainer } = members[rankOfPeer(peer)]!
      observer.fault(trainer, new StalledError(`${trainer} has acknowledged no gradients for ${STALL_TIMEOUT_MS / 1000} s`))
    })
  }

  create(init: CollectiveInit, listener: CollectiveListener): Collective {
    const { length } = init.range
    const ranks = this.#shm?.ranks ?? []
    const sumsOf = (algorithm: Algorithm) => sharedMemorySums(algorithm, ranks.length, length, init.buckets)
    if (this.allShareMemory) return this.#inSharedMemory(sumsOf(init.algorithm), listener)
    const algorithm = this.#acrossNodes(init.algorithm)
    if (algorithm === undefined) return this.#overNetwork(init, listener)
    // The node sums its ranks, its first rank exchanges that sum with the other nodes, and the result is broadcast within the node.
    const broadcast = this.#inSharedMemory([{ from: 0, end: length, slices: [{ owner: 0, start: 0, end: length, order: [0] }] }], listener)
    const across = this.#overNetwork({ ...init, algorithm }, { summed() {}, released: () => broadcast.contribute(0) })
    const inside = this.#inSharedMemory(sumsOf(hierarchical(ranks.map(() => ''))), {
      summed: from => across.contribute(from),
      released() {}
    })
    return { contribute: from => inside.contribute(from), transferred: id => across.transferred?.(id) ?? false }
  }

  /**
   * Returns a function that sums any pieces of the array, in the place of {@link create}. Its calls must not overlap.
   *
   * @param ranks - after {@link negotiateParts}: the owners of a part
   */
  sumOfPieces(algorithm: Algorithm, ranks = [...this.#init.members.keys()]): NativeSum | undefined {
    const { members, rank } = this.#init
    if (this.allShareMemory) {
      const slices = sumOrder(algorithm, members.length, 0)
      return withPlans(
        pieces => pieces.map(({ start, end, slice }) => ({ ...slices[slice]!, start, end })),
        (plan, done) => this.#shm!.sum.run(plan, error => error === undefined && done())
      )
    }
    if (this.#tcp === undefined) return undefined
    const { stripes } = this.#tcp
    const programOf = (slice: number) => algorithm.program(slice, ranks.indexOf(rank), ranks.length)
    const programs = ranks.map((_, slice) => programOf(slice).map(action => ({ ...action, peer: ranks[action.peer]! })))
    const inBfloat = this.#sumsBfloat ? bfloatSchedules(algorithm, ranks, rank) : []
    const sliceOf = ({ start, end, slice, isBfloat }: Piece) => ({
      start,
      end,
      ...(isBfloat ? inBfloat[slice]! : { actions: programs[slice]! })
    })
    const sum = withPlans(
      pieces => stripeSlices(pieces.map(sliceOf), stripes),
      (plan, done) => this.#reduceOverTcp(plan, done)
    )
    sum.sumsBfloat = this.#sumsBfloat
    return sum
  }

  /** Stops using the array. Connections stay open, because a rank that does not know that the generation has ended would report a fault. */
  stop(): void {
    this.#watch?.stop()
    this.#cancelFault()
    this.#shm?.sum.close()
    this.#tcp?.sum?.stop()
  }

  /** Stops and closes the connections. */
  close(): void {
    this.stop()
    this.#tcp?.sum?.close()
  }

  /** Returns the part of `algorithm` that crosses the network, if this node's ranks can do the rest in shared memory. */
  #acrossNodes({ inside }: Algorithm): Algorithm | undefined {
    return inside?.node(this.#init.rank).join() === this.#shm?.ranks.join() ? inside?.across : undefined
  }

  #inSharedMemory(sums: SharedMemorySum[], listener: CollectiveListener): Collective {
    const reduce = ({ slices }: SharedMemorySum, done: () => void) => {
      this.#init.observer.exchangeStarted?.()
      // It fails only when another rank has left the generation, which this rank learns of from its node.
      this.#shm!.sum.run(slices, error => error === undefined && done())
    }
    return bucketCollective(sums, reduce, listener)
  }

  #overNetwork(init: CollectiveInit, listener: CollectiveListener): Collective {
    if (this.#tcp === undefined) return channelBackend.create(init, listener)
    const buckets = nativeBuckets({ ...init, world: init.trainers.length, length: init.range.length }, init.buckets)
    for (const bucket of buckets) bucket.slices = stripeSlices(bucket.slices, this.#tcp.stripes)
    return bucketCollective(buckets, ({ slices }, done) => this.#reduceOverTcp(slices, done), listener)
  }

  #reduceOverTcp(slices: TcpSlice[], done: () => void): void {
    const { members, clock, observer } = this.#init
    const sum = this.#tcp?.sum
    invariant(sum !== undefined, 'a rank with partners has connections to them')
    const before = sum.bytesSent
    observer.exchangeStarted?.()
    sum.run(slices, broken => {
      observer.sentNatively?.(sum.bytesSent - before)
      if (broken === undefined) return done()
      const error = new UnreachableError(`a connection of the native TCP allreduce broke: ${broken.problem}`)
      this.#cancelFault = clock.setTimer(FAULT_GRACE_MS, () => observer.fault(members[rankOfPeer(broken.peer)]!.trainer, error))
    })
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
  readonly #onStall: (rank: number) => void
  readonly #connections: { bytes: number; stalledMs: number }[]
  readonly #cancel: () => void

  /** @param onStall - called once per stall with the rank that does not acknowledge */
  constructor(sum: Pick<TcpAllreduce, 'traffic'>, clock: Clock, onStall: (rank: number) => void) {
    this.#sum = sum
    this.#onStall = onStall
    this.#connections = sum.traffic().map(({ bytes }) => ({ bytes, stalledMs: 0 }))
    this.#cancel = repeat(clock, WATCH_INTERVAL_MS, () => this.#sample())
  }

  stop(): void {
    this.transferring = false
    this.#cancel()
  }

  #sample(): void {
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
