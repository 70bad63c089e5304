// Negotiates the collective of a generation. All ranks use their channels in place of native links in these cases:
//
// - Two partners have RDMA or shared memory between them, and cannot open a second link. The usual cause is the limit on locked memory.
// - A rank has no native addon or no port for data connections.
// - A connection is not established in time. Later generations do not retry while that channel lasts.
//
// One TCP connection is limited by its socket buffer, and by how far a step of the algorithm may run ahead of the next. If any link is
// long, all ranks therefore divide large slices among several connections. They keep to one, with a warning, if the others cannot be
// opened.
import { invariant, repeat, UnreachableError } from '../../../common/index.ts'
import { STALL_TIMEOUT_MS, StalledError } from '../../../mesh/bulk/index.ts'
import type { ShmSlice, TcpSlice } from '../../../native/index.ts'
import type { AllreduceSpec } from '../../exchange/strategy.ts'
import { channelBackend } from '../channels.ts'
import { bucketCollective, type Collective, type CollectiveBackend, type CollectiveInit, type CollectiveListener } from '../collective.ts'
import { collectingSchedules, LinkLimit, nativeBuckets, partnersOf, rankOfPeer, stripeSlices } from '../native-tcp-core.ts'
import { type Algorithm, algorithmNamed, hierarchical, recursiveDoubling, reductionShapeOf, ring } from '../schedules.ts'
import { type SharedMemorySum, sharedMemorySums, sumOrder } from '../shared-memory-core.ts'
import { maxPieceFloats } from '../tensors/packed-sum.ts'
import { type NativeSum, type NodeSums, type Piece, shortCodecOf, withPlans } from '../tensors/pieces.ts'
import type { PartSum } from '../two-level.ts'
import { type Part, tcpSlicesOf } from '../two-level-core.ts'
import { allToAll } from './all-to-all.ts'
import { closeRings } from './rings.ts'
import { describeSharedMemory, joinShmAllreduce, type ShmAllreduceInit, type ShmGroup } from './shared-memory.ts'
import { joinTcpAllreduce, type TcpAllreduceInit, type TcpGroup } from './tcp.ts'
import { TrafficWatch, WATCH_INTERVAL_MS } from './traffic-watch.ts'

/**
 * How long to wait before a broken connection is reported as a fault. A connection also ends when the peer starts the next generation or
 * dies, and this rank learns of either within this time.
 */
const FAULT_GRACE_MS = 3_000
/** A sum in 16 bits needs connections between all its ranks, each with buffers of its own. */
const MAX_16_BIT_RANKS = 32
const TRANSPORT_NAMES = { shm: 'shared memory', rdma: 'RDMA', tcp: 'encrypted data connections' }

/** Receives the reports of a {@link NativeBackend}. */
export interface NativeObserver {
  /** Called when the native layer starts to reduce a bucket. */
  exchangeStarted?(): void
  /** Called with the number of bytes that each allreduce over connections has sent. */
  sentNatively?(bytes: number): void
  /** Called each second while the channel to a partner has regained RDMA or all its rails, which only a new generation can use. */
  rdmaReturned?(): void
  /** Called when a connection to `trainer` breaks or stalls before the generation has ended. */
  fault(trainer: string, error: Error): void
}

export interface NativeBackendInit extends ShmAllreduceInit, TcpAllreduceInit {
  observer: NativeObserver
  /** Whether this rank expects to send 16 bits. Either all ranks or none must say. */
  has16Bits?: boolean | undefined
}

/**
 * Carries out the allreduce of one generation's gradients in the fastest way that its ranks agree on: in shared memory if they are on one
 * host, and otherwise over native connections or, failing that, over their channels. With the hierarchical algorithm, the ranks of
 * each node first sum in shared memory.
 */
export class NativeBackend implements CollectiveBackend {
  readonly #init: NativeBackendInit
  #shm: ShmGroup | undefined
  #tcp: TcpGroup | undefined
  #watch: TrafficWatch | undefined
  #cancelFault: (() => void) | undefined
  #cancelRdmaWatch: (() => void) | undefined
  #isStopped = false
  #sums16Bits = false
  readonly #linkLimit = new LinkLimit()
  /** The ranks of each node, if tensors are summed node by node. */
  #nodes: number[][] | undefined

  constructor(init: NativeBackendInit) {
    this.#init = init
  }

  get allShareMemory(): boolean {
    return this.#shm?.ranks.length === this.#init.members.length
  }

  get usesChannels(): boolean {
    return !this.allShareMemory && this.#tcp === undefined
  }

  /** Whether data has moved over a native connection within the last second or two. */
  get transferring(): boolean {
    return this.#watch?.transferring ?? false
  }

