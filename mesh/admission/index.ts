/**
 * @packageDocumentation
 *
 * Decides which processes belong to a mesh. Membership is proven by a certificate chain that starts at the mesh's founding key, and is
 * obtained with an invite or a shared key file. A gate blocks all other protocols until both sides of a connection have verified each other.
 *
 * There are three ways to get a certificate:
 *
 * - The first node creates a founding key, certifies itself and discards the key.
 * - With a shared key file, every node derives the founding key from the file and certifies itself.
 * - With an invite, a member certifies the joining node. That node signs its own peer id with the invite's secret, which is never sent.
 *
 * A node's certificate is valid for up to ten years, and the node certifies each of its trainers for 30 days.
 *
 * @example
 * import { createIdentity } from './mesh/identity/index.ts'
 * import { createAuthority, createMesh, parseInvite } from './mesh/admission/index.ts'
 * const creator = createMesh(createIdentity())
 * const token = creator.invite(['/ip4/127.0.0.1/tcp/4001/p2p/' + creator.identity.peer])
 * const invite = parseInvite(token, Date.now())
 * const joiner = createAuthority({ identity: createIdentity(), mesh: invite.mesh, invite })
 * const { grant, proof } = joiner.credentials().claim!
 * joiner.adopt(creator.admit(grant, proof, joiner.identity.peer).bytes)
 */
export { type Authority, createAuthority, createMesh, keyAuthority, savedAuthority } from './authority.ts'
export {
  type CertificateChain,
  CLOCK_TOLERANCE_MS,
  decodeChain,
  formatDuration,
  hasRetiredKey,
  meshName,
  retiredKeyMessage,
  UnsupportedVersionError,
  verifyChain
} from './certificate.ts'
export { ClockSkewError } from './clock-skew.ts'
export { DuplicateError } from './duplicate.ts'
export { ADMISSION_PROTOCOL, otherMesh } from './exchange.ts'
export { AdmissionGate, type GateLimits, type RefusalListener, type RunCheck } from './gate.ts'
export { describeInvite, type InviteTerms, parseInvite, termsOf, UNKNOWN_INVITE } from './invite.ts'
export { newKey, readKeyFile, writeCertifiedKeyFile, writeKeyFile } from './key-file.ts'
export { ReleaseError } from './releases.ts'
export { encodeShortInvite } from './short-invite.ts'
