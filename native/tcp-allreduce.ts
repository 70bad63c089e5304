import type { Socket } from 'node:net'
import { GradmeshError, InvalidParametersError } from '../common/index.ts'
import { coreModule, nativeReport } from './addon.ts'
import { arenaOf } from './arena.ts'
import { REKEY_MESSAGES } from './cipher.ts'

/** What a rank does with a slice: hands it to `peer`, adds that one's to it, or puts that one's in its place. */
export interface LaneAction {
  kind: 'send' | 'reduce' | 'place'
  peer: number
  /** Of the algorithm, and the same at both ends of a transfer. None is lower than the one before it, and what follows a receipt is higher. */
  step: number
}

/** Floats [start, end) of the array, and what this rank does with them, in order. */
export interface LaneSlice {
  start: number
  end: number
  actions: readonly LaneAction[]
}

/** Why a sum broke off. */
export interface LaneBreak {
  peer: number
  problem: string
}

/** The kernel's view of one connection of a native allreduce. */
export interface LaneTraffic {
  peer: number
  /** The bytes that the peer has acknowledged, or that have arrived from it. */
  bytes: number
  /** Whether sent data has timed out and is still unacknowledged. A peer that merely does not read never causes this. */
  retransmitting: boolean
}

/**
 * One rank's part in sums over TCP connections, in place, by a thread of the native layer. Slices move in pieces of 64 KiB, each a message under
 * AES-256-GCM, and a piece goes through its actions while later ones are still at the first. A piece is added only when it is whole and genuine.
 *
 * It keeps no process alive. All ranks make the same sums in the same order.
 */
export interface LaneSum {
  /** Bytes written for the sums that have ended. */
  readonly bytesSent: number
  /**
   * Takes over a connection on which nothing more has been read or written, before the first sum. `socket` is destroyed; the connection lasts until `close`.
   *
   * @param key - 32 bytes that serve nothing else; null, for benchmarks: the bytes travel as they are
   * @throws GradmeshError when the socket is closed, there is such a lane already, or the system refuses
   */
  attach(peer: number, role: 'send' | 'receive', socket: Socket, key: Uint8Array | null): void
  /**
   * Begins a sum; the array holds this rank's floats and is not touched until `ended`.
   *
   * @param slices - no float in two of them; the same object again for the same sum
   * @param ended - called once, later, and not after `stop` or `close`: the array holds the sum and the system has all that others are owed; or it broke off,
   * the array holds nothing of use, and there is no further sum
   * @throws InvalidParametersError when a sum is under way or one broke off, a lane is missing, or the slices do not fit
   */
  run(slices: readonly LaneSlice[], ended: (broken?: LaneBreak) => void): void
  /** Returns the traffic of each connection, in the order of `attach`. It may be called at any time before `close`. */
  traffic(): LaneTraffic[]
  /** Ends sums for good: when this returns the array is touched no more. Other ranks notice nothing, and wait. */
  stop(): void
  /** Stops, and closes the connections; what the system has been handed still leaves. */
  close(): void
}

/** What native/src/core/lane-sum-binding.cc offers. */
export interface NativeLaneSum {
  attach(peer: number, sends: boolean, descriptor: number, key: Uint8Array | null, rekey: number): void
  plan(slices: readonly LaneSlice[]): number
  begin(plan: number): void
  traffic(): LaneTraffic[]
  stop(): void
  close(): void
}

/** Whether {@link createLaneSum} works here. */
export const laneSumsAvailable: boolean = coreModule?.LaneSum !== undefined && nativeReport().level !== 'typescript'

/**
 * @param array - from the beginning of an open arena of this thread
 * @throws InvalidParametersError for another array, GradmeshError where there is no native layer
 */
export function createLaneSum(array: Float32Array): LaneSum {
  const arena = arenaOf(array.buffer)
  if (arena === undefined || array.byteOffset !== 0) {
    throw new InvalidParametersError("a sum's array lies at the beginning of an open arena")
  }
  if (!laneSumsAvailable) throw new GradmeshError('there are no native sums over lanes here: they need Linux and the native layer')
  const plans = new WeakMap<readonly LaneSlice[], number>()
  let waiting: ((broken?: LaneBreak) => void) | undefined
  let bytesSent = 0
  const native = new coreModule!.LaneSum!(arena.handle, nativeReport().level, array.length, (sent, problem, peer) => {
    const ended = waiting
    waiting = undefined
    bytesSent += sent
    ended?.(problem === '' ? undefined : { peer, problem })
  })
  return {
    get bytesSent() {
      return bytesSent
    },
    attach(peer, role, socket, key) {
      try {
        // Node has no public way to a socket's descriptor.
        const descriptor = (socket as unknown as { _handle?: { fd?: number } })._handle?.fd ?? -1
        native.attach(peer, role === 'send', descriptor, key, REKEY_MESSAGES)
      } catch (error) {
        throw new GradmeshError(`the lane with rank ${peer} cannot be taken over: ${(error as Error).message}`)
      } finally {
        socket.destroy()
      }
    },
    run(slices, ended) {
      // also when it is over and has not been told of yet
      if (waiting !== undefined) throw new InvalidParametersError('a sum over lanes: one is under way; wait for its end')
      try {
        const plan = plans.get(slices) ?? native.plan(slices)
        plans.set(slices, plan)
        native.begin(plan)
      } catch (error) {
        throw new InvalidParametersError(`a sum over lanes: ${(error as Error).message}`)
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
