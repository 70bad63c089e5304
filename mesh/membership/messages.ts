// The messages of /gradmesh/membership/1.0.0.
import { bool, bytes, type Decoded, field, fixed32, message, repeated, string, uint32, uint64 } from '../../common/protobuf/index.ts'
import { MAX_ADDRESSES, MAX_RECORDS_PER_MESSAGE } from './record.ts'

/** The state of one member. Gossiped suspect and dead records omit the addresses. */
export const MemberRecord = message({
  peer: field(1, string),
  /** Identifies a run of the process and increases with every restart. */
  epoch: field(2, uint64),
  /** Increases within an epoch whenever the member refutes a suspicion or changes its record. */
  incarnation: field(3, uint32),
  /** 0 alive, 1 suspect, 2 dead, 3 left. */
  state: field(4, uint32),
  addresses: repeated(5, string, MAX_ADDRESSES),
  /** Information about the member's software, which the membership protocol does not interpret. */
  version: field(6, bytes),
  /** The node that suspects the member (state 1). */
  by: field(7, string),
  /** The member's signature of its leave notice (state 3). */
  proof: field(8, bytes)
})
export type MemberRecord = Decoded<typeof MemberRecord>

export const MembershipMessage = message({
  /** 1 ping, 2 ack, 3 ask (request an indirect probe), 4 nack (the target has not answered the relay), 5 news, 6 digest, 7 state. */
  kind: field(1, uint32),
  /** The id of the probe, chosen by the prober. */
  probe: field(2, uint32),
  /** The target of an indirect probe (ask, nack and a relayed ack). */
  target: field(3, string),
  /** The sender's epoch and incarnation. */
  epoch: field(4, uint64),
  incarnation: field(5, uint32),
  /** A hash of the live members in the sender's view (digest). */
  digest: field(6, fixed32),
  /** Asks the receiver of a state message to reply with its own view. */
  reply: field(7, bool),
  records: repeated(8, MemberRecord, MAX_RECORDS_PER_MESSAGE)
})
export type MembershipMessage = Decoded<typeof MembershipMessage>
