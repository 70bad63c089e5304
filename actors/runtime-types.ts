import type { Agreement, Mesh } from '../mesh/index.ts'

/** The parts of the mesh that the runtime uses. */
export type RuntimeMesh = Pick<
  Mesh,
  | 'peer'
  | 'isClient'
  | 'hostName'
  | 'alive'
  | 'members'
  | 'missing'
  | 'onMembers'
  | 'capabilities'
  | 'handle'
  | 'handleStream'
  | 'onNotify'
  | 'request'
  | 'stream'
  | 'notify'
  | 'records'
  | 'catchUp'
  | 'publishCapabilities'
  | 'onCapabilities'
> & { readonly agreement: Agreement }

/** An actor that is active on a node. */
export interface ActiveActor {
  /** `name/key` */
  name: string
  /** CID of the deployed bundle that it runs, or undefined if the node's own program registered it. */
  version: string | undefined
  /** The epoch of a fenced actor, or 0 for a soft actor. */
  epoch: number
  /** Whether it stays on its node regardless of placement. */
  pinned: boolean
  /** Whether a turn is in progress or messages are waiting. */
  busy: boolean
  /** Milliseconds since its last call. */
  idle: number
}
