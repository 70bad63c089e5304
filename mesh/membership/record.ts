/** The state of a member in a view. A suspect still counts as alive. Only the member itself can reverse `dead` or `left`. */
export type MemberState = 'alive' | 'suspect' | 'dead' | 'left'

/** The state of one member, as it is gossiped. */
export interface MemberRecord {
  peer: string
  /** Identifies a run of the member's process. It increases with each restart. */
  epoch: number
  /** Increases within an epoch whenever the member refutes a record or changes its addresses. */
  incarnation: number
  state: MemberState
  /** The member's multiaddrs. They are omitted when a suspicion or a death is gossiped. */
  addresses: string[]
  /** Information about the member's software, which the membership protocol does not interpret. */
  version: Uint8Array
  /** The node that suspects the member. It is empty unless the state is `suspect`. */
  by: string
  /** The member's signature of its leave notice. It is empty unless the state is `left`. */
  proof: Uint8Array
}

/** Compares by epoch and then by incarnation. The result is negative if `a` is older than `b`. */
export function compareIncarnations(a: { epoch: number; incarnation: number }, b: { epoch: number; incarnation: number }): number {
  return a.epoch - b.epoch || a.incarnation - b.incarnation
}

export const noBytes: Uint8Array = new Uint8Array(0)

/** The maximum number of multiaddrs per member. */
export const MAX_ADDRESSES = 8
/** The maximum size of a multiaddr in UTF-8. */
export const MAX_ADDRESS_BYTES = 256
/** The maximum size of a peer id in UTF-8. */
export const MAX_PEER_BYTES = 128
/** The maximum size of a member's `version` field. */
export const MAX_VERSION_BYTES = 256
/** The maximum size of the signature of a leave notice. */
export const MAX_PROOF_BYTES = 512
/** The highest epoch. It is enough for milliseconds since 1970 for 280,000 years. */
export const MAX_EPOCH = 2 ** 53 - 2 ** 32
/** The highest incarnation. After that, the member moves to the next epoch. */
export const MAX_INCARNATION = 2 ** 32 - 2
export const MAX_RECORDS_PER_MESSAGE = 64
/** The maximum size of a membership message, in bytes. */
export const MAX_MEMBERSHIP_MESSAGE = 256 * 1024
