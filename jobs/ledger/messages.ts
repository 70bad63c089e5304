import { MAX_CONTROL_MESSAGE, MAX_TRAINERS } from '../../common/index.ts'
import { Reader, Writer } from '../bytes.ts'
import { type Ledger, MAX_NAME, partsOf } from './ledger.ts'

/** One range of one epoch. */
export interface RangeName {
  epoch: number
  range: number
}

/** The ranges that a trainer has reserved. Its newest claim has the highest `seq`. */
export interface Claim {
  seq: number
  /** The range that it is training, followed by the ranges that it was granted. */
  at: RangeName[]
  /** The number of its pending request for ranges, if it has one. */
  asking?: number
}

/** A range that its owner granted to trainer `to`, in reply to that trainer's request `number`. */
export interface Grant extends RangeName {
  to: string
  number: number
}

/** A claim relayed on behalf of another trainer. */
export interface NamedClaim {
  name: string
  claim: Claim
}

/**
 * The digest of one epoch's commits, with per-part digests if the epoch may still grow. If `below` is set, it covers all epochs before
 * `epoch` instead.
 */
export interface Digest {
  epoch: number
  below: boolean
  ranges: number
  hash: [number, number]
  parts?: Uint32Array
}

/**
 * The messages of the ledger protocol. Every message includes the sender's claim.
 *
 * - `update` contains sections of the sender's ledger ({@link readSection}), or none if only the claim has changed.
 * - `hello` announces a joining trainer, which takes over the ranges that it owns. The receiver starts none of them from then on.
 * - `welcome` is the reply to `hello`. It contains the claims and grants of other trainers and the most recent commits, so that the
 *   joining trainer never sees a trainer's next range without the commit of its previous one.
 * - `digest` summarizes the sender's ledger. The receiver replies with the missing sections, and with its own digest unless `reply` is set.
 * - `ask` requests some of the receiver's ranges of an epoch. The reply is `grant` or `deny`.
 */
export type LedgerMessage =
  | { type: 'update'; claim: Claim; sections: Uint8Array }
  | { type: 'hello'; claim: Claim }
  | { type: 'welcome'; claim: Claim; others: NamedClaim[]; grants: Grant[]; sections: Uint8Array }
  | { type: 'digest'; claim: Claim; reply: boolean; digests: Digest[] }
  | { type: 'ask' | 'deny'; claim: Claim; number: number; epoch: number }
  | { type: 'grant'; claim: Claim; number: number; epoch: number; ranges: number[] }

/** The number of trainers that an update is sent to directly. The others receive it through anti-entropy. */
export const FAN_OUT = 16
/** The size limit for a ledger message: MAX_MESSAGE_BYTES of mesh/bulk, less space for the envelope. */
export const MAX_BODY_BYTES = 65_000
/** The maximum number of ranges in one grant. */
export const MAX_GRANT = 64
/** The maximum number of trainers in a view. */
export const MAX_VIEW = MAX_TRAINERS

const kinds = ['update', 'hello', 'welcome', 'digest', 'ask', 'deny', 'grant'] as const
/** The maximum number of epochs with individual digests in one message. */
export const MAX_DIGESTS = 64
const MAX_SEQ = Number.MAX_SAFE_INTEGER

export function encodeMessage(message: LedgerMessage): Uint8Array {
  const writer = new Writer()
  const { claim } = message
  writer.byte(kinds.indexOf(message.type))
  writeClaim(writer, claim)
  switch (message.type) {
    case 'update':
      writer.bytes(message.sections)
      break
    case 'digest':
      writer.byte(message.reply ? 1 : 0).uint(message.digests.length)
      for (const { epoch, below, ranges, hash, parts } of message.digests) {
        writer
          .uint(epoch)
          .byte(below ? 1 : parts === undefined ? 0 : 2)
          .uint(ranges)
          .uint(hash[0])
          .uint(hash[1])
        for (const half of parts ?? []) writer.uint(half)
      }
      break
    case 'welcome':
      writer.uint(message.others.length)
      for (const other of message.others) writeClaim(writer.text(other.name), other.claim)
      writer.uint(message.grants.length)
      for (const { to, number, epoch, range } of message.grants) writer.text(to).uint(number).uint(epoch).uint(range)
      writer.bytes(message.sections)
      break
    case 'grant':
      writer.uint(message.number).uint(message.epoch).uint(message.ranges.length)
      for (const range of message.ranges) writer.uint(range)
      break
    case 'ask':
    case 'deny':
      writer.uint(message.number).uint(message.epoch)
  }
  return writer.finish()
}

