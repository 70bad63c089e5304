/** Information about the caller of a request. */
export interface RequestContext {
  /** The caller's peer id. It is this node's own id for a local request. */
  from: string
  /** Aborted when the caller cancels, its deadline passes, or its connection is lost. */
  signal: AbortSignal
  /** How long the caller waits, in milliseconds from receipt. It is undefined if the caller set no deadline. */
  deadline?: number
}

/** Handles the requests of one protocol. An error that it throws is rethrown at the caller. */
export type RequestHandler = (request: Uint8Array, context: RequestContext) => Promise<Uint8Array> | Uint8Array

/** Handles the requests of one protocol with a stream of replies. The next item is only requested when the reader has room. */
export type StreamHandler = (request: Uint8Array, context: RequestContext) => AsyncIterable<Uint8Array>

/** Handles the one-way messages of one protocol. Messages from one peer arrive in order. */
export type NotifyHandler = (from: string, message: Uint8Array) => void

export interface RequestOptions {
  signal?: AbortSignal
  /** Milliseconds until the request fails with DeadlineError; Infinity for none. @default 30000 */
  deadline?: number
}

export interface ReadOptions {
  signal?: AbortSignal
  /** How long the caller will read, in milliseconds. It is only passed to the handler; use `signal` to stop reading. @default Infinity */
  deadline?: number
}

/** Requests, streamed replies and one-way messages between the members of a mesh. */
export interface Control {
  /** Registers the handler for `protocol`, an id like `/gradmesh/jobs/1.0.0`. @returns a function that removes the handler */
  handle(protocol: string, handler: RequestHandler): () => void
  /** @see Control.handle */
  handleStream(protocol: string, handler: StreamHandler): () => void
  /** @see Control.handle */
  onNotify(protocol: string, handler: NotifyHandler): () => void
  /**
   * Sends a request of at most 4 MiB and waits for its reply.
   *
   * @throws UnreachableError if the peer cannot be reached; nothing was sent
   * @throws NotDeliveredError if the request was never sent; nothing was executed
   * @throws OverloadedError if a queue on either side is full; nothing was executed
   * @throws OutcomeUnknownError if the connection was lost before the reply
   * @throws DeadlineError, AbortedError, TooLargeError, and NotFoundError or VersionError if the peer does not serve the protocol
   * @throws the handler's error, if it is one of the error classes in common/
   */
  request(peer: string, protocol: string, message: Uint8Array, options?: RequestOptions): Promise<Uint8Array>
  /** Like {@link Control.request}, but for a stream handler. Ending the iteration also ends the handler's iteration. */
  stream(peer: string, protocol: string, message: Uint8Array, options?: ReadOptions): AsyncIterable<Uint8Array>
  /**
   * Sends a message without acknowledgement. Messages to the same peer and protocol stay in order.
   *
   * @returns false if the message was dropped immediately, because there is no connection or the queue is full
   */
  notify(peer: string, protocol: string, message: Uint8Array): boolean
  /** Resolves when all queued one-way messages have been passed to the transport. */
  flush(options: { signal: AbortSignal }): Promise<void>
  stop(): void
}
