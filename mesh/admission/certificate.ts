// The founding key must stay at the start of every chain, so `mesh key rotate` has a node certify a new shared key. A record then retires
// the earlier keys, and lists the nodes that the mesh has seen. A chain that an earlier key has signed stays valid only if it leads to one
// of those nodes, whether it comes with a connection, a bundle or a record.
import { createHash } from 'node:crypto'
import { decode, encode } from '@ipld/dag-cbor'
import { base32 } from 'multiformats/bases/base32'
import { AdmissionError, checkFormatVersion } from '../../common/index.ts'
import { type Identity, peerFromKey, publicKeyOf, verifySignature } from '../identity/index.ts'

/** The role of a process. A node may use all protocols and admit others. A trainer belongs to one node. */
export type Role = 'node' | 'trainer'

/** One signed link of a chain. Times are in milliseconds since 1970. */
export interface Certificate {
  mesh: string
  peer: string
  role: Role
  issuer: string
  issued: number
  expiry: number
  /** Whether the holder may certify others. */
  delegate: boolean
}

/** A verified chain: the last link certifies its holder, the first was signed by the founding key. */
export interface CertificateChain {
  leaf: Certificate
  links: Certificate[]
  bytes: Uint8Array
}

/** What a chain is checked against. */
export interface Verification {
  mesh: string
  /** The current time in milliseconds since 1970. */
  now: number
  revoked?: Revoked
  retired?: Retired
}

/** Returns when `peer` was revoked, in milliseconds since 1970, or undefined if it was not. */
export type Revoked = (peer: string) => number | undefined

/** For a shared key that has been replaced, returns a test for the nodes that stay members. Returns undefined for any other peer id. */
export type Retired = (key: string) => ((peer: string) => boolean) | undefined

/** The maximum difference between the clocks of two members. */
export const CLOCK_TOLERANCE_MS = 600_000
/** The maximum number of links in a node's chain, which limits how often admission can be delegated. A trainer's chain has one more. */
export const MAX_CHAIN = 64
/** The maximum size of an encoded chain. */
export const MAX_CHAIN_BYTES = 16 * 1024

const CONTEXT = new TextEncoder().encode('gradmesh certificate 1\n')

/** Returns the name of the mesh with the given 32-byte founding public key. The name is 32 characters of base32. */
export function meshName(publicKey: Uint8Array): string {
  const hash = createHash('sha256').update('gradmesh mesh 1\n').update(publicKey).digest()
  return base32.baseEncode(hash.subarray(0, 20))
}

/**
 * Returns the issuer's chain with one more link, signed by `issuer`.
 *
 * @param parent - the issuer's own chain, or undefined if `issuer` is the founding key
 * @throws AdmissionError if the issuer may not certify others
 */
export function issueCertificate(
  issuer: Identity,
  parent: CertificateChain | undefined,
  certificate: Omit<Certificate, 'issuer'>
): CertificateChain {
  if (parent !== undefined) {
    if (!parent.leaf.delegate || parent.leaf.role !== 'node') throw new AdmissionError(`${issuer.peer} may not admit others`)
    if (parent.links.length >= MAX_CHAIN && certificate.role === 'node') {
      throw new AdmissionError(
        `the certificate chain of ${issuer.peer} has reached the limit of ${MAX_CHAIN} links; join through an older member, or form the mesh with a shared key (mesh key new)`
      )
    }
  }
  // A verifier would reject a link that outlives its issuer's.
  const expiry = parent === undefined ? certificate.expiry : Math.min(certificate.expiry, parent.leaf.expiry)
  const leaf = { ...certificate, issuer: issuer.peer, expiry }
  const payload = encodeLink(leaf)
  const previous = parent === undefined ? [] : (decode(parent.bytes) as Uint8Array[][])
  const bytes = encode([...previous, [payload, issuer.sign(signed(payload))]])
  return { leaf, links: [...(parent?.links ?? []), leaf], bytes }
}

