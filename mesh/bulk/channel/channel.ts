import type { Socket } from 'node:net'
import type { ExtraLinkFactory } from './extra-links.ts'

/** The counters of one channel since it was opened. */
export interface BulkStatistics {
  /** Bytes handed to the transport, headers included, encryption excluded. */
  bytesSent: number
  /** Bytes received from the transport, headers included, encryption excluded. */
  bytesReceived: number
  /** Transfers that the peer acknowledged. */
  transfersSent: number
  /** Transfers that were received completely. */
  transfersReceived: number
  messagesReceived: number
  /** Bytes of transfers that have been received, including those of incomplete transfers. */
  payloadBytesReceived: number
  /** Payload bytes that were dropped because their region had been revoked. */
  bytesDropped: number
}

/**
 * An ordered, reliable channel between two trainers. Data is written into regions that the receiver has registered in advance.
 *
 * A transfer id is at most 128 bytes of UTF-8. It should include the generation, so that `cancel` can tell generations apart.
 */
export interface BulkChannel {
  /** Peer id of the trainer at the other end. */
  readonly peer: string
  /**
   * The transport on which this side currently sends. A channel starts on a stream, upgrades to a faster transport if both sides support
   * one, and falls back to the next if that fails. Transfers in flight are not affected.
   */
  readonly kind: 'stream' | 'shm' | 'rdma'
  /** Whether the channel waits with its upgrade until it gets a large transfer, an extra link or a call of {@link wake}. */
  readonly isDormant: boolean
  wake(): void
  /**
   * How the data is encrypted: by the libp2p stream, on which a channel starts; by its data connections (`lane`), once they are
   * established; or not at all, in shared memory and over RDMA.
   */
  readonly encryption: 'libp2p' | 'lane' | 'none'
  readonly statistics: Readonly<BulkStatistics>

  /**
   * Registers the buffer for transfer `id`. The peer sends the transfer only after this call.
   *
   * @param into - must be exactly as long as the peer's data, and may view a SharedArrayBuffer. Its content is undefined until the promise
   * settles. After that, whether it resolved or rejected, this transfer writes nothing more.
   * @throws FencedError if the transfer was cancelled here or abandoned by the peer, UnreachableError if the channel ended, MalformedError
   * if the peer's data has a different length, OverloadedError if too many regions are registered
   */
  receive(id: string, into: Uint8Array, options?: { signal?: AbortSignal }): Promise<void>

  /**
   * Sends transfer `id` once the peer has registered a region of exactly this length. Resolves when the peer has received all of it.
   *
   * @param from - must not change until the promise settles. After that, whether it resolved or rejected, it is no longer read.
   * @throws FencedError if the transfer was cancelled here or abandoned by the peer, UnreachableError if the channel ended, MalformedError
   * if the peer's region has a different length, OverloadedError if too many transfers are waiting
   */
  send(id: string, from: Uint8Array, options?: { signal?: AbortSignal }): Promise<void>

  /**
   * Sends an ordered message of at most 64 KiB. Transfers delay it by at most one chunk. The body is copied.
   *
   * @throws OverloadedError when the queue is full, UnreachableError when the channel ended, TooLargeError
   */
  message(body: Uint8Array): void

  /**
   * Calls `callback` for every message, in order. Messages that arrive before the first callback is added are queued for it. When that
   * queue is full, the peer gets backpressure.
   *
   * @returns a function that removes the callback
   */
  onMessage(callback: (body: Uint8Array) => void): () => void

  /**
   * Cancels all transfers, in both directions, whose id satisfies `match`. Their promises reject with FencedError, and chunks that arrive
   * later are dropped.
   */
  cancel(match: (id: string) => boolean): void

  /** Rejects the transfers in flight, sends the queued messages, and closes the channel. */
  close(): Promise<void>

  /** Calls `callback` once when the channel ends, with the error unless it closed gracefully. @returns a function that removes it */
  onClose(callback: (error?: Error) => void): () => void
}

/** A paused data connection that has completed its handshake, and the key for its data. The new owner must destroy the socket. */
export interface DataConnection {
  socket: Socket
  key: Uint8Array
  /** The connections that the path needs in parallel, judging by its round-trip time. Only the side that connects knows it. */
  stripes?: number
}

/**
 * Creates extra data connections to a channel's peer, for use by another protocol. They use the same port and key exchange as the channel's
 * own (see `transports/tcp/data-connection.ts`).
 */
export interface DataConnectionFactory {
  /**
   * Offers a data connection on which this side will send.
   *
   * @returns the offer, which contains the key and must be sent over the channel; undefined if no port is free
   */
  offer(taken: (connection: DataConnection) => void): Promise<Uint8Array | undefined>
  /** Connects to the peer's offer, in order to receive. @throws MalformedError if the offer is invalid, UnreachableError */
  connect(offer: Uint8Array, signal: AbortSignal): Promise<DataConnection>
  /** Reports that a data connection could not be established. The endpoint no longer returns a factory for this channel. */
  giveUp(): void
}

/** Opens and accepts channels. Each pair of trainers has one channel, whichever side dials. */
export interface BulkEndpoint {
  /**
   * Returns the existing channel to `peer`, or opens one.
   *
   * @param candidates - the peer's addresses, in the order to try them. They are multiaddrs, but callers should treat them as opaque.
   * @throws InvalidParametersError if `peer` is not allowed here or no candidate is usable, UnreachableError, AdmissionError if the peer
   * did not allow this trainer in time
   */
  connect(peer: string, candidates: string[], options?: { signal?: AbortSignal }): Promise<BulkChannel>
  /** Calls `callback` for every new channel, whichever side dialed. @returns a function that removes the callback */
  onChannel(callback: (channel: BulkChannel) => void): () => void
  /** The open channel to `peer`. */
  channel(peer: string): BulkChannel | undefined
  /** Returns whether the open channel to `peer` was made through a relay. */
  isRelayed(peer: string): boolean
  /**
   * Returns the factory for extra data connections to `peer`. Call it after something has arrived on the channel. The result is undefined
   * if the channel uses or may still get a faster transport, or if data connections cannot be established.
   */
  lanes(peer: string): DataConnectionFactory | undefined
  /** Returns the factory for extra shared-memory or RDMA links to `peer`, if there is a channel to it. */
  extraLinks(peer: string): ExtraLinkFactory | undefined
  /**
   * Checks that large packets get to a peer and back. It uses a new connection, so it does not disturb the channel, and it works whether
   * or not either side allows the other a channel.
   *
   * @throws UnreachableError if there is no answer before the signal is aborted
   */
  probe(peer: string, candidates: string[], options: { signal: AbortSignal }): Promise<void>
  /**
   * Sets which peer ids may have a channel, and closes the channels to all others. No peer is allowed before the first call.
   *
   * @param options.dormant - if both ends set it, a new channel between two hosts is dormant, and {@link renew} makes it so again
   */
  allow(predicate: (peer: string) => boolean, options?: { dormant?: boolean }): void
  /**
   * Call this when a generation ends. It stops reading the RDMA rings that peers have keys for, and destroys them with their endpoints and
   * registrations. RDMA channels create new rings and use their streams meanwhile. Transfers in flight are not affected.
   */
  renew(): void
  /** Returns the candidate addresses at which peers can reach this endpoint. */
  endpoints(): string[]
  /** Closes every channel and stops accepting new ones. */
  close(): Promise<void>
}