/** @throws MalformedError if the bytes are not a valid message for `ledger` */
export function decodeMessage(body: Uint8Array, ledger: Ledger): LedgerMessage {
  const reader = new Reader(body, 'a ledger message')
  if (body.length > MAX_CONTROL_MESSAGE) throw reader.malformed(`${body.length} bytes`)
  const type = kinds[reader.byte()]
  if (type === undefined) throw reader.malformed('an unknown kind')
  const message = readRest(type, readClaim(reader, ledger), reader, ledger)
  if (!reader.done) throw reader.malformed('trailing bytes')
  return message
}

function writeClaim(writer: Writer, { seq, at, asking }: Claim): void {
  writer.uint(seq).uint(at.length)
  for (const { epoch, range } of at) writer.uint(epoch).uint(range)
  writer.uint(asking ?? 0)
}

function readClaim(reader: Reader, ledger: Ledger): Claim {
  const seq = reader.uint(MAX_SEQ)
  const at = Array.from({ length: reader.uint(1 + 2 * MAX_GRANT) }, () => readRange(reader, ledger))
  const asking = reader.uint(MAX_SEQ)
  return asking === 0 ? { seq, at } : { seq, at, asking }
}

function readRange(reader: Reader, ledger: Ledger): RangeName {
  return { epoch: reader.uint(ledger.spec.epochs - 1), range: reader.uint(ledger.ranges - 1) }
}

function readRest(type: LedgerMessage['type'], claim: Claim, reader: Reader, ledger: Ledger): LedgerMessage {
  const lastEpoch = ledger.spec.epochs - 1
  switch (type) {
    case 'update':
      return { type, claim, sections: reader.rest() }
    case 'digest': {
      const reply = reader.byte() !== 0
      const digests: Digest[] = []
      for (let left = reader.uint(MAX_DIGESTS + 1); left > 0; left--) {
        const epoch = reader.uint(lastEpoch + 1)
        const form = reader.byte()
        const digest: Digest = {
          epoch,
          below: form === 1,
          ranges: reader.uint(MAX_SEQ),
          hash: [reader.uint(0xffffffff), reader.uint(0xffffffff)]
        }
        if (form === 2) digest.parts = Uint32Array.from({ length: 2 * partsOf(ledger) }, () => reader.uint(0xffffffff))
        digests.push(digest)
      }
      return { type, claim, reply, digests }
    }
    case 'grant':
      return {
        type,
        claim,
        number: reader.uint(MAX_SEQ),
        epoch: reader.uint(lastEpoch),
        ranges: Array.from({ length: reader.uint(MAX_GRANT) }, () => reader.uint(ledger.ranges - 1))
      }
    case 'ask':
    case 'deny':
      return { type, claim, number: reader.uint(MAX_SEQ), epoch: reader.uint(lastEpoch) }
    case 'welcome': {
      const others: NamedClaim[] = []
      for (let left = reader.uint(MAX_VIEW); left > 0; left--)
        others.push({ name: reader.text(MAX_NAME * 3), claim: readClaim(reader, ledger) })
      const grants: Grant[] = []
      for (let left = reader.uint(MAX_VIEW); left > 0; left--)
        grants.push({ to: reader.text(MAX_NAME * 3), number: reader.uint(MAX_SEQ), ...readRange(reader, ledger) })
      return { type, claim, others, grants, sections: reader.rest() }
    }
    case 'hello':
      return { type, claim }
  }
}
