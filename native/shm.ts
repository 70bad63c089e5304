import { GradmeshError } from '../common/index.ts'
import { loadPart } from './addon.ts'
import type { RingsHandle } from './tcp-allreduce.ts'

/** One side of a pair of rings in shared memory (see src/shm/shm.cc). Positions count bytes modulo 2³². */
export interface ShmLink {
  /** File descriptor of this side's memory, which another process of this user opens through /proc. */
  readonly fd: number
  /** The ring that this side writes. */
  readonly out: ArrayBuffer
  /**
   * Maps the peer's ring read-only.
   *
   * @param onEvent - called when the peer has published data, or has consumed data while this side waits for space
   * @throws Error if the memory does not exist, is not sealed against resizing, or does not contain `token`
   */
  attach(pid: number, fd: number, bytes: number, token: Uint8Array, onEvent: () => void): ArrayBuffer
  publish(head: number): void
  consume(position: number): void
  peerHead(): number
  peerConsumed(): number
  starve(yes: boolean): void
  /** Returns the attached rings for an allreduce. `onEvent` is no longer called. */
  lend(): RingsHandle
  close(): void
}

interface ShmPart {
  ShmLink: new (ringBytes: number, token: Uint8Array) => ShmLink
}

const part = loadPart<ShmPart>('shm')

/** Why shared-memory links are unavailable, as a message for the user, or undefined if they are available. */
export const shmProblem: string | undefined = part.problem

/**
 * @param ringBytes - a power of two
 * @param token - 16 bytes with which the peer verifies that it opened the right memory
 * @throws GradmeshError if the addon is unavailable
 */
export function createShmLink(ringBytes: number, token: Uint8Array): ShmLink {
  if (part.module === undefined) throw new GradmeshError(`shared-memory links are not available: ${part.problem}`)
  return new part.module.ShmLink(ringBytes, token)
}
