import { bool, bytes, type Decoded, field, message, optional, string, uint64 } from '../../common/protobuf/index.ts'

/** The first message on every connection, sent by the dialer. */
export const Hello = message({
  /** Name of the mesh the dialer belongs to or wants to join. */
  mesh: field(1, string),
  /** The dialer's certificate chain; absent while it joins. */
  certificate: field(2, bytes),
  /** An invite's signed public part, and a signature by the invite's key over the dialer's peer id. */
  grant: field(3, bytes),
  proof: field(4, bytes),
  /** The dialer's wall clock, in milliseconds since 1970. */
  time: optional(5, uint64),
  /** The dialer's release. See releases.ts. */
  release: optional(6, string),
  /** A node's description of its run. See copies/witness.ts. */
  run: optional(7, bytes)
})
export type Hello = Decoded<typeof Hello>

/** One side's verdict on the other. A listener that accepts adds its own chain, and the dialer's new chain if it issued one. */
export const Verdict = message({
  accepted: field(1, bool),
  reason: field(2, string),
  certificate: field(3, bytes),
  issued: field(4, bytes),
  /** The refusal is temporary. */
  later: field(5, bool),
  /** The listener's wall clock. It is sent with an acceptance, and with a refusal only if the clocks differ. */
  time: optional(6, uint64),
  /** The sender's release. It is sent with the listener's acceptance, and with a refusal only if the other release is too old. */
  release: optional(7, string),
  /** The listener's description of its run. It is sent with its acceptance. */
  run: optional(8, bytes),
  /** In a refusal because another process has the receiver's identity: when that process started. */
  otherStarted: optional(9, uint64)
})
export type Verdict = Decoded<typeof Verdict>
