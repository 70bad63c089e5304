import type { Socket } from 'node:net'
import { GradmeshError, InvalidParametersError } from '../common/index.ts'
import { coreClass, type Level, nativeReport } from './addon.ts'
import { arenaOf } from './arena.ts'
import { REKEY_MESSAGES } from './cipher.ts'

/** One operation on a slice: send it to `peer`, add the peer's slice to it, replace it with that, or collect that as a term. */
export interface TcpAction {
  kind: 'send' | 'reduce' | 'place' | 'collect'
  peer: number
  /** The algorithm's step, which is the same at both ends of a transfer. Steps never decrease, and they increase after a receive. */
  step: number
}

/** Floats [start, end) of the array, and this rank's schedule for them. */
export interface TcpSlice {
  start: number
  end: number
  actions: readonly TcpAction[]
  /**
   * The codec with which the values travel in 16 bits. Partial sums would then be rounded, so nobody may `reduce`. One rank instead begins
   * with a `collect` from each other rank, all in one step. It adds the terms in float32, and rounds their sum when it sends it.
   */
  codec?: 'bf16' | 'fp16'
  /** The floats in a message, at most 2¹⁷. Each message of `fp16` has its own scale. @default 2¹⁴ */
  pieceFloats?: number
  /** With `collect`: the additions, as a reverse Polish expression of `ADD` and the terms' indices. The rank's own term has the last. */
  order?: readonly number[]
}

/** A message has up to 512 KiB, which is eight times as much as those for which `REKEY_MESSAGES` is meant. */
export const REKEY_PIECES = REKEY_MESSAGES / 8

/** The form of a connection's messages, on which both ends must agree. */
export interface ConnectionFormat {
  /** Whether each message follows its length. */
  hasLengths?: boolean
  /** Whether zeros and empty bits are left out. It implies lengths. */
  packs?: boolean
}

/** Stands for the rings of a shared-memory or RDMA link. It can be attached once. */
export type RingsHandle = object

/** Why an allreduce failed. */
export interface TcpAllreduceFailure {
  peer: number
  problem: string
}

/** The kernel's view of one connection of a native allreduce. */
export interface ConnectionTraffic {
  peer: number
  /** The bytes that the peer has acknowledged, or that have arrived from it. */
  bytes: number
  /** Whether sent data has timed out and is still unacknowledged. A peer that merely does not read never causes this. */
  retransmitting: boolean
}

/**
 * One rank's end of an in-place allreduce, which runs on a native thread. It reaches each peer over TCP, or over the rings of a shared-memory
 * or RDMA link. Slices are pipelined in pieces. Over TCP, each is one AES-256-GCM message, and is added only once it has been authenticated.
 *
 * It does not keep the process alive. All ranks must run the same allreduces in the same order.
 */
export interface TcpAllreduce {
  /** The bytes sent by all allreduces that have ended. */
  readonly bytesSent: number
  /** The duration of the latest allreduce, and the part of it in which the thread waited for its connections. */
  readonly timing: { ms: number; waitedMs: number }
  /**
   * Whether the next allreduces code the exponents that they send over TCP connections with lengths, and trim each value of a packed
   * message. The ranks need not agree on it.
   */
  codesExponents: boolean
  /**
   * Takes over a connection on which nothing has been read or written since its handshake. Call it before the first allreduce. `socket` is
   * destroyed, but the connection stays open until `close`.
   *
   * @param key - 32 bytes that are used for nothing else. Benchmarks pass null to turn off encryption.
   * @throws GradmeshError if the socket is closed, this peer and role already have a connection, or a system call fails
   */
  attach(peer: number, role: 'send' | 'receive', socket: Socket, key: Uint8Array | null, format?: ConnectionFormat): void
  /**
   * Like `attach`, for both directions. The link's owner must watch it, because an allreduce over a failed link only waits.
   *
   * @throws Error if a ring has less than 1 MiB, or this peer already has a connection
   */
  attachRings(peer: number, rings: RingsHandle, format?: Pick<ConnectionFormat, 'packs'>): void
  /**
   * Starts an allreduce. The array holds this rank's contribution and must not be touched until `ended` is called.
   *
   * @param slices - must not overlap. Pass the same object for repeated runs, so that the plan is reused.
   * @param ended - called once, asynchronously, but not after `stop` or `close`. On success, the array holds the sum and all outbound data
   * has been handed to the kernel. After a failure, the array's content is undefined and no further allreduce can run.
   * @throws InvalidParametersError if an allreduce is in progress or has failed, a connection is missing, or the slices are invalid
   */
  run(slices: readonly TcpSlice[], ended: (broken?: TcpAllreduceFailure) => void): void
  /** Returns the traffic of each connection, in the order of `attach`. It may be called at any time before `close`. */
  traffic(): ConnectionTraffic[]
  /** Stops permanently. Afterwards the array is no longer touched. The other ranks are not notified and keep waiting. */
  stop(): void
  /** Stops and closes the connections. Data that the kernel already has is still sent. */
  close(): void
}