  /** Returns the bytes that have arrived or been acknowledged on each native connection, with the node at its other end. */
  traffic(): { node: string; bytes: number }[] {
    const { members, signal } = this.#init
    const connections = signal.aborted ? [] : (this.#tcp?.sum?.traffic() ?? [])
    return connections.map(({ peer, bytes }) => ({ node: members[rankOfPeer(peer)]!.node, bytes }))
  }

  /**
   * Negotiates with the other ranks which implementations carry out `spec`, whose range must be the whole array. Call it once, first.
   *
   * @param byTensor - whether the ranks will use {@link nodeSums} for a hierarchical sum
   * @throws the error of a channel that breaks in the meantime, or the signal's reason
   */
  async negotiate(spec: Pick<AllreduceSpec, 'algorithm' | 'segment'>, byTensor = false): Promise<void> {
    const { members, rank, array, logger, signal } = this.#init
    const world = members.length
    const { length } = array
    const algorithm = algorithmNamed(spec.algorithm, reductionShapeOf(members, length))
    const nodes = [...Map.groupBy(members.keys(), member => members[member]!.node).values()]
    if (byTensor && algorithm.inside !== undefined && nodes.length > 1) this.#nodes = nodes
    try {
      this.#shm = await joinShmAllreduce(this.#init, this.#nodes !== undefined)
      // Only channels support a segment size.
      if (spec.segment === undefined) {
        const across = this.#nodes === undefined ? this.#acrossNodes(algorithm) : algorithm.inside?.across
        const partners = partnersOf({ algorithm: across ?? algorithm, rank, world, length })
        const ranks = this.#leaders ?? [...members.keys()]
        this.#tcp = await this.#joinTcp(partners, ranks.includes(rank) ? [ranks] : [])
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
    const tcp = this.#tcp
    const schedules = new Map<readonly Part[], TcpSlice[]>()
    return (some, done) => {
      const striped = schedules.get(some) ?? stripeSlices(tcpSlicesOf(some, this.#init.rank), tcp)
      schedules.set(some, striped)
      if (striped.length === 0) done()
      else this.#reduceOverTcp(striped, done)
    }
  }

  /** @param sums - the ranks of each sum that this rank takes part in */
  async #joinTcp(partners: number[], sums: number[][]): Promise<TcpGroup | undefined> {
    const { members, rank, has16Bits, logger } = this.#init
    const othersAmong = (ranks: Iterable<number>) => [...new Set(ranks)].filter(other => other !== rank)
    if (has16Bits !== undefined) {
      const fits = sums.every(ranks => ranks.length <= MAX_16_BIT_RANKS)
      if (has16Bits && !fits)
        logger.warn(`16-bit gradients take the slower channels, because a sum has more than ${MAX_16_BIT_RANKS} ranks`)
      const own = Uint8Array.of(Number(has16Bits && fits))
      const theirs = await allToAll(this.#init, '16-bits', othersAmong(members.keys()), () => own)
      this.#sums16Bits = [own, ...theirs.values()].every(([vote]) => vote === 1)
    }
    if (this.#sums16Bits) return await joinTcpAllreduce(this.#init, othersAmong(sums.flat()))
    return this.allShareMemory ? undefined : await joinTcpAllreduce(this.#init, partners)
  }

  #watchTcp(): void {
    const { members, endpoint, clock, logger, observer } = this.#init
    if (this.#tcp?.sum === undefined) return
    const { sum, rings } = this.#tcp
    const transports = new Set(sum.traffic().map(({ peer }) => TRANSPORT_NAMES[rings.get(peer)?.kind ?? 'tcp']))
    logger.info(`allreduce runs natively over ${[...transports].sort().join(' and ')}`)
    // A link can lose this rank's last data after its own sum has ended, and only this side notices that.
    for (const [rank, { link }] of rings) link.start({ moved() {}, failed: error => this.#broke(rank, error.message) })
    if (this.#tcp.stripes > 1) logger.info(`allreduce uses ${this.#tcp.stripes} connections per peer, because a link has a long delay`)
    const overTcp = [...new Set(sum.traffic().map(({ peer }) => rankOfPeer(peer)))].filter(rank => !rings.has(rank))
    this.#cancelRdmaWatch = repeat(clock, WATCH_INTERVAL_MS, () => {
      const hasRdma = overTcp.some(rank => endpoint.channel(members[rank]!.trainer)?.kind === 'rdma')
      if (hasRdma || [...rings.values()].some(link => link.isOutdated())) observer.rdmaReturned?.()
    })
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
    const inMemory = this.allShareMemory ? this.#piecesInMemory(sumOrder(algorithm, ranks.length, 0)) : undefined
    if (this.#tcp === undefined) return inMemory
    const overConnections = this.#piecesOverConnections(this.#tcp, algorithm, ranks)
    // Only the connections round values to 16 bits.
    const sum: NativeSum = pieces => (inMemory === undefined || pieces.some(shortCodecOf) ? overConnections(pieces) : inMemory(pieces))
    sum.sums16Bits = this.#sums16Bits
    return sum
  }

  /** Takes the place of {@link sumOfPieces} if the algorithm is hierarchical and there are several nodes. */
  nodeSums(): NodeSums | undefined {
    const { rank } = this.#init
    const nodes = this.#nodes
    if (nodes === undefined) return undefined
    const node = nodes.find(ranks => ranks.includes(rank))!
    const inMemory = (slices: ShmSlice[]) => (this.#shm?.ranks.length === node.length ? this.#piecesInMemory(slices) : undefined)
    return {
      nodes,
      inside: inMemory(sumOrder(hierarchical(node.map(() => '')), node.length, 0)),
      across: node[0] === rank ? this.sumOfPieces(ring, this.#leaders) : undefined,
      broadcast: inMemory([{ owner: 0, start: 0, end: 0, order: [0] }])
    }
  }

  get #leaders(): number[] | undefined {
    return this.#nodes?.map(ranks => ranks[0]!)
  }

  /** @param slices - the owner and the order for each `slice` of a piece */
  #piecesInMemory(slices: ShmSlice[]): NativeSum {
    return withPlans(
      pieces => pieces.map(({ start, end, slice }) => ({ ...slices[slice]!, start, end })),
      (plan, done) => this.#shm!.sum.run(plan, error => error === undefined && done()),
      this.#init.logger
    )
  }

  #piecesOverConnections(tcp: TcpGroup, algorithm: Algorithm, ranks: number[]): NativeSum {
    const { rank } = this.#init
    // Two ranks that swap their terms send as many values, and get the same sum. Terms have more zeros and empty bits than sums.
    const schedule = this.#init.packs && ranks.length === 2 ? recursiveDoubling : algorithm
    const programOf = (slice: number) => schedule.program(slice, ranks.indexOf(rank), ranks.length)
    const programs = ranks.map((_, slice) => programOf(slice).map(action => ({ ...action, peer: ranks[action.peer]! })))
    const collecting = this.#sums16Bits ? collectingSchedules(algorithm, ranks, rank) : []
    const sliceOf = (piece: Piece): TcpSlice => {
      const { start, end, slice } = piece
      const codec = shortCodecOf(piece)
      if (codec === undefined) return { start, end, actions: programs[slice]! }
      return { start, end, codec, ...collecting[slice]!, ...(codec === 'fp16' && { pieceFloats: maxPieceFloats(ranks.length) }) }
    }
    const run = (plan: TcpSlice[], done: () => void) =>
      this.#reduceOverTcp(plan, bytesSent => {
        this.#linkLimit.add(bytesSent, tcp.sum!.timing)
        tcp.sum!.codesExponents = this.#linkLimit.isReached
        done()
      })
    return withPlans(pieces => stripeSlices(pieces.map(sliceOf), tcp), run, this.#init.logger)
  }

  /** Stops using the array. Connections stay open, because a rank that does not know that the generation has ended would report a fault. */
  stop(): void {
    this.#watch?.stop()
    this.#cancelRdmaWatch?.()
    this.#isStopped = true
    this.#cancelFault?.()
    this.#shm?.sum.close()
    this.#tcp?.sum?.stop()
  }

  /** Stops and closes the connections. */
  close(): void {
    this.stop()
    this.#tcp?.sum?.close()
    closeRings(this.#tcp?.rings)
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
    for (const bucket of buckets) bucket.slices = stripeSlices(bucket.slices, this.#tcp)
    return bucketCollective(buckets, ({ slices }, done) => this.#reduceOverTcp(slices, done), listener)
  }

  #reduceOverTcp(slices: TcpSlice[], done: (bytesSent: number) => void): void {
    const { observer } = this.#init
    const sum = this.#tcp?.sum
    invariant(sum !== undefined, 'a rank with partners has connections to them')
    const before = sum.bytesSent
    observer.exchangeStarted?.()
    sum.run(slices, broken => {
      observer.sentNatively?.(sum.bytesSent - before)
      if (broken === undefined) return done(sum.bytesSent - before)
      this.#broke(rankOfPeer(broken.peer), broken.problem)
    })
  }

  #broke(rank: number, problem: string): void {
    const { members, clock, observer } = this.#init
    if (this.#isStopped) return
    this.#cancelFault ??= clock.setTimer(FAULT_GRACE_MS, () => {
      const error = new UnreachableError(`a connection of the native allreduce broke: ${problem}`)
      this.#tcp?.rings.get(rank)?.giveUp(error)
      observer.fault(members[rank]!.trainer, error)
    })
  }
}
