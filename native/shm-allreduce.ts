import { randomBytes } from 'node:crypto'
import { FencedError, GradmeshError, InvalidParametersError, UnreachableError } from '../common/index.ts'
import { coreModule, nativeReport } from './addon.ts'
import { arenaOf, type SharedArena } from './arena.ts'

/** In a {@link SumSlice}'s order: the two terms before it are added. */
export const ADD = -1

/** Part of a sum that one rank makes for all. */
export interface SumSlice {
  /** Who adds it up. */
  owner: number
  /** Floats [start, end) of each rank's array. */
  start: number
  end: number
  /** In which order: a reverse Polish term of ranks and {@link ADD}. */
  order: number[]
}

/** Where a rank's part in sums can be attached to, by processes of this user on this host: plain data, valid while it is open. */
export interface SharedSum {
  pid: number
  descriptor: number
  /** 16 bytes that prove to others that they opened the right memory. */
  token: Uint8Array
  arena: SharedArena
}

/**
 * One rank's part in sums of arrays that lie in arenas of several processes of one host, in place. Each rank adds up its slices, reading
 * the others' arrays where they lie and writing to its own alone, and takes the other slices from their owners: nothing else is copied.
 * Small sums are made within the call where the others are there, large ones by a thread of the native layer.
 *
 * It keeps no process alive. All ranks make the same sums in the same order. Arrays may change again when a sum has ended, and in a peer that gives up at any time:
 * then it ends with FencedError on all that need it.
 */
export interface HostSum {
  share(): SharedSum
  /** Maps another rank's array, for reading only. @throws UnreachableError when it cannot be opened here or is not what was said */
  attach(rank: number, theirs: SharedSum): void
  /**
   * Begins a sum; the array holds this rank's floats and is not touched until `ended`.
   *
   * @param slices - no float in two of them; the same object again for the same sum
   * @param ended - called once, within this call or later: the array holds the sum, and nobody reads it any more. Not called after `close`
   * @throws InvalidParametersError when not all ranks are attached, a sum is under way, or the slices do not fit
   */
  run(slices: readonly SumSlice[], ended: (error?: Error) => void): void
  /** Ends everything: when this returns the array is written to no more, and what it holds from then on gets into no sum. */
  close(): void
}

/** What native/src/core/host-sum-binding.cc offers. */
export interface NativeHostSum {
  readonly fd: number
  attach(rank: number, pid: number, descriptor: number, token: Uint8Array, arena: number, arenaBytes: number, arenaId: string): void
  plan(slices: readonly SumSlice[]): number
  begin(plan: number): number
  close(): void
}

const WORKING = 0
const WHOLE = 1

/** Most ranks of one sum. */
export const MOST_SUM_RANKS = 256

/** Whether {@link createHostSum} works here. */
export const hostSumsAvailable: boolean = coreModule?.HostSum !== undefined && nativeReport().level !== 'typescript'

/**
 * @param array - from the beginning of an open arena of this thread
 * @param rank - of `world`, 2 to {@link MOST_SUM_RANKS}
 * @throws InvalidParametersError for wrong arguments, GradmeshError where there is no native layer or the system refuses
 */
export function createHostSum(array: Float32Array, rank: number, world: number): HostSum {
  const arena = arenaOf(array.buffer)
  if (arena === undefined || array.byteOffset !== 0) {
    throw new InvalidParametersError("a sum's array lies at the beginning of an open arena")
  }
  const natural = (x: number) => Number.isSafeInteger(x) && x >= 0
  if (!(natural(rank) && natural(world) && rank < world && world >= 2 && world <= MOST_SUM_RANKS)) {
    throw new InvalidParametersError(`a sum has 2 to ${MOST_SUM_RANKS} ranks, not rank ${rank} of ${world}`)
  }
  if (!hostSumsAvailable) throw new GradmeshError('there are no sums over shared memory here: they need Linux and the native layer')
  const token = randomBytes(16)
  const plans = new WeakMap<readonly SumSlice[], number>()
  let waiting: ((error?: Error) => void) | undefined
  const end = (outcome: number) => {
    const ended = waiting
    waiting = undefined
    ended?.(outcome === WHOLE ? undefined : new FencedError('a sum over shared memory: another rank gave it up'))
  }
  let native: NativeHostSum
  try {
    native = new coreModule!.HostSum!(arena.handle, nativeReport().level, array.length, rank, world, token, end)
  } catch (error) {
    throw new GradmeshError(`a sum over shared memory cannot be made: ${(error as Error).message}`)
  }
  return {
    share: () => ({ pid: process.pid, descriptor: native.fd, token, arena: arena.share() }),
    attach(other, theirs) {
      const { pid, descriptor, arena } = theirs
      try {
        native.attach(other, pid, descriptor, theirs.token, arena.descriptor, arena.bytes, arena.id)
      } catch (error) {
        throw new UnreachableError(`the memory of rank ${other} cannot be shared: ${(error as Error).message}`)
      }
    },
    run(slices, ended) {
      // also when it is over and has not been told of yet
      if (waiting !== undefined) throw new InvalidParametersError('a sum over shared memory: one is under way; wait for its end')
      let outcome: number
      try {
        const plan = plans.get(slices) ?? native.plan(slices)
        plans.set(slices, plan)
        outcome = native.begin(plan)
      } catch (error) {
        throw new InvalidParametersError(`a sum over shared memory: ${(error as Error).message}`)
      }
      waiting = ended
      if (outcome !== WORKING) end(outcome)
    },
    close() {
      waiting = undefined
      native.close()
    }
  }
}