/** The interface of native/src/core/tcp-allreduce-binding.cc. */
interface Binding {
  attach(peer: number, sends: boolean, descriptor: number, key: Uint8Array | null, rekey: number, hasLengths: boolean, packs: boolean): void
  attachRings(peer: number, rings: RingsHandle, packs: boolean): void
  plan(slices: readonly TcpSlice[]): number
  begin(plan: number, codesExponents: boolean): void
  traffic(): ConnectionTraffic[]
  stop(): void
  close(): void
}

type OnEnd = (sent: number, problem: string, peer: number, ms: number, waitedMs: number) => void

/** The addon's class, which exists only on Linux and only if the addon has its cipher. */
const Binding = coreClass<new (arena: object, level: Level, floats: number, onEnd: OnEnd) => Binding>('TcpAllreduce')

/** Node.js has no public API for a socket's file descriptor. It is -1 once the socket has closed. */
export const descriptorOf = (socket: Socket): number => (socket as unknown as { _handle?: { fd?: number } })._handle?.fd ?? -1

/** Whether {@link createTcpAllreduce} works here. */
export const tcpAllreduceAvailable: boolean = Binding !== undefined && nativeReport().level !== 'typescript'

/**
 * Creates this rank's end of a native TCP allreduce.
 *
 * @param array - must start at the beginning of an open arena of this thread
 * @throws InvalidParametersError for any other array, GradmeshError if the addon is unavailable
 */
export function createTcpAllreduce(array: Float32Array): TcpAllreduce {
  const arena = arenaOf(array.buffer)
  if (arena === undefined || array.byteOffset !== 0) {
    throw new InvalidParametersError('the array of an allreduce must start at the beginning of an open arena')
  }
  if (!tcpAllreduceAvailable) throw new GradmeshError('the native TCP allreduce requires Linux and the native addon')
  const plans = new WeakMap<readonly TcpSlice[], number>()
  let waiting: ((broken?: TcpAllreduceFailure) => void) | undefined
  let bytesSent = 0
  const timing = { ms: 0, waitedMs: 0 }
  const native = new Binding!(arena.handle, nativeReport().level, array.length, (sent, problem, peer, ms, waitedMs) => {
    const ended = waiting
    waiting = undefined
    bytesSent += sent
    Object.assign(timing, { ms, waitedMs })
    ended?.(problem === '' ? undefined : { peer, problem })
  })
  return {
    get bytesSent() {
      return bytesSent
    },
    timing,
    codesExponents: false,
    attachRings: (peer, rings, { packs = false } = {}) => native.attachRings(peer, rings, packs),
    attach(peer, role, socket, key, { hasLengths = false, packs = false } = {}) {
      try {
        native.attach(peer, role === 'send', descriptorOf(socket), key, REKEY_PIECES, hasLengths, packs)
      } catch (error) {
        throw new GradmeshError(`cannot take over the data connection with rank ${peer}: ${(error as Error).message}`)
      } finally {
        socket.destroy()
      }
    },
    run(slices, ended) {
      // This includes an allreduce that has finished but whose callback has not run yet.
      if (waiting !== undefined) throw new InvalidParametersError('a native TCP allreduce is already in progress; wait for it to end')
      try {
        const plan = plans.get(slices) ?? native.plan(slices)
        plans.set(slices, plan)
        native.begin(plan, this.codesExponents)
      } catch (error) {
        throw new InvalidParametersError(`native TCP allreduce: ${(error as Error).message}`)
      }
      waiting = ended
    },
    traffic: () => native.traffic(),
    stop() {
      waiting = undefined
      native.stop()
    },
    close() {
      waiting = undefined
      native.close()
    }
  }
}
