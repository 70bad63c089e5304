/** The libp2p protocol id of bulk channels. */
export const BULK_PROTOCOL = '/gradmesh/bulk/1.5.0'

/** The size of the fixed header that starts every frame. */
export const HEADER_BYTES = 20

/**
 * The payload of one chunk on a libp2p stream or in a ring. With its header and yamux's 12 bytes, such a frame exactly fills four Noise
 * messages of 65,519 bytes, so no small remainder is encrypted separately.
 */
export const CHUNK_BYTES = 4 * 65_519 - 12 - HEADER_BYTES

/**
 * The payload of one chunk on a data connection, and the largest chunk accepted from a peer. At this size, an allreduce segment takes one
 * cipher call and one write.
 */
export const MAX_CHUNK_BYTES = 1024 * 1024

/** The largest message body. */
export const MAX_MESSAGE_BYTES = 64 * 1024

/** The longest transfer id, in UTF-8. */
export const MAX_ID_BYTES = 128

/** A channel's limit on each of these: open receive regions, outbound transfers, and regions that the peer has registered. */
export const MAX_REGIONS = 16_384

/** The number of messages that may wait to be sent on one channel. */
export const MAX_QUEUED_MESSAGES = 1024

/** The total size of the messages that may wait on one channel, either to be sent or for the first `onMessage` callback. */
export const MAX_QUEUED_MESSAGE_BYTES = 4 * 1024 * 1024

/**
 * The total size of the control frames that may wait to be sent. A correct peer causes at most a grant, a revocation, an acknowledgement
 * and a withdrawal for each of {@link MAX_REGIONS}. A peer that exceeds the limit is disconnected.
 */
export const MAX_QUEUED_CONTROL_BYTES = 16 * 1024 * 1024

/** The number of addresses that are tried for one peer. */
export const MAX_CANDIDATES = 32

/** The longest candidate address, in characters. */
export const MAX_CANDIDATE_LENGTH = 512

/** The number of inbound streams, from all peers, that may be pending: neither accepted nor refused. */
export const MAX_PENDING = 256

/** The number of pending inbound streams from one peer. */
export const MAX_PENDING_PER_PEER = 4

/** How long an inbound stream may stay pending while it waits for its handshake, for `allow()`, or for our own dial to the same peer. */
export const PENDING_TIMEOUT_MS = 15_000

/** How long a dial may take from the first packet to acceptance, unless the caller aborts it sooner. */
export const CONNECT_TIMEOUT_MS = 20_000

/** How often an idle channel sends a heartbeat. */
export const HEARTBEAT_INTERVAL_MS = 3_000

/**
 * A transfer has stalled when its connection has not delivered a single byte for this long. On a channel, heartbeats queue behind the data,
 * so silence means that the data is stuck. A peer that computes or waits still sends heartbeats.
 */
export const STALL_TIMEOUT_MS = 10_000

/** How long the peer has to establish an offered data connection. */
export const DATA_CONNECTION_TIMEOUT_MS = 15_000

/** The number of buffers, each for one encrypted chunk, that a process keeps for reuse by its data connections. */
export const SPARE_CHUNKS = 4

/** How long two peers have to negotiate and test each faster transport. */
export const UPGRADE_TIMEOUT_MS = 15_000

/** The largest body of a frame that proposes or describes a transport. */
export const MAX_DETAILS_BYTES = 4096

/** The size of a shared-memory or RDMA ring. A channel has one ring for each direction. */
export const RING_BYTES = 2 * 1024 * 1024

/** The most that is read from a ring or written to it in one turn of the event loop. That takes a few hundred microseconds. */
export const TURN_BYTES = 1024 * 1024

/** How long `close()` waits for queued messages to be sent and read by the peer. */
export const CLOSE_TIMEOUT_MS = 3_000

/** A transfer of this size wakes a dormant channel. The votes and offers that all ranks exchange are smaller. */
export const WAKING_BYTES = 16 * 1024
