import { bytes, type Decoded, field, message, optional, repeated, string, uint32, uint64 } from '../../common/protobuf/index.ts'

/** The number of buckets in a digest. Two nodes compare one hash per bucket. */
export const BUCKETS = 256
/** The maximum number of records in one message. */
export const MAX_BATCH = 1024
const MAX_ENTRIES = 20_000

export const Record = message({
  kind: field(1, string),
  key: field(2, string),
  author: field(3, string),
  sequence: field(4, uint64),
  /** Milliseconds since 1970. */
  expiry: field(5, uint64),
  payload: field(6, bytes),
  signature: field(7, bytes),
  /** The author's certificate chain, for nodes that have never connected to it. */
  certificate: field(8, bytes),
  /** The version of this format. A record without it is version 1. */
  format: optional(9, uint32)
})
export type Record = Decoded<typeof Record>

export const Records = message({
  records: repeated(1, Record, MAX_BATCH)
})
export type Records = Decoded<typeof Records>

/** A summary of a node's records. A record's bucket is a hash of (kind, key) modulo the number of buckets. */
export const Digest = message({
  /** Hash of each bucket's entries; 0 for an empty one. */
  buckets: repeated(1, uint32, BUCKETS)
})
export type Digest = Decoded<typeof Digest>

export const Entry = message({
  kind: field(1, string),
  key: field(2, string),
  author: field(3, string),
  sequence: field(4, uint64)
})
export type Entry = Decoded<typeof Entry>

/** The reply to a digest: the indices of the buckets that differ, and one entry for each of the responder's records in them. */
export const Difference = message({
  buckets: repeated(1, uint32, BUCKETS),
  entries: repeated(2, Entry, MAX_ENTRIES)
})

/** Requests the newest record for each entry. */
export const Wanted = message({
  entries: repeated(1, Entry, MAX_ENTRIES)
})
export type Wanted = Decoded<typeof Wanted>
