import type { RingsHandle } from '../../../native/index.ts'

/** The events of a ring link. */
export interface RingEvents {
  /** The peer has published data, or has consumed data while this side waits for space. Spurious calls are possible. */
  moved(): void
  /** Called once, when the link has failed in both directions. */
  failed(error: Error): void
}

/**
 * A pair of ring buffers between two processes, one for each direction. Data that this side writes to `out` and publishes appears at the
 * same offset of the peer's `in`. Positions count bytes modulo 2³². An implementation either maps the same memory twice (`shm`) or uses
 * one-sided writes over a fabric (`rdma`).
 */
export interface RingLink {
  /** Its length is a power of two, as is that of `in`. */
  readonly out: Uint8Array
  /** Read-only. The peer can change it at any time, so each value must be read only once. */
  readonly in: Uint8Array
  start(events: RingEvents): void
  /** Announces that everything before `head` has been written. */
  publish(head: number): void
  /** Announces that everything before `position` in `in` has been read. */
  consume(position: number): void
  /** Returns the position up to which the peer claims to have published. */
  peerHead(): number
  /** Returns the position up to which the peer claims to have read `out`. */
  peerConsumed(): number
  /** Sets whether this side waits for space, in which case `moved` is also called when the peer consumes data. */
  starve(yes: boolean): void
  /** Hands the unused rings to a native thread. Only `start`, the event `failed` and `close` then remain for the caller. */
  lend(): RingsHandle
  /** Releases all resources. No events follow. */
  close(): void
}

/** One attempt to establish a link to a peer. */
export interface LinkAttempt {
  /** What the peer needs to set up its end, in at most 4 KiB. */
  readonly details: Uint8Array
  /**
   * Sets up this end from the peer's details and checks that it works in both directions. Any error ends the attempt.
   *
   * @param signal - aborted when the attempt is over
   */
  complete(theirs: Uint8Array, signal: AbortSignal): Promise<RingLink>
  /** Releases the resources of a failed attempt. It is not called after `complete` has succeeded. */
  abandon(): void
}
