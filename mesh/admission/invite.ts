import { createHash, randomBytes } from 'node:crypto'
import { encode } from '@ipld/dag-cbor'
import { AdmissionError, UnreachableError } from '../../common/index.ts'
import { type Identity, identityFromSeed, peerFromKey, publicKeyOf, verifySignature } from '../identity/index.ts'
import {
  type CertificateChain,
  CLOCK_TOLERANCE_MS,
  checkVersion,
  decodeArray,
  decodeVersioned,
  formatDuration,
  MAX_CHAIN_BYTES,
  UnsupportedVersionError,
  type Verification,
  verifyChain
} from './certificate.ts'
import { decodeShortInvite, SHORT_PREFIX, type ShortInvite } from './short-invite.ts'

/** What the issuer of an invite has signed. Times are in milliseconds since 1970. */
export interface InviteTerms {
  /** Names the invite without revealing its secret. */
  id: string
  mesh: string
  issuer: string
  issued: number
  expiry: number
  /** Whether it admits only one node. */
  once: boolean
}

/**
 * The contents of a token. The secret is the seed of a key that the invite names. A joining node proves that it has the secret
 * by signing its own peer id with that key, so the secret never leaves its machine.
 */
export interface Invite extends ShortInvite {
  id: string
  /** What a joining node presents: the signed public part, or for a short token the public key by which members find that part. */
  grant: Uint8Array
}

/** The joining node recognizes this answer to a short invite, so its wording is part of the protocol. */
export const UNKNOWN_INVITE = 'it has no record of the invite'

const KEY_BYTES = 32
const TOKEN_PREFIX = 'gm1'
const MAX_TOKEN_LENGTH = 36 * 1024
const MAX_ADDRESSES = 16
const ID_LENGTH = 12
const MAX_GRANT_BYTES = MAX_CHAIN_BYTES + 1024
const GRANT_CONTEXT = new TextEncoder().encode('gradmesh invite 1\n')
const CLAIM_CONTEXT = new TextEncoder().encode('gradmesh claim 1\n')

/** Creates an invite that is signed by a member. @param ttl - the lifetime in ms */
export function createInvite(
  issuer: Identity,
  chain: CertificateChain,
  addresses: string[],
  now: number,
  ttl: number,
  once = false
): string {
  if (!chain.leaf.delegate) throw new AdmissionError(`${issuer.peer} may not invite others`)
  const secret = randomBytes(32)
  const expiry = Math.min(now + ttl, chain.leaf.expiry)
  const fields = [chain.leaf.mesh, publicKeyOf(identityFromSeed(secret).peer), publicKeyOf(issuer.peer), now, expiry]
  // Only version 2 has the limit.
  const payload = encode(once ? [2, ...fields, once] : [1, ...fields])
  const grant = encode([payload, issuer.sign(Buffer.concat([GRANT_CONTEXT, payload])), chain.bytes])
  return TOKEN_PREFIX + Buffer.from(encode([grant, secret, addresses.slice(0, MAX_ADDRESSES)])).toString('base64url')
}

/** Parses a token without verifying its signature, which members do. @throws AdmissionError if it is malformed or expired */
export function parseInvite(token: string, now: number): Invite {
  const text = token.trim()
  const version = /^gm([3-9]\d?)[\w-]{60}/.exec(text)?.[1]
  if (version !== undefined) checkVersion('the invite', Number(version), 2)
  if (text.length > MAX_TOKEN_LENGTH || !/^gm[12][\w-]*$/.test(text)) {
    throw new AdmissionError(
      "the invite is malformed: it must start with 'gm1' or 'gm2' and contain only letters, digits, '-' and '_'; copy the whole token"
    )
  }
  try {
    const body = Buffer.from(text.slice(TOKEN_PREFIX.length), 'base64url')
    const invite = text.startsWith(SHORT_PREFIX) ? readShort(body) : readLong(body)
    checkExpiry(invite.expiry, now)
    return invite
  } catch (error) {
    if (error instanceof UnsupportedVersionError) throw error
    if (error instanceof AdmissionError && error.message.startsWith('the invite expired')) throw error
    throw new AdmissionError('the invite is malformed; copy the whole token, or ask a member for a new one', { cause: error })
  }
}

function readLong(body: Uint8Array): Invite {
  const [grant, secret, addresses] = decodeArray(body, 3)
  const valid =
    grant instanceof Uint8Array &&
    secret instanceof Uint8Array &&
    secret.byteLength === KEY_BYTES &&
    Array.isArray(addresses) &&
    addresses.length <= MAX_ADDRESSES &&
    addresses.every(a => typeof a === 'string' && a.length <= 512)
  if (!valid) throw new AdmissionError('its fields are invalid')
  const { terms, key } = decodeGrant(grant)
  if (identityFromSeed(secret).peer !== key) throw new AdmissionError('its secret does not match its key')
  return { ...terms, addresses, grant, secret }
}

