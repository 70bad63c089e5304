/** The limit on the replies that a mailbox caches. A segment of up to this size may be part of one, so its memory is not reused. */
export const MAX_CACHED_BYTES = 8 * 1024 * 1024