/**
 * Decodes and verifies an untrusted chain.
 *
 * @throws AdmissionError that says what is wrong: the format, the mesh, a signature, an expiry or a revocation
 */
export function verifyChain(bytes: Uint8Array, check: Verification): CertificateChain {
  const parts = split(bytes)
  const links: Certificate[] = []
  for (const [payload, signature] of parts) {
    const link = decodeLink(payload)
    const parent = links.at(-1)
    if (link.mesh !== check.mesh) throw new AdmissionError(`the certificate is of mesh ${link.mesh}, this one is ${check.mesh}`)
    if (parent === undefined) {
      if (meshName(publicKeyOf(link.issuer)) !== check.mesh)
        throw new AdmissionError('the certificate chain does not start at the founding key of this mesh')
    } else if (parent.peer !== link.issuer || !parent.delegate || parent.role !== 'node') {
      throw new AdmissionError(`the certificate of ${link.peer} was issued by ${link.issuer}, which may not admit others`)
    }
    if (!verifySignature(link.issuer, signed(payload), signature))
      throw new AdmissionError(`the certificate of ${link.peer} has a wrong signature`)
    checkTimes(link, parent, check)
    links.push(link)
  }
  const leaf = links.at(-1)!
  if (check.revoked?.(leaf.peer) !== undefined) throw new AdmissionError(`${leaf.peer} was revoked`)
  if (check.retired !== undefined && hasRetiredKey(links, check.retired)) {
    throw new AdmissionError(retiredKeyMessage(leaf.peer))
  }
  return { leaf, links, bytes }
}

/** The refused node recognizes this message, so its wording is part of the protocol. */
export function retiredKeyMessage(peer: string): string {
  return `the shared key that has admitted ${peer} has been replaced; join with the new key or with an invite`
}

/**
 * Whether a chain depends on a key that has been replaced. Whoever has that key can write any time into a certificate, so times do not
 * count. The key's certificate is valid only if it leads to a node that was a member when the key was replaced.
 */
export function hasRetiredKey(links: readonly Certificate[], retired: Retired): boolean {
  if (retired(links.at(-1)!.peer) !== undefined) return true
  return links.some(({ issuer }, i) => {
    const stays = retired(issuer)
    return stays !== undefined && !links.slice(i).some(({ peer }) => stays(peer))
  })
}

/** Decodes a chain without verifying it. @throws AdmissionError if it is malformed */
export function decodeChain(bytes: Uint8Array): Certificate[] {
  return split(bytes).map(([payload]) => decodeLink(payload))
}

function checkTimes(link: Certificate, parent: Certificate | undefined, check: Verification): void {
  if (check.now > link.expiry + CLOCK_TOLERANCE_MS) {
    throw new AdmissionError(
      `the certificate of ${link.peer} expired ${formatDuration(check.now - link.expiry)} ago; join with a fresh invite`
    )
  }
  if (link.issued > check.now + CLOCK_TOLERANCE_MS) {
    throw new AdmissionError(
      `the certificate of ${link.peer} is from ${formatDuration(link.issued - check.now)} in the future; set the clocks of both machines`
    )
  }
  if (parent !== undefined && link.expiry > parent.expiry) throw new AdmissionError(`the certificate of ${link.peer} outlives its issuer's`)
  // Revoking an issuer invalidates the certificates that it issued afterwards. Members that it admitted earlier stay valid.
  const issuerRevoked = parent === undefined ? undefined : check.revoked?.(link.issuer)
  if (issuerRevoked !== undefined && link.issued >= issuerRevoked) {
    throw new AdmissionError(`the certificate of ${link.peer} was issued by ${link.issuer} after that was revoked`)
  }
}

function signed(payload: Uint8Array): Uint8Array {
  return Buffer.concat([CONTEXT, payload])
}

