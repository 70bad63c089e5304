import type { Logger } from '../common/index.ts'
import type { Agreement } from './agreement/index.ts'
import type { BlackHole } from './black-holes.ts'
import type { Capabilities, Device, Fabric } from './capabilities/index.ts'
import type { Control } from './control/index.ts'
import type { CatchUp } from './copies/index.ts'
import type { CredentialsSource } from './credentials.ts'
import type { Host } from './host.ts'
import type { Invites } from './invites.ts'
import type { KeyRotation } from './key-rotation.ts'
import type { Member, MemberChange, Membership, MembershipSettings } from './membership/index.ts'
import type { Records } from './records/index.ts'
import type { RelayLimits } from './relay/circuits.ts'
import type { RelayAddress } from './relay/fallback.ts'
import type { State } from './state/index.ts'

/** Options of {@link startMesh}. */
export interface MeshInit {
  /** The node's state folder. The mesh does not close it. */
  state: State
  /** Joins as a client, which is not among the `members()` of any node, nor among its own. @default false */
  isClient?: boolean
  /** Multiaddrs to listen on. @default TCP on a free port of every interface, IPv4 and IPv6 */
  listen?: string[]
  /** Multiaddrs at which others reach this machine, if it is behind a router or in a container. @default none */
  announce?: string[]
  /** What this node relays for members behind NAT, or false for nothing. @default the default limits */
  relay?: RelayLimits | false
  /** Whether others may need a relay to reach this node. @default false with `announce`, and otherwise detected */
  behindNat?: boolean
  /** Multiaddrs of members to dial. They are dialed again whenever they are not connected. */
  peers?: string[]
  /** A token from `mesh invite`, or an empty string for none. @default the environment variable GRADMESH_INVITE */
  invite?: string
  /** Path of a shared key file. */
  keyFile?: string
  /** Vote at once although the state folder is a copy of one that was in use, unless a member shows it to be outdated. @default false */
  trustState?: boolean
  /** Returns an invite from another node on this machine. It is called before creating a new mesh, if no other option selects a mesh. */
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
   * Called before other members can reach this node. Register handlers here, so that no early request is missed. Only `handle`,
   * `handleStream`, `onNotify`, `records`, `agreement` and information about this node itself are usable at that point.
   */
  prepare?: (mesh: Mesh) => void | Promise<void>
  /** Returns the time in milliseconds since 1970. @default Date.now */
  wallClock?: () => number
}

/** A signature with the signer's certificate, so that any member can verify it without contacting the signer. */
export interface MemberSignature {
  signer: string
  signature: Uint8Array
  certificate: Uint8Array
}

/** A node's interface to its mesh and to the other members. */
export interface Mesh extends Pick<Control, 'handle' | 'handleStream' | 'onNotify' | 'request' | 'stream' | 'notify'> {
  /** This node's peer id. */
  readonly peer: string
  /** The mesh's name: a hash of its founding public key. */
  readonly name: string
  /** How this node obtained its membership. */
  readonly source: CredentialsSource
  readonly isClient?: boolean
  readonly host: Host
  readonly membership: Membership
  readonly agreement: Agreement
  readonly records: Records
  readonly catchUp: CatchUp
  readonly invites: Pick<Invites, 'list' | 'withdraw'>
  readonly key: Pick<KeyRotation, 'rotate'>
  /** Warnings for the user, one line each. The list grows while the node runs. */
  readonly warnings: readonly string[]
  /** Resolves with the reason when this node must stop, because it has been revoked or another process has its identity. */
  readonly removed: Promise<Error>
  /** Returns this node's multiaddrs, including its peer id. */
  addresses(): string[]
  /** Returns all known members, including this node. Members that died or left are included until they are forgotten. */
  members(): Member[]
  /** Returns the members from an earlier run that have not been seen in this run. The list is empty once `forgetAfter` has passed. */
  missing(): string[]
  /** Returns the members that are down and that {@link members} does not have, because it has forgotten them or this node has restarted. */
  absent(): { peer: string; addresses: string[] }[]
  /** Tells the members that this node is about to stop on purpose. That holds until it starts again. @internal */
  announceStop(): void
  /** Whether a member that is down was told to stop, as opposed to having failed. @internal */
  hasStopped(peer: string): boolean
  /** Whether every node that has neither left nor been revoked is connected, and has about the same time as this one. @internal */
  allMembersUp(): boolean
  /** Returns the sorted ids of the members that are believed to be alive, including this node. Clients count only on request. */
  alive(options?: { withClients?: boolean }): string[]
  /** Returns the members that are connected to this node. */
  connected(): string[]
  /** Returns the live relays through which a node or trainer can be reached. Without NAT, that is only a trainer's own node. */
  relaysOf(peer: string): RelayAddress[]
  /** @returns a function that unsubscribes */
  onMembers(callback: (change: MemberChange) => void): () => void
  /** Calls back when large packets between this node and a peer are dropped while small ones pass. @returns a function that unsubscribes */
  onBlackHole(callback: (hole: BlackHole) => void): () => void
  /** Returns the capabilities that `peer` has published, or undefined if they are unknown or have expired. */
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
  /** Whether the members refuse this node, because the shared key with which it was started has been replaced. */
  hasRetiredKey(): boolean
  /** What currently needs an operator, such as a wrong clock or a member's full disk. Each problem is one line. */
  problems(): string[]
  /** Updates the capabilities that this node publishes. */
  publishCapabilities(update: Partial<Omit<Capabilities, 'peer'>>): void
  /** @returns a function that unsubscribes */
  onCapabilities(callback: (capabilities: Capabilities) => void): () => void
  /**
   * Creates a token with which a node can join through any member.
   *
   * @param options.ttl - the lifetime in ms, one day by default
   * @param options.once - admit only one node, and only through this one
   * @param options.short - return the short form
   */
  invite(options?: { ttl?: number; once?: boolean; short?: boolean }): string
  /** Issues a certificate for a trainer process of this node. Pass it to `savedAuthority` together with the mesh's name. */
  certifyTrainer(peer: string, lifetime?: number): Uint8Array
  /** Signs `bytes` and attaches this node's certificate. */
  sign(bytes: Uint8Array): MemberSignature
  /** @throws AdmissionError if the signature is invalid, or if the signer is not currently a node of this mesh */
  verify(bytes: Uint8Array, signed: MemberSignature): void
  /** Revokes the membership of `peer` on every node. */
  revoke(peer: string): void
  /** Leaves permanently: sends a signed notice to the other members, deletes the saved membership and stops. */
  leave(options?: { signal?: AbortSignal }): Promise<void>
  /** Stops without leaving. The membership stays saved, and the other members will detect this node as failed. */
  stop(): Promise<void>
}
