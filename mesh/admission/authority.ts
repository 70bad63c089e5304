import { AdmissionError } from '../../common/index.ts'
import { createIdentity, type Identity } from '../identity/index.ts'
import {
  type Certificate,
  type CertificateChain,
  decodeChain,
  issueCertificate,
  MAX_CHAIN,
  meshName,
  type Retired,
  type Role,
  type Verification,
  verifyChain
} from './certificate.ts'
import { claimInvite, createInvite, type Invite, type InviteTerms, verifyClaim } from './invite.ts'
import type { SharedKey } from './key-file.ts'

/**
 * The lifetime of a node's certificate, and also of a revocation. No certificate outlives its issuer's, and the founding key is discarded.
 * If later nodes had shorter lifetimes, the mesh would expire soon after its first node was gone.
 */
const NODE_LIFETIME_MS = 10 * 365 * 86_400_000
/** Each trainer process gets a new certificate. */
const TRAINER_LIFETIME_MS = 30 * 86_400_000
const MIN_INVITE_TTL_MS = 1000
const DEFAULT_INVITE_TTL_MS = 86_400_000

/** What a process presents to the other side of a connection. */
export interface PresentedCredentials {
  mesh: string
  certificate?: Uint8Array
  claim?: { grant: Uint8Array; proof: Uint8Array }
}

/** What the mesh knows of its invites. */
interface InviteRecords {
  /** Returns the signed part of a short invite. */
  grantOf(id: string): Uint8Array | undefined
  /** Refuses a valid invite by throwing. It is the last step of an admission, so the node is admitted otherwise. */
  use(terms: InviteTerms, peer: string): void
}

/** Holds the credentials of this process, verifies those of its peers, and issues certificates and invites. */
export interface Authority {
  readonly identity: Identity
  readonly mesh: string
  /** Returns this process's own chain, or undefined while it only has an invite. */
  chain(): CertificateChain | undefined
  credentials(): PresentedCredentials
  /** The wall clock that certificates are checked against, in milliseconds since 1970. */
  now(): number
  /** Installs a chain that a member issued for this process. @throws AdmissionError if the chain is not valid for this process */
  adopt(bytes: Uint8Array): void
  /** Verifies `peer`'s chain. @throws AdmissionError */
  verify(bytes: Uint8Array, peer: string): CertificateChain
  /** Verifies an invite and issues a node certificate to `peer`. @throws AdmissionError */
  admit(grant: Uint8Array, proof: Uint8Array, peer: string): CertificateChain
  checkInvitesWith(records: InviteRecords): void
  /** Reissues a verified member's certificate with a shorter chain, if possible. A node whose chain is at the limit cannot admit nodes. */
  shorten(chain: CertificateChain): Uint8Array | undefined
  /** @param lifetime - in ms, 30 days by default */
  certifyTrainer(peer: string, lifetime?: number): Uint8Array
  /** Stops accepting a peer's certificate, provided that it is a trainer's. */
  dismissTrainer(peer: string): void
  /** Issues the certificate with which a new shared key can certify nodes. @param key - its peer id */
  certifyKey(key: string): Uint8Array
  /** Creates a token like `gm1…`. @param ttl - the lifetime in ms, one day by default */
  invite(addresses: string[], ttl?: number, once?: boolean): string
  revoked(peer: string): number | undefined
  /** Revokes `peer` from the time `at`, in milliseconds since 1970. */
  revoke(peer: string, at: number): void
  retired: Retired
  /** Stops accepting a shared key, except for the nodes for which `stays` holds. */
  retire(key: string, stays: (peer: string) => boolean): void
}

/** Options of {@link createAuthority}. */
export interface AuthorityInit {
  identity: Identity
  mesh: string
  chain?: CertificateChain
  invite?: Invite
  /** Returns the time in milliseconds since 1970. @default Date.now */
  wallClock?: () => number
}