function encodeLink(c: Certificate): Uint8Array {
  return encode([1, c.mesh, publicKeyOf(c.peer), c.role, publicKeyOf(c.issuer), c.issued, c.expiry, c.delegate])
}

function decodeLink(payload: Uint8Array): Certificate {
  const [mesh, peer, role, issuer, issued, expiry, delegate] = decodeVersioned('the certificate', payload, 8)
  const valid =
    typeof mesh === 'string' &&
    peer instanceof Uint8Array &&
    peer.byteLength === 32 &&
    (role === 'node' || role === 'trainer') &&
    issuer instanceof Uint8Array &&
    issuer.byteLength === 32 &&
    Number.isSafeInteger(issued) &&
    Number.isSafeInteger(expiry) &&
    typeof delegate === 'boolean'
  if (!valid) throw new AdmissionError('the certificate is malformed')
  return { mesh, peer: peerFromKey(peer), role, issuer: peerFromKey(issuer), issued: issued as number, expiry: expiry as number, delegate }
}

function split(bytes: Uint8Array): [Uint8Array, Uint8Array][] {
  if (bytes.byteLength === 0 || bytes.byteLength > MAX_CHAIN_BYTES) {
    throw new AdmissionError(`a certificate must have 1 to ${MAX_CHAIN_BYTES} bytes, not ${bytes.byteLength}`)
  }
  const parts = decodeArray(bytes)
  if (parts.length === 0 || parts.length > MAX_CHAIN + 1)
    throw new AdmissionError(`a certificate must have 1 to ${MAX_CHAIN + 1} links, not ${parts.length}`)
  for (const part of parts) {
    const valid = Array.isArray(part) && part.length === 2 && part[0] instanceof Uint8Array && part[1] instanceof Uint8Array
    if (!valid) throw new AdmissionError('the certificate is malformed')
  }
  return parts as [Uint8Array, Uint8Array][]
}

/** Decodes a dag-cbor array from untrusted bytes. The caller must have checked their size. @throws AdmissionError */
export function decodeArray(bytes: Uint8Array, length?: number): unknown[] {
  let value: unknown
  try {
    value = decode(bytes)
  } catch (error) {
    throw new AdmissionError('the certificate is malformed', { cause: error })
  }
  if (!Array.isArray(value) || (length !== undefined && value.length !== length)) throw new AdmissionError('the certificate is malformed')
  return value
}

/** A certificate, an invite or a key file has a format version that this release does not read. */
export class UnsupportedVersionError extends AdmissionError {}

/** @throws UnsupportedVersionError if `found` is no version, or is newer than `supported` */
export function checkVersion(what: string, found: unknown, supported = 1): void {
  try {
    checkFormatVersion(what, found, supported)
  } catch (error) {
    throw new UnsupportedVersionError((error as Error).message, { cause: error })
  }
}

/**
 * Decodes an array that begins with its format version and returns the other items. The version is checked before the length, which a
 * later version may change.
 *
 * @param lengths - the length of the array in each version, beginning with version 1
 * @throws AdmissionError
 */
export function decodeVersioned(what: string, bytes: Uint8Array, ...lengths: number[]): unknown[] {
  const items = decodeArray(bytes)
  if (typeof items[0] === 'number') checkVersion(what, items[0], lengths.length)
  if (typeof items[0] !== 'number' || items.length !== lengths[items[0] - 1]) throw new AdmissionError(`${what} is malformed`)
  return items.slice(1)
}

/** Formats a duration in its largest unit, such as "3 hours". */
export function formatDuration(ms: number): string {
  const units: [number, string][] = [
    [86_400_000, 'day'],
    [3_600_000, 'hour'],
    [60_000, 'minute'],
    [1000, 'second']
  ]
  // A moment less than a day is "1 day", not "24 hours".
  const [size, name] = units.find(([size]) => ms >= 0.995 * size) ?? units.at(-1)!
  const n = Math.max(1, Math.round(ms / size))
  return `${n} ${name}${n === 1 ? '' : 's'}`
}
