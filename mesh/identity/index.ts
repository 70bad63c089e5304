/**
 * @packageDocumentation
 *
 * The identity of a process: an Ed25519 key pair and its libp2p peer id. Signing and verifying are synchronous.
 *
 * @example
 * import { createIdentity, verifySignature } from './mesh/identity/index.ts'
 * const me = createIdentity()
 * const bytes = new TextEncoder().encode('hello')
 * console.log(me.peer, verifySignature(me.peer, bytes, me.sign(bytes)))
 */
export { createIdentity, type Identity, identityFromBytes, identityFromSeed, loadIdentity } from './keys.ts'
export { peerFromKey, publicKeyOf, verifySignature } from './peer.ts'
