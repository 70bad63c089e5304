import { encode } from '@ipld/dag-cbor'
import { checkFormatVersion, MAX_RECORD_BYTES, MalformedError, ownCopy, TooLargeError } from '../../common/index.ts'
import { type Authority, CLOCK_TOLERANCE_MS, formatDuration } from '../admission/index.ts'
import { verifySignature } from '../identity/index.ts'
import type { Record as Wire } from './messages.ts'

/** One version of one replicated value. */
export interface MeshRecord {
  kind: string
  key: string
  /** Peer id of the node that wrote this version. */
  author: string
  /** The version number: the author's clock in milliseconds, or one more than the previous version if that is greater. */
  sequence: number
  /** The time after which the record counts as absent, in milliseconds since 1970. */
  expiry: number
  payload: Uint8Array
}

/** A record as it is sent and stored, with its author's signature and certificate. */
export interface SignedRecord extends MeshRecord {
  signature: Uint8Array
  certificate: Uint8Array
}

/** The version of the format in which records are sent and stored. */
export const RECORD_FORMAT = 1

const MAX_KIND = 64
const MAX_KEY = 256
/** The maximum lifetime of a record, in milliseconds. */
export const MAX_TTL_MS = 10 * 365 * 86_400_000
const CONTEXT = new TextEncoder().encode('gradmesh record 1\n')

/** Signs a record. @throws TooLargeError, MalformedError when its parts are over their limits */
export function signRecord(record: MeshRecord, authority: Authority): SignedRecord {
  const certificate = authority.chain()?.bytes
  if (certificate === undefined) throw new MalformedError('this node is still joining and cannot write records yet')
  const signed = { ...record, payload: ownCopy(record.payload), signature: authority.identity.sign(signedBytes(record)), certificate }
  checkForm(signed)
  return signed
}

/**
 * Verifies the format, size, times, certificate and signature of an untrusted record. The result shares no memory with `wire`.
 *
 * @throws MalformedError, TooLargeError, AdmissionError
 */
export function verifyRecord(wire: Wire, authority: Authority, now: number, known: CertificateCache): SignedRecord {
  checkFormatVersion(`record ${wire.kind.slice(0, MAX_KIND)}/${wire.key.slice(0, MAX_KEY)}`, wire.format, RECORD_FORMAT)
  checkForm(wire)
  if (wire.sequence > now + CLOCK_TOLERANCE_MS) {
    throw new MalformedError(
      `record ${wire.kind}/${wire.key} is from ${formatDuration(wire.sequence - now)} in the future; set the clocks of both machines`
    )
  }
  if (wire.expiry > now + MAX_TTL_MS + CLOCK_TOLERANCE_MS)
    throw new MalformedError(`record ${wire.kind}/${wire.key} lives longer than the maximum lifetime`)
  known.verify(wire.certificate, wire.author, authority, now)
  if (!verifySignature(wire.author, signedBytes(wire), wire.signature)) {
    throw new MalformedError(`record ${wire.kind}/${wire.key} of ${wire.author} has a wrong signature`)
  }
  const { kind, key, author, sequence, expiry } = wire
  const [payload, signature, certificate] = [wire.payload, wire.signature, wire.certificate].map(ownCopy)
  return { kind, key, author, sequence, expiry, payload, signature, certificate }
}

/** Returns the message in which a record is sent and stored. */
export function toWire(record: SignedRecord): Wire {
  return { ...record, format: RECORD_FORMAT }
}

/** Caches verified certificates, because all records of an author carry the same one. */
export class CertificateCache {
  readonly #verified = new Map<string, { bytes: Uint8Array; until: number }>()

  clear(): void {
    this.#verified.clear()
  }

  /** @throws AdmissionError if `bytes` is not a valid certificate of `author`, MalformedError if the author is not a node */
  verify(bytes: Uint8Array, author: string, authority: Authority, now: number): void {
    const known = this.#verified.get(author)
    const revoked = authority.revoked(author) !== undefined
    if (known !== undefined && !revoked && now < known.until && Buffer.compare(known.bytes, bytes) === 0) return
    const chain = authority.verify(bytes, author)
    if (chain.leaf.role !== 'node') throw new MalformedError(`${author} is a ${chain.leaf.role} and may not write records`)
    if (this.#verified.size >= 4096) this.#verified.clear()
    // Entries expire after a minute, so that the revocation of an issuer is noticed.
    this.#verified.set(author, { bytes: ownCopy(bytes), until: now + 60_000 })
  }
}

/** Estimates the encoded size of a record in bytes. */
export function sizeOf(record: SignedRecord | Wire): number {
  const { kind, key, author, payload, signature, certificate } = record
  return 3 * (kind.length + key.length) + author.length + payload.byteLength + signature.byteLength + certificate.byteLength + 40
}

function checkForm(record: SignedRecord | Wire): void {
  const { kind, key, author, sequence, expiry } = record
  const name = `${kind.slice(0, MAX_KIND)}/${key.slice(0, MAX_KEY)}`
  if (kind === '' || kind.length > MAX_KIND) throw new MalformedError(`a record's kind has 1 to ${MAX_KIND} characters, not ${kind.length}`)
  if (key === '' || key.length > MAX_KEY) throw new MalformedError(`a record's key has 1 to ${MAX_KEY} characters, not ${key.length}`)
  if (author.length > 64) throw new MalformedError(`record ${name} has a malformed author`)
  if (!Number.isSafeInteger(sequence) || !Number.isSafeInteger(expiry)) throw new MalformedError(`record ${name} has malformed numbers`)
  const size = sizeOf(record)
  if (size > MAX_RECORD_BYTES) throw new TooLargeError(`record ${name} has ${size} bytes; the limit is ${MAX_RECORD_BYTES}`)
}

function signedBytes(r: MeshRecord): Uint8Array {
  return Buffer.concat([CONTEXT, encode([r.kind, r.key, r.author, r.sequence, r.expiry, r.payload])])
}
