// The messages of /gradmesh/agreement/1.0.0, and the stored form of a register.
import { bool, bytes, type Decoded, field, message, optional, string, uint32 } from '../../common/protobuf/index.ts'

/** Ordered by round, then peer, then nonce. The nonce keeps a restarted peer from reusing a ballot. */
export const Ballot = message({
  round: field(1, uint32),
  peer: field(2, string),
  nonce: field(3, uint32)
})
export type Ballot = Decoded<typeof Ballot>

export const AgreementMessage = message({
  /** 1 prepare, 2 promise, 3 refuse, 4 accept, 5 accepted, 6 decided, 7 query, 8 undecided. */
  kind: field(1, uint32),
  key: field(2, string),
  ballot: optional(3, Ballot),
  /** promise: the ballot of the earlier vote; refuse: the higher ballot that was promised. */
  other: optional(4, Ballot),
  /** accept, decided; promise when a vote was cast before. */
  value: field(5, bytes),
  /** promise: the report of the voter's application. */
  report: field(6, bytes),
  /** prepare, accept: identifies the set of voters; by default a hash of their sorted ids. */
  group: field(7, string),
  /** refuse: 1 a higher ballot is promised, 2 voted in another group of voters, 3 the register store is full. */
  reason: field(8, uint32),
  /** decided: the caller forced a quorum smaller than a majority. */
  forced: field(9, bool)
})
export type AgreementMessage = Decoded<typeof AgreementMessage>

/** One register as an acceptor stores it. */
export const StoredRegister = message({
  /** The format version, which is 1. */
  form: field(1, uint32),
  group: field(2, string),
  promised: optional(3, Ballot),
  accepted: optional(4, Ballot),
  value: field(5, bytes),
  decided: field(6, bool),
  forced: field(7, bool)
})
export type StoredRegister = Decoded<typeof StoredRegister>
