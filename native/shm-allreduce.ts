import { randomBytes } from 'node:crypto'
import { FencedError, GradmeshError, InvalidParametersError, UnreachableError } from '../common/index.ts'
import { coreClass, type Level, nativeReport } from './addon.ts'
import { arenaOf, type SharedArena } from './arena.ts'

/** The operator in a {@link ShmSlice}'s `order`: it adds the two preceding terms. */
export const ADD = -1

/** A slice of an allreduce that one rank reduces for all. */
export interface ShmSlice {
  /** The rank that reduces the slice. */
  owner: number
  /** Floats [start, end) of each rank's array. */
  start: number
  end: number
  /** The order of the additions, as a reverse Polish expression of ranks and {@link ADD}. */
  order: number[]
}

/** Plain data with which other processes of this user on this host attach to a rank's allreduce. It is valid while that is open. */
export interface ShmAllreduceDetails {
  pid: number
  descriptor: number
  /** 16 bytes with which a peer verifies that it opened the right memory. */
  token: Uint8Array
  arena: SharedArena
}

/**
 * One rank's end of an in-place allreduce over the arenas of several processes on one host. Each rank reduces its own slices, reading the
 * other ranks' arrays directly and writing only to its own, and then copies the other slices from their owners. Nothing else is copied. A
 * small allreduce finishes within the call if the other ranks are ready, and a large one runs on a native thread.
 *
 * It does not keep the process alive. All ranks must run the same allreduces in the same order. An array may be modified again once its
 * allreduce has ended. A rank may also abort at any time, and the allreduce then ends with FencedError on every rank that still needs it.
 */
export interface ShmAllreduce {
  share(): ShmAllreduceDetails
  /** Maps another rank's array read-only. @throws UnreachableError if it cannot be opened here or does not match `theirs` */
  attach(rank: number, theirs: ShmAllreduceDetails): void
  /**
   * Starts an allreduce. The array holds this rank's contribution and must not be touched until `ended` is called.
   *
   * @param slices - must not overlap. Pass the same object for repeated runs, so that the plan is reused.
   * @param ended - called once, during this call or later, but not after `close`. On success, the array holds the sum and no rank reads it.
   * @throws InvalidParametersError if not all ranks are attached, an allreduce is in progress, or the slices are invalid
   */
  run(slices: readonly ShmSlice[], ended: (error?: Error) => void): void
  /** Aborts and releases everything. Afterwards the array is no longer written, and its later content never enters another rank's sum. */
  close(): void
}

/** The interface of native/src/core/shm-allreduce-binding.cc. */
interface Binding {
  readonly fd: number
  attach(rank: number, pid: number, descriptor: number, token: Uint8Array, arena: number, arenaBytes: number, arenaId: string): void
  plan(slices: readonly ShmSlice[]): number
  begin(plan: number): number
  close(): void
}

/** The addon's class, which exists only on Linux. */
const Binding =
  coreClass<
    new (
      arena: object,
      level: Level,
      floats: number,
      rank: number,
      world: number,
      token: Uint8Array,
      onEnd: (outcome: number) => void
    ) => Binding
  >('ShmAllreduce')

const IN_PROGRESS = 0
const COMPLETE = 1

/** The largest world size of a native allreduce. */
export const MAX_ALLREDUCE_RANKS = 256

/** Whether {@link createShmAllreduce} works here. */
export const shmAllreduceAvailable: boolean = Binding !== undefined && nativeReport().level !== 'typescript'

/**
 * Creates this rank's end of a shared-memory allreduce.
 *
 * @param array - must start at the beginning of an open arena of this thread
 * @param world - the number of ranks, from 2 to {@link MAX_ALLREDUCE_RANKS}
 * @throws InvalidParametersError for invalid arguments, GradmeshError if the addon is unavailable or a system call fails
 */
export function createShmAllreduce(array: Float32Array, rank: number, world: number): ShmAllreduce {
  const arena = arenaOf(array.buffer)
  if (arena === undefined || array.byteOffset !== 0) {
    throw new InvalidParametersError('the array of an allreduce must start at the beginning of an open arena')
  }
  const natural = (x: number) => Number.isSafeInteger(x) && x >= 0
  if (!(natural(rank) && natural(world) && rank < world && world >= 2 && world <= MAX_ALLREDUCE_RANKS)) {
    throw new InvalidParametersError(`an allreduce must have 2 to ${MAX_ALLREDUCE_RANKS} ranks, but got rank ${rank} of ${world}`)
  }
  if (!shmAllreduceAvailable) throw new GradmeshError('the shared-memory allreduce requires Linux and the native addon')
  const token = randomBytes(16)
  const plans = new WeakMap<readonly ShmSlice[], number>()
  let waiting: ((error?: Error) => void) | undefined
  const end = (outcome: number) => {
    const ended = waiting
    waiting = undefined
    ended?.(outcome === COMPLETE ? undefined : new FencedError('shared-memory allreduce: another rank aborted it'))
  }
  let native: Binding
  try {
    native = new Binding!(arena.handle, nativeReport().level, array.length, rank, world, token, end)
  } catch (error) {
    throw new GradmeshError(`cannot create the shared-memory allreduce: ${(error as Error).message}`)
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
      // This includes an allreduce that has finished but whose callback has not run yet.
      if (waiting !== undefined) throw new InvalidParametersError('a shared-memory allreduce is already in progress; wait for it to end')
      let outcome: number
      try {
        const plan = plans.get(slices) ?? native.plan(slices)
        plans.set(slices, plan)
        outcome = native.begin(plan)
      } catch (error) {
        throw new InvalidParametersError(`shared-memory allreduce: ${(error as Error).message}`)
      }
      waiting = ended
      if (outcome !== IN_PROGRESS) end(outcome)
    },
    close() {
      waiting = undefined
      native.close()
    }
  }
}