function readShort(body: Uint8Array): Invite {
  const invite = decodeShortInvite(body)
  const key = publicKeyOf(identityFromSeed(invite.secret).peer)
  return { ...invite, id: idOf(key), grant: key }
}

function idOf(key: Uint8Array): string {
  return createHash('sha256').update(key).digest('hex').slice(0, ID_LENGTH)
}

/** Returns the terms of a signed grant, without verifying them. */
export function termsOf(grant: Uint8Array): InviteTerms {
  return decodeGrant(grant).terms
}

/** Returns what a joining node presents to prove that it has the invite's secret. */
export function claimInvite(invite: Invite, joiner: string): { grant: Uint8Array; proof: Uint8Array } {
  return { grant: invite.grant, proof: identityFromSeed(invite.secret).sign(claimOf(joiner, invite.grant)) }
}

/**
 * Verifies the result of {@link claimInvite}.
 *
 * @param grantOf - finds the grant of a short invite, which is then verified like one that was presented
 * @throws AdmissionError that says what is wrong, or UnreachableError if the grant may yet arrive
 */
export function verifyClaim(
  presented: Uint8Array,
  proof: Uint8Array,
  joiner: string,
  check: Verification,
  grantOf?: (id: string) => Uint8Array | undefined
): InviteTerms {
  const grant = presented.byteLength === KEY_BYTES ? grantOf?.(idOf(presented)) : presented
  if (grant === undefined) throw new UnreachableError(UNKNOWN_INVITE)
  if (grant.byteLength > MAX_GRANT_BYTES)
    throw new AdmissionError(`the invite has ${grant.byteLength} bytes; the limit is ${MAX_GRANT_BYTES}`)
  const { terms, key, payload, signature, chain } = decodeGrant(grant)
  const { mesh, issuer, issued, expiry } = terms
  if (mesh !== check.mesh) throw new AdmissionError(`the invite is for mesh ${mesh}, this one is ${check.mesh}`)
  checkExpiry(expiry, check.now)
  const verified = verifyChain(chain, check)
  if (verified.leaf.peer !== issuer || !verified.leaf.delegate)
    throw new AdmissionError('the invite was not issued by a member of this mesh')
  if (!verifySignature(issuer, Buffer.concat([GRANT_CONTEXT, payload]), signature))
    throw new AdmissionError('the invite has a wrong signature')
  if (issued > check.now + CLOCK_TOLERANCE_MS) throw new AdmissionError('the invite is from the future; set the clocks of both machines')
  if (!verifySignature(key, claimOf(joiner, presented), proof))
    throw new AdmissionError('the joining node does not hold the secret of its invite')
  return terms
}

function checkExpiry(expiry: number, now: number): void {
  if (now > expiry + CLOCK_TOLERANCE_MS)
    throw new AdmissionError(`the invite expired ${formatDuration(now - expiry)} ago; ask a member for a new one (mesh invite)`)
}

function claimOf(joiner: string, grant: Uint8Array): Uint8Array {
  return Buffer.concat([CLAIM_CONTEXT, publicKeyOf(joiner), grant])
}

function decodeGrant(grant: Uint8Array) {
  const [payload, signature, chain] = decodeArray(grant, 3)
  if (!(payload instanceof Uint8Array && signature instanceof Uint8Array && chain instanceof Uint8Array))
    throw new AdmissionError('the invite is malformed')
  const [mesh, key, issuer, issued, expiry, once = false] = decodeVersioned('the invite', payload, 6, 7)
  const valid =
    typeof mesh === 'string' &&
    key instanceof Uint8Array &&
    key.byteLength === 32 &&
    issuer instanceof Uint8Array &&
    issuer.byteLength === 32 &&
    Number.isSafeInteger(issued) &&
    Number.isSafeInteger(expiry) &&
    typeof once === 'boolean'
  if (!valid) throw new AdmissionError('the invite is malformed')
  const id = idOf(key)
  const terms: InviteTerms = { id, mesh, issuer: peerFromKey(issuer), issued: issued as number, expiry: expiry as number, once }
  return { terms, key: peerFromKey(key), payload, signature, chain }
}

/** Describes an invite for a log, without its secret. @throws AdmissionError if it is malformed or has expired */
export function describeInvite(token: string, now: number): string {
  const { id, once, expiry } = parseInvite(token, now)
  return `the invite ${id}, valid for ${once ? 'one node' : 'any number of nodes'} until ${new Date(expiry).toISOString()}`
}
