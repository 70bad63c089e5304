import { MalformedError, ownCopy, TooLargeError } from '../../common/index.ts'
import { MembershipMessage as Wire, type MemberRecord as WireRecord } from './messages.ts'
import {
  MAX_ADDRESS_BYTES,
  MAX_EPOCH,
  MAX_INCARNATION,
  MAX_MEMBERSHIP_MESSAGE,
  MAX_PEER_BYTES,
  MAX_PROOF_BYTES,
  MAX_VERSION_BYTES,
  type MemberRecord,
  type MemberState
} from './record.ts'
import type { MembershipMessage } from './state.ts'

const kinds = ['ping', 'ack', 'ask', 'nack', 'news', 'digest', 'state'] as const
const states: readonly MemberState[] = ['alive', 'suspect', 'dead', 'left']

/** @throws TooLargeError if the message exceeds MAX_MEMBERSHIP_MESSAGE, which the limits in the core prevent */
export function encodeMembership(message: MembershipMessage): Uint8Array {
  const bytes = Wire.encode({
    kind: kinds.indexOf(message.kind) + 1,
    epoch: message.epoch,
    incarnation: message.incarnation,
    records: message.records.map(record => ({ ...record, state: states.indexOf(record.state) })),
    ...('probe' in message ? { probe: message.probe } : {}),
    ...('target' in message ? { target: message.target } : {}),
    ...('digest' in message ? { digest: message.digest } : {}),
    ...('reply' in message ? { reply: message.reply } : {})
  })
  if (bytes.length > MAX_MEMBERSHIP_MESSAGE) {
    throw new TooLargeError(`membership message has ${bytes.length} bytes; the limit is ${MAX_MEMBERSHIP_MESSAGE}`)
  }
  return bytes
}

/** @throws MalformedError unless `bytes` is one complete message within the limits in record.ts */
export function decodeMembership(bytes: Uint8Array): MembershipMessage {
  if (bytes.length > MAX_MEMBERSHIP_MESSAGE) {
    throw new MalformedError(`membership message has ${bytes.length} bytes; the limit is ${MAX_MEMBERSHIP_MESSAGE}`)
  }
  let wire: Wire
  try {
    wire = Wire.decode(bytes)
  } catch (error) {
    throw new MalformedError(`cannot decode a membership message of ${bytes.length} bytes: ${String(error)}`, { cause: error })
  }
  const kind = kinds[wire.kind - 1]
  const { probe, digest, reply } = wire
  const head = { ...checkIncarnation(wire, 'sender'), records: wire.records.map(fromWire) }
  switch (kind) {
    case 'ping':
      return { ...head, kind, probe }
    case 'ack':
      return { ...head, kind, probe, target: wire.target === '' ? '' : checkPeerId(wire.target, 'target') }
    case 'ask':
    case 'nack':
      return { ...head, kind, probe, target: checkPeerId(wire.target, 'target') }
    case 'digest':
      return { ...head, kind, digest }
    case 'state':
      return { ...head, kind, reply }
    case 'news':
      return { ...head, kind }
    default:
      throw new MalformedError(`membership message has the unknown kind ${wire.kind}; expected 1 to ${kinds.length}`)
  }
}

function fromWire(wire: WireRecord): MemberRecord {
  const state = states[wire.state]
  if (state === undefined)
    throw new MalformedError(`membership record has the unknown state ${wire.state}; expected 0 to ${states.length - 1}`)
  return {
    peer: checkPeerId(wire.peer, 'peer'),
    ...checkIncarnation(wire, 'record'),
    state,
    addresses: addresses(wire.addresses),
    version: copyBytes(wire.version, MAX_VERSION_BYTES, 'version'),
    by: wire.by === '' ? '' : checkPeerId(wire.by, 'by'),
    proof: copyBytes(wire.proof, MAX_PROOF_BYTES, 'proof')
  }
}

function checkIncarnation(wire: { epoch: number; incarnation: number }, what: string): { epoch: number; incarnation: number } {
  const { epoch, incarnation } = wire
  if (!(Number.isInteger(epoch) && epoch >= 0 && epoch <= MAX_EPOCH && incarnation <= MAX_INCARNATION)) {
    throw new MalformedError(`membership ${what} has an out-of-range epoch or incarnation: ${epoch}/${incarnation}`)
  }
  return { epoch, incarnation }
}

function checkPeerId(text: string, what: string): string {
  if (text === '' || Buffer.byteLength(text) > MAX_PEER_BYTES) {
    throw new MalformedError(`membership ${what} has ${text.length} characters; expected a peer id of 1 to ${MAX_PEER_BYTES} bytes`)
  }
  return text
}

function addresses(texts: string[]): string[] {
  for (const text of texts) {
    if (text === '' || Buffer.byteLength(text) > MAX_ADDRESS_BYTES) {
      throw new MalformedError(`membership address has ${text.length} characters; expected 1 to ${MAX_ADDRESS_BYTES} bytes`)
    }
  }
  return texts
}

/** Checks the size of `bytes` and copies them. */
function copyBytes(bytes: Uint8Array, max: number, what: string): Uint8Array {
  if (bytes.length > max) throw new MalformedError(`membership ${what} has ${bytes.length} bytes; the limit is ${max}`)
  return ownCopy(bytes)
}
