import type { Logger } from '../../common/index.ts'
import type { Agreement, KeyValue, Mesh } from '../../mesh/index.ts'
import type { Kind } from './activation/index.ts'
import type { Address } from './address.ts'
import type { LedgerInit } from './placement/index.ts'

/** What the runtime needs of the mesh below it. */
export type RuntimeMesh = Pick<
  Mesh,
  | 'peer'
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
  | 'publishCapabilities'
  | 'onCapabilities'
> & { readonly agreement: Agreement }

export interface RuntimeInit {
  mesh: RuntimeMesh
  logger: Logger
  /** Where this node keeps its copies of actors' states. */
  store: KeyValue
  /** Bytes that actors with `needs.memory` may set aside on this node. @default what is free now */
  memory?: number
  /** Actors that may be active on this node at a time. @default 50000 */
  active?: number
  /** Keeps the other nodes of this machine from a GPU that an actor is given; see `LedgerInit`. */
  hold?: LedgerInit['hold']
  /** Closed with the runtime. */
  deployed?: DeployedKinds
}

export interface RegisterOptions {
  /** Every node of every mesh registers it: it is the nodes' own, and lives on any of them. @default false */
  everywhere?: boolean
  /** Limits where an actor of this type is placed. It must give the same answer on every node that has the same view. */
  eligible?(key: string, peer: string): boolean
}

/** Kinds of actors whose code is not this program's own. */
export interface DeployedKinds {
  kind(name: string): Kind | undefined
  /** @throws AdmissionError when deployed code may not have to do with it */
  checkTarget(to: Address): void
  /** What a program's own actor logs, too, is kept for whoever asks what it said. */
  heard?(name: string, logger: Logger): Logger
  /** Returns the reason if the name has a deployment record that this release cannot read. */
  unreadable?(name: string): Error | undefined
  drain(options: { signal?: AbortSignal }): Promise<void>
  close(): Promise<void>
}

/** An actor that is active on a node. */
export interface ActiveActor {
  /** `name/key` */
  name: string
  /** CID of the bundle that its code is of; none of what the node's own program registered. */
  version: string | undefined
  /** Of a fenced actor; 0 of a soft one. */
  epoch: number
  /** It stays on its node, whoever owns its placement. */
  pinned: boolean
  /** It takes a turn, or messages wait. */
  busy: boolean
  /** Since its last call, ms. */
  idle: number
}
