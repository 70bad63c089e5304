import { MalformedError, ownCopy, VersionError } from '../../common/index.ts'
import { type Ballot, MAX_ROUND } from './ballot.ts'
import { MAX_AGREEMENT_MESSAGE, MAX_KEY_BYTES, MAX_REPORT_BYTES, MAX_VALUE_BYTES } from './limits.ts'
import { StoredRegister, AgreementMessage as Wire, type Ballot as WireBallot } from './messages.ts'
import type { AgreementMessage, RefuseReason, Register } from './state.ts'

const kinds = ['prepare', 'promise', 'refuse', 'accept', 'accepted', 'decided', 'query', 'undecided'] as const
const reasons: readonly RefuseReason[] = ['ballot', 'voters', 'full']

/** The format version of a stored register. */
const FORMAT_VERSION = 1
const MAX_PEER_BYTES = 128
const MAX_GROUP_BYTES = 32

export function encodeAgreement(message: AgreementMessage): Uint8Array {
  const wire: Partial<Wire> = { kind: kinds.indexOf(message.kind) + 1, key: message.key }
  if ('ballot' in message) wire.ballot = message.ballot
  if ('group' in message) wire.group = message.group
  if ('value' in message) wire.value = message.value
  switch (message.kind) {
    case 'promise':
      wire.report = message.report
      if (message.vote !== undefined) {
        wire.other = message.vote.ballot
        wire.value = message.vote.value
      }
      break
    case 'refuse':
      wire.reason = reasons.indexOf(message.reason) + 1
      if (message.promised !== undefined) wire.other = message.promised
      break
    case 'decided':
      wire.forced = message.forced
      break
  }
  return Wire.encode(wire)
}

/** @throws MalformedError unless `bytes` is one complete message within the limits in limits.ts */
export function decodeAgreement(bytes: Uint8Array): AgreementMessage {
  if (bytes.length > MAX_AGREEMENT_MESSAGE) {
    throw new MalformedError(`consensus message has ${bytes.length} bytes; the limit is ${MAX_AGREEMENT_MESSAGE}`)
  }
  let wire: Wire
  try {
    wire = Wire.decode(bytes)
  } catch (error) {
    throw new MalformedError(`cannot decode a consensus message of ${bytes.length} bytes: ${String(error)}`, { cause: error })
  }
  const key = text(wire.key, 1, MAX_KEY_BYTES, 'key')
  const kind = kinds[wire.kind - 1]
  switch (kind) {
    case 'prepare':
      return { kind, key, ballot: ballot(wire.ballot), group: text(wire.group, 1, MAX_GROUP_BYTES, 'group') }
    case 'promise': {
      const report = copyBytes(wire.report, MAX_REPORT_BYTES, 'report')
      if (wire.other === undefined) return { kind, key, ballot: ballot(wire.ballot), report }
      return { kind, key, ballot: ballot(wire.ballot), report, vote: { ballot: ballot(wire.other), value: value(wire.value) } }
    }
    case 'refuse': {
      const reason = reasons[wire.reason - 1]
      if (reason === undefined)
        throw new MalformedError(`consensus refusal has the unknown reason ${wire.reason}; expected 1 to ${reasons.length}`)
      if (wire.other === undefined) return { kind, key, ballot: ballot(wire.ballot), reason }
      return { kind, key, ballot: ballot(wire.ballot), reason, promised: ballot(wire.other) }
    }
    case 'accept': {
      const group = text(wire.group, 1, MAX_GROUP_BYTES, 'group')
      return { kind, key, ballot: ballot(wire.ballot), group, value: value(wire.value) }
    }
    case 'accepted':
      return { kind, key, ballot: ballot(wire.ballot) }
    case 'decided':
      return { kind, key, value: value(wire.value), forced: wire.forced }
    case 'query':
    case 'undecided':
      return { kind, key }
    default:
      throw new MalformedError(`consensus message has the unknown kind ${wire.kind}; expected 1 to ${kinds.length}`)
  }
}

/** Encodes a register for storage. */
export function encodeRegister(register: Register): Uint8Array {
  const { group, promised, vote, decision } = register
  return StoredRegister.encode({
    form: FORMAT_VERSION,
    group,
    ...(promised === undefined ? {} : { promised }),
    ...(vote === undefined ? {} : { accepted: vote.ballot, value: vote.value }),
    ...(decision === undefined ? {} : { decided: true, value: decision.value, forced: decision.forced })
  })
}

/**
 * @param key - only used in error messages
 * @throws VersionError if the register has another format version, MalformedError if it is damaged
 */
export function decodeRegister(key: string, bytes: Uint8Array): Register {
  let stored: StoredRegister
  try {
    stored = StoredRegister.decode(bytes)
  } catch (error) {
    throw new MalformedError(`stored register '${key}' is damaged: ${String(error)}`, { cause: error })
  }
  if (stored.form !== FORMAT_VERSION) {
    throw new VersionError(
      `stored register '${key}' has format version ${stored.form}, but this release reads ${FORMAT_VERSION}; use the release that wrote it`
    )
  }
  const register: Register = { group: text(stored.group, 0, MAX_GROUP_BYTES, 'group') }
  if (stored.promised !== undefined) register.promised = ballot(stored.promised)
  if (stored.decided) register.decision = { value: value(stored.value), forced: stored.forced }
  else if (stored.accepted !== undefined) register.vote = { ballot: ballot(stored.accepted), value: value(stored.value) }
  return register
}

function ballot(wire: WireBallot | undefined): Ballot {
  if (wire === undefined) throw new MalformedError('consensus message has no ballot')
  if (wire.round < 1 || wire.round > MAX_ROUND) throw new MalformedError(`ballot has round ${wire.round}; expected 1 to ${MAX_ROUND}`)
  return { round: wire.round, peer: text(wire.peer, 1, MAX_PEER_BYTES, 'peer'), nonce: wire.nonce }
}

function value(bytes: Uint8Array): Uint8Array {
  return copyBytes(bytes, MAX_VALUE_BYTES, 'value')
}

function text(given: string, min: number, max: number, what: string): string {
  const size = Buffer.byteLength(given)
  if (size < min || size > max) throw new MalformedError(`consensus ${what} has ${size} bytes; expected ${min} to ${max}`)
  return given
}

/** Checks the size of `bytes` and copies them. */
function copyBytes(bytes: Uint8Array, max: number, what: string): Uint8Array {
  if (bytes.length > max) throw new MalformedError(`consensus ${what} has ${bytes.length} bytes; the limit is ${max}`)
  return ownCopy(bytes)
}
