import type { Logger } from '../common/index.ts'
import type { Agreement } from './agreement/index.ts'
import type { BlackHole } from './black-holes.ts'
import type { Capabilities, Device, Fabric } from './capabilities/index.ts'
import type { Control } from './control/index.ts'
import type { Host } from './host.ts'
import type { Member, MemberChange, Membership, MembershipSettings } from './membership/index.ts'
import type { Records } from './records/index.ts'
import type { StandingSource } from './standing.ts'
import type { State } from './state/index.ts'

/** What {@link startMesh} takes. */
export interface MeshInit {
  /** The node's state folder. The mesh does not close it. */
  state: State
  /** Multiaddrs to listen on. @default TCP on a free port of every interface, IPv4 and IPv6 */
  listen?: string[]
  /** Multiaddrs by which others reach this machine, where they are not its own: behind a router, in a container. @default none */
  announce?: string[]
  /** Multiaddrs of members to dial, and to dial again as long as they are not connected. */
  peers?: string[]
  /** A token like `gm1…`; an empty text for none. @default the environment's GRADMESH_INVITE */
  invite?: string
  /** Path of a shared key file. */
  keyFile?: string
  /** Asked for an invite where nothing else says which mesh it is, before a new one is founded. */
  neighbour?: () => Promise<string | undefined>
  /** Look for nodes on the local network. @default true unless every listening address is loopback */
  mdns?: boolean
  labels?: Record<string, string>
  /** The name of this machine that other nodes show. @default os.hostname() */
  hostname?: string
  /** The version of the package, which is published with the node's capabilities. */
  release?: string
  /** What this node's software can do: up to 256 strings of up to 64 characters, published with its capabilities. @default none */
  features?: readonly string[]
  devices?: Device[]
  /** @default TCP only */
  fabrics?: Fabric[]
  logger?: Logger
  membership?: Partial<MembershipSettings>
  /**
   * Called before the first other member can reach us: the place to register handlers, so that no early request finds none. Only
   * `handle`, `handleStream`, `onNotify`, `records`, `agreement` and what this node says of itself are of use in it.
   */
  prepare?: (mesh: Mesh) => void | Promise<void>
  /** Wall clock, ms. @default Date.now */
  wallClock?: () => number
}

/** A signature that stands for itself: it can be checked without its signer, by any member. */
export interface MemberSignature {
  signer: string
  signature: Uint8Array
  certificate: Uint8Array
}

/** A node's place in a mesh, and its way to all the other members. */
export interface Mesh extends Pick<Control, 'handle' | 'handleStream' | 'onNotify' | 'request' | 'stream' | 'notify'> {
  /** Our peer id. */
  readonly peer: string
  /** The mesh's name: a hash of its founding public key. */
  readonly name: string
  /** By what we belong to it. */
  readonly source: StandingSource
  readonly host: Host
  readonly membership: Membership
  readonly agreement: Agreement
  readonly records: Records
  /** What the user should know, one line each; grows. */
  readonly warnings: readonly string[]
  /** Resolves when this node was removed from the mesh (its id was revoked), with the reason. */
  readonly removed: Promise<Error>
  /** Multiaddrs with our peer id. */
  addresses(): string[]
  /** All that are known, ourselves included, dead and left ones until they are forgotten. */
  members(): Member[]
  /** Members of an earlier run of this node that it has not met in this one, until it would have forgotten dead ones. */
  missing(): string[]
  /** Peers believed alive, ourselves included; sorted. */
  alive(): string[]
  /** Peers with a connection to us. */
  connected(): string[]
  /** @returns unsubscribes */
  onMembers(callback: (change: MemberChange) => void): () => void
  /** Calls back when large packets between this node and a peer are dropped while small ones pass. @returns unsubscribes */
  onBlackHole(callback: (hole: BlackHole) => void): () => void
  /** What `peer` says it has; undefined when that is not known, or no longer. */
  capabilities(peer: string): Capabilities | undefined
  /**
   * Names a node for people: `gpu1 (10.0.0.2)`, or `gpu1/node-1 (10.0.0.2)` if several nodes share the host. It also works for nodes
   * that have died or left. Without a hostname it returns the address, and without that the end of the peer id.
   */
  hostName(peer: string): string
  /** Replaces the peer ids of nodes and trainers in a message with the names of their hosts. */
  withHostNames(message: string): string
  /** The ids of all nodes that this node has ever seen as members, including those that the mesh has forgotten. */
  knownNodes(): string[]
  /** Whether this node expects other members, because it has a shared key or remembers some, but is connected to none. */
  isWaiting(): boolean
  /** What currently keeps nodes from connecting and needs an operator, such as a wrong clock. Each problem is one line. */
  problems(): string[]
  /** Changes what we say of ourselves. */
  publishCapabilities(update: Partial<Omit<Capabilities, 'peer'>>): void
  /** @returns unsubscribes */
  onCapabilities(callback: (capabilities: Capabilities) => void): () => void
  /** A token that lets its bearer join, through any member. @param options.ttl - ms until it expires, a day by default */
  invite(options?: { ttl?: number }): string
  /** A certificate for a trainer process of this node; `savedAuthority` takes it together with the mesh's name. */
  certifyTrainer(peer: string): Uint8Array
  /** Our signature under `bytes`, with what proves that we are a member. */
  sign(bytes: Uint8Array): MemberSignature
  /** @throws AdmissionError when the signature is wrong, or its signer is no node of this mesh, or no longer */
  verify(bytes: Uint8Array, signed: MemberSignature): void
  /** `peer` counts as no member from now on, on every node. */
  revoke(peer: string): void
  /** Leaves for good: tells the others, signed, forgets the saved membership, stops. */
  leave(options?: { signal?: AbortSignal }): Promise<void>
  /** Stops speaking. The membership stays saved, and the others will find this node silent. */
  stop(): Promise<void>
}
