import { MAX_CONTROL_MESSAGE } from '../../common/index.ts'

/** A frame is a message and its envelope. */
export const MAX_FRAME_BYTES = MAX_CONTROL_MESSAGE + 1024
/** The maximum number of unanswered requests per peer, in each direction. */
export const MAX_IN_FLIGHT = 1024
/** The maximum number of bytes queued for one peer, and also the maximum total size of its requests in progress. */
export const MAX_QUEUE_BYTES = 32 * 1024 * 1024
/** How many bytes of replies a peer may leave unread before its stream is aborted. At {@link MAX_QUEUE_BYTES}, new requests are refused. */
export const MAX_UNREAD_REPLY_BYTES = 256 * 1024 * 1024
/** The maximum number of bytes of one-way messages that are queued per peer and protocol. */
export const MAX_NOTIFY_QUEUE_BYTES = 4 * 1024 * 1024
/** How many bytes of a streamed reply are buffered on each side before backpressure applies. */
export const STREAM_BUFFER_BYTES = 256 * 1024
/** The maximum number of streamed replies per peer and protocol. It is per protocol so that subscriptions cannot block state transfers. */
export const MAX_STREAMS_PER_PROTOCOL = 64
/** How long a request waits for its reply by default. */
export const DEFAULT_DEADLINE_MS = 30_000
/** The maximum length of a protocol id, in characters. */
export const MAX_PROTOCOL_NAME = 128