/** Creates an authority from a chain or an invite. See also {@link createMesh}, {@link keyAuthority} and {@link savedAuthority}. */
export function createAuthority(init: AuthorityInit): Authority {
  const { identity, mesh, invite } = init
  const wallClock = init.wallClock ?? Date.now
  const revocations = new Map<string, number>()
  const retirements = new Map<string, (peer: string) => boolean>()
  const dismissed = new Set<string>()
  let chain = init.chain
  let invites: InviteRecords | undefined

  const revoked = (peer: string) => revocations.get(peer)
  const retired: Retired = key => retirements.get(key)
  const check = (): Verification => ({ mesh, now: wallClock(), revoked, retired })
  const issue = (peer: string, role: Role, lifetime: number): CertificateChain => {
    if (chain === undefined) throw new AdmissionError('this node is still joining and cannot admit others yet; try again in a moment')
    const now = wallClock()
    return issueCertificate(identity, chain, { mesh, peer, role, issued: now, expiry: now + lifetime, delegate: role === 'node' })
  }

  return {
    identity,
    mesh,
    chain: () => chain,
    now: wallClock,
    credentials() {
      if (chain !== undefined) return { mesh, certificate: chain.bytes }
      return invite === undefined ? { mesh } : { mesh, claim: claimInvite(invite, identity.peer) }
    },
    adopt(bytes) {
      chain = verifyFor(bytes, identity.peer, check())
    },
    verify(bytes, peer) {
      const verified = verifyFor(bytes, peer, check())
      if (verified.leaf.role === 'trainer' && dismissed.has(peer)) throw new AdmissionError(`the job of ${peer} has ended`)
      return verified
    },
    admit(grant, proof, peer) {
      if (revoked(peer) !== undefined) throw new AdmissionError(`${peer} was revoked`)
      const terms = verifyClaim(grant, proof, peer, check(), invites?.grantOf)
      const issued = issue(peer, 'node', NODE_LIFETIME_MS)
      invites?.use(terms, peer)
      return issued
    },
    checkInvitesWith(records) {
      invites = records
    },
    shorten({ leaf, links }) {
      if (leaf.role !== 'node' || chain === undefined || chain.links.length + 1 >= links.length || chain.leaf.expiry < leaf.expiry)
        return undefined
      // Keep the original issue time, so that the certificate stays valid if this node turns out to have been revoked since then.
      return issueCertificate(identity, chain, leaf).bytes
    },
    certifyTrainer: (peer, lifetime = TRAINER_LIFETIME_MS) => issue(peer, 'trainer', lifetime).bytes,
    dismissTrainer: peer => void dismissed.add(peer),
    certifyKey(key) {
      if (chain === undefined) throw new AdmissionError('this node is still joining and cannot certify a key yet; try again in a moment')
      if (chain.links.length + 2 > MAX_CHAIN)
        throw new AdmissionError(`this node's certificate chain is too long to certify a key; run the command on an older member`)
      return issueCertificate(identity, chain, timelessLeaf(mesh, key, wallClock())).bytes
    },
    invite(addresses, ttl = DEFAULT_INVITE_TTL_MS, once = false) {
      if (chain === undefined) throw new AdmissionError('this node is still joining and cannot create invites yet; try again in a moment')
      return createInvite(identity, chain, addresses, wallClock(), Math.max(MIN_INVITE_TTL_MS, ttl), once)
    },
    revoked,
    revoke(peer, at) {
      revocations.set(peer, Math.min(at, revocations.get(peer) ?? at))
    },
    retired,
    retire(key, stays) {
      // Two members may have replaced the key at the same time.
      const before = retirements.get(key)
      retirements.set(key, before === undefined ? stays : peer => before(peer) && stays(peer))
    }
  }
}

/** Creates a new mesh with `identity` as its first member. The founding key is discarded, so no node is special afterwards. */
export function createMesh(identity: Identity, wallClock: () => number = Date.now): Authority {
  return keyAuthority(identity, createIdentity(), wallClock)
}

/** Creates an authority from a shared key file (see `readKeyFile`). Every node that has the key certifies itself. */
export function keyAuthority(identity: Identity, key: SharedKey, wallClock: () => number = Date.now): Authority {
  const parent = key.certificate === undefined ? undefined : chainOfKey(key.certificate, key.peer)
  const mesh = parent?.leaf.mesh ?? meshName(key.privateKey.publicKey.raw)
  return createAuthority({
    identity,
    mesh,
    chain: issueCertificate(key, parent, timelessLeaf(mesh, identity.peer, wallClock())),
    wallClock
  })
}

/** Verifies the certificate of a shared key regardless of this machine's clock, which the members check. @throws AdmissionError */
function chainOfKey(certificate: Uint8Array, key: string): CertificateChain {
  const { mesh, expiry } = decodeChain(certificate).at(-1)!
  return verifyFor(certificate, key, { mesh, now: expiry })
}

/**
 * Returns a certificate for a shared key or by one. Its issue time of 0 keeps it valid if a clock is corrected later, or if the member
 * that has certified the key is revoked.
 */
function timelessLeaf(mesh: string, peer: string, now: number): Omit<Certificate, 'issuer'> {
  return { mesh, peer, role: 'node', issued: 0, expiry: now + NODE_LIFETIME_MS, delegate: true }
}

/**
 * Restores the membership that an earlier run of this node was given.
 *
 * @param bytes - the saved chain
 * @throws AdmissionError if the chain is invalid or has expired
 */
export function savedAuthority(identity: Identity, mesh: string, bytes: Uint8Array, wallClock: () => number = Date.now): Authority {
  const chain = verifyFor(bytes, identity.peer, { mesh, now: wallClock() })
  return createAuthority({ identity, mesh, chain, wallClock })
}

function verifyFor(bytes: Uint8Array, peer: string, check: Verification): CertificateChain {
  const chain = verifyChain(bytes, check)
  if (chain.leaf.peer !== peer) throw new AdmissionError(`the certificate names ${chain.leaf.peer}, its holder is ${peer}`)
  return chain
}
