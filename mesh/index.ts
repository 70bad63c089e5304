/**
 * @packageDocumentation
 *
 * A peer-to-peer mesh of nodes with no central coordinator. It provides membership and failure detection, node capabilities, requests and
 * streams between nodes, replicated records, consensus, and bulk transfers between trainers. A peer must be admitted before it can use any
 * of them.
 *
 * @example
 * import { startMesh, openFirstFree } from './mesh/index.ts'
 * const { state } = openFirstFree('/tmp/gradmesh-example')
 * const mesh = await startMesh({ state, listen: ['/ip4/127.0.0.1/tcp/0'] })
 * mesh.handle('/example/hello/1.0.0', async (_, { from }) => new TextEncoder().encode(`hello ${from}`))
 * console.log(mesh.name, mesh.alive(), mesh.invite({ ttl: 3_600_000 }))
 * await mesh.stop()
 * state.close()
 */
export {
  type Authority,
  createAuthority,
  createMesh,
  keyAuthority,
  newKey,
  parseInvite,
  readKeyFile,
  savedAuthority,
  writeKeyFile
} from './admission/index.ts'
export * from './agreement/index.ts'
export { CallChannels } from './bulk/call-channels.ts'
export * from './bulk/index.ts'
export type { Priority } from './bulk/reads/pacing-core.ts'
export { allocatePiece, recyclePiece } from './bulk/reads/piece-buffers.ts'
export { BulkReads, MAX_PIECE_BYTES } from './bulk/reads/reads.ts'
export * from './capabilities/index.ts'
export {
  type Control,
  createControl,
  type NotifyHandler,
  type RequestContext,
  type RequestOptions,
  type StreamHandler
} from './control/index.ts'
export type { CatchUp, Source, StoredVotes } from './copies/index.ts'
export { decodeChecked } from './decode-checked.ts'
export { createHost, type Host, type HostInit, type Remote } from './host.ts'
export { hostIdentity } from './host-identity.ts'
export { rewritingLogger } from './host-names.ts'
export * from './identity/index.ts'
export type { InviteInfo } from './invites.ts'
export * from './links/index.ts'
export { signAsMember, verifyMember } from './member-signature.ts'
export * from './membership/index.ts'
export { startMesh } from './mesh.ts'
export type { MemberSignature, Mesh, MeshInit } from './mesh-types.ts'
export { overload, scaledByLoad } from './overload.ts'
export { type KindRule, MAX_TTL_MS, type MeshRecord, type Records } from './records/index.ts'
export type { RelayLimits } from './relay/circuits.ts'
export type { RelayAddress } from './relay/fallback.ts'
export { HolePuncher } from './relay/hole-puncher.ts'
export * from './state/index.ts'
