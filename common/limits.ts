/** The maximum size of a control message in bytes, excluding framing. */
export const MAX_CONTROL_MESSAGE = 4 * 1024 * 1024
/** The maximum bytes of a file, bundle or state per control message. Larger chunks would delay the connection's other streams. */
export const MAX_BULK_CHUNK = 256 * 1024
/** The maximum number of replicated records, of all kinds, that a node stores. */
export const MAX_RECORDS = 10_000
/** The maximum size of a replicated record. */
export const MAX_RECORD_BYTES = 64 * 1024
/** The maximum number of messages in one actor's mailbox. */
export const MAX_MAILBOX = 1024
/** The maximum number of trainers per job. */
export const MAX_TRAINERS = 4096
/** The maximum number of CPU trainer slots per node. */
export const MAX_SLOTS = 1024
/** The maximum number of parameters per model (8 GiB as float32). */
export const MAX_PARAMETERS = 2 ** 31
