import { DRAINING, OverloadedError, UnreachableError } from '../../common/index.ts'
import type { Capabilities } from '../../mesh/index.ts'
import type { Kind, RuntimeContext } from '../activation/index.ts'
import { type Address, address, formatAddress } from '../address.ts'
import type { Placement } from '../definition.ts'
import { parseDeviceKey } from '../devices/key.ts'
import { type Candidate, hasFeatures, placementOrder } from './placement.ts'

export interface PlacesInit extends RuntimeContext {
  /** Whether every node can run the actor, because it is deployed or built in. */
  everywhere(actor: string): boolean
  /** Returns the owner of a fenced actor, if that node is alive. */
  ownerOf(name: string): string | undefined
  /** Returns the partition of a fenced actor, if it has one. All actors of a partition are placed together. */
  partitionOf(name: string): string | undefined
  /** Whether a member may host this actor, for types that only some members can run. */
  eligible?(target: Address, peer: string): boolean
}

/** Locates actors according to this node's view of the mesh. */
export class Places {
  readonly #init: PlacesInit
  /** Whether this node is about to leave. */
  draining = false

  constructor(init: PlacesInit) {
    this.#init = init
  }

  /** Announces that this node is leaving, so that other nodes stop placing actors here. */
  drain(): void {
    this.draining = true
    const { mesh } = this.#init
    const labels = mesh.capabilities(mesh.peer)?.labels ?? {}
    mesh.publishCapabilities({ labels: { ...labels, [DRAINING]: 'true' } })
  }

  /** Returns the node that hosts or would host an actor. @throws OverloadedError if no member can host it */
  where(target: Address, kind: Kind | undefined, choice: number): string {
    const owner = this.#ownerOf(target)
    if (owner !== undefined && choice === 0) return owner
    // The next node in the order would have to take over the whole partition.
    if (choice > 0 && this.#init.partitionOf(formatAddress(target)) !== undefined)
      throw new OverloadedError(`the node that owns the partition of ${formatAddress(target)} has no room for it now`)
    const order = this.order(target, kind)
    const node = (owner === undefined ? order : [owner, ...order.filter(peer => peer !== owner)])[choice]
    if (node !== undefined) return node
    if (this.#init.mesh.isClient && this.#init.mesh.alive().length === 0) throw new UnreachableError('this client reaches no node')
    const needs = kind?.definition.needs
    // This node answers with the reason. If it refuses instead, asking it again would never end.
    if (needs === undefined && order.length === 0 && choice === 0) return this.#init.mesh.peer
    const wanted = needs === undefined ? '' : `: it needs ${JSON.stringify(needs)}`
    throw new OverloadedError(`no node in this mesh can host ${formatAddress(target)} now${wanted}`)
  }

  /** Returns the owner of a fenced actor, unless it is dead, ineligible or unable to run the actor, or is this node while it drains. */
  #ownerOf(target: Address): string | undefined {
    const { mesh, ownerOf, everywhere } = this.#init
    const name = formatAddress(target)
    const owner = ownerOf(name)
    if (owner === undefined || (owner === mesh.peer && this.draining)) return undefined
    if (this.#init.eligible?.(target, owner) === false && this.#init.partitionOf(name) === undefined) return undefined
    const capabilities = mesh.capabilities(owner)
    if (capabilities === undefined) return owner
    const isAble = everywhere(target.actor) || canRun(capabilities, target.actor)
    return isAble && hasFeatures(capabilities, this.#init.kind(target.actor)?.features) ? owner : undefined
  }

  /** Returns the nodes that may host an actor, in order of preference. @param leaving - whether to include draining nodes */
  order(target: Address, kind: Kind | undefined, leaving = false): string[] {
    if (kind?.definition.placement === 'each-device') return [this.#nodeOfDevice(target.key)]
    const partition = this.#init.partitionOf(formatAddress(target))
    if (partition !== undefined) return this.partitionOrder(target.actor, partition)
    const { placement } = kind?.definition ?? {}
    let near: string | undefined
    if (typeof placement === 'object') {
      const other = neighbour(placement.near, target.key)
      const hosts = this.#eligible(other, this.candidates(other.actor))
      const placed = { ...other, key: this.#init.partitionOf(formatAddress(other)) ?? other.key }
      near = this.#ownerOf(other) ?? placementOrder(placed, this.#init.kind(other.actor)?.definition, hosts)[0]
    }
    const candidates = leaving ? this.#capableMembers(target.actor) : this.candidates(target.actor)
    return placementOrder(target, kind?.definition, this.#eligible(target, candidates), near)
  }

  /** Returns the nodes that may own a partition of an actor type, in order of preference. */
  partitionOrder(actor: string, partition: string): string[] {
    return placementOrder({ actor, key: partition }, this.#init.kind(actor)?.definition, this.candidates(actor))
  }

  /** Returns the node in the key of a per-device actor. If that is not alive, this node answers the call with the reason. */
  #nodeOfDevice(key: string): string {
    const { mesh } = this.#init
    const node = parseDeviceKey(key)?.node
    return node !== undefined && mesh.alive().includes(node) ? node : mesh.peer
  }

  #eligible(target: Address, candidates: Candidate[]): Candidate[] {
    return candidates.filter(({ peer }) => this.#init.eligible?.(target, peer) !== false)
  }

  /** Returns the members that are not draining, or all if every one is. @param actor - only members that can run this actor type */
  candidates(actor?: string): Candidate[] {
    const all = this.#capableMembers(actor)
    const staying = all.filter(c => (c.peer === this.#init.mesh.peer ? !this.draining : c.capabilities?.labels[DRAINING] === undefined))
    return staying.length > 0 ? staying : all
  }

  #capableMembers(actor: string | undefined): Candidate[] {
    const { mesh, everywhere } = this.#init
    const members = mesh.alive().map(peer => ({ peer, capabilities: mesh.capabilities(peer) }))
    if (actor === undefined) return members
    if (!everywhere(actor)) return members.filter(m => canRun(m.capabilities, actor))
    const features = this.#init.kind(actor)?.features
    return features === undefined ? members : members.filter(m => hasFeatures(m.capabilities, features))
  }
}

function canRun(capabilities: Capabilities | undefined, actor: string): boolean {
  return capabilities?.actors?.includes(actor) === true
}

function neighbour(near: Extract<Placement, object>['near'], key: string): Address {
  if (typeof near === 'function') return near(key)
  return typeof near === 'string' ? address(near, key) : near
}
