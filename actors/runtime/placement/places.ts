import { OverloadedError } from '../../../common/index.ts'
import type { Capabilities } from '../../../mesh/index.ts'
import type { Kind } from '../activation/index.ts'
import { type Address, address, formatAddress } from '../address.ts'
import type { Placement } from '../definition.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { type Candidate, placementOrder } from './placement.ts'

/** A node that is about to leave says so in its labels, and placement passes it over. */
export const DRAINING = 'gradmesh.draining'

export interface PlacesInit {
  mesh: RuntimeMesh
  kind(actor: string): Kind | undefined
  /** Whether all nodes can run it: its code was deployed, or is the nodes' own. */
  everywhere(actor: string): boolean
  /** Who owns a fenced actor, if that node lives. */
  ownerOf(name: string): string | undefined
  /** Whether a member may host this actor, for types that only some members can run. */
  eligible?(target: Address, peer: string): boolean
}

/** Where actors live, as this node sees the mesh. */
export class Places {
  readonly #init: PlacesInit
  /** This node is about to leave. */
  draining = false

  constructor(init: PlacesInit) {
    this.#init = init
  }

  /** From now on no node places actors here. */
  drain(): void {
    this.draining = true
    const { mesh } = this.#init
    const labels = mesh.capabilities(mesh.peer)?.labels ?? {}
    mesh.publishCapabilities({ labels: { ...labels, [DRAINING]: 'true' } })
  }

  /** Where an actor lives, or would. @throws OverloadedError when no member can take it */
  where(target: Address, kind: Kind | undefined, choice: number): string {
    const owner = this.#ownerOf(target)
    if (owner !== undefined && choice === 0) return owner
    const order = this.order(target, kind)
    const node = (owner === undefined ? order : [owner, ...order.filter(peer => peer !== owner)])[choice]
    if (node !== undefined) return node
    const needs = kind?.definition.needs
    if (needs === undefined && order.length === 0) return this.#init.mesh.peer
    const wanted = needs === undefined ? '' : `: it needs ${JSON.stringify(needs)}`
    throw new OverloadedError(`no node of this mesh can take ${formatAddress(target)} now${wanted}`)
  }

  /** Who owns a fenced actor, if it lives, stays and has not said that it cannot run it. */
  #ownerOf(target: Address): string | undefined {
    const { mesh, ownerOf, everywhere } = this.#init
    const owner = ownerOf(formatAddress(target))
    if (owner === undefined || (owner === mesh.peer && this.draining)) return undefined
    if (this.#init.eligible?.(target, owner) === false) return undefined
    const capabilities = mesh.capabilities(owner)
    return capabilities === undefined || everywhere(target.actor) || names(capabilities, target.actor) ? owner : undefined
  }

  /** Who may take an actor, the first choice first. @param leaving - with those that are about to leave, as before they were */
  order(target: Address, kind: Kind | undefined, leaving = false): string[] {
    const { placement } = kind?.definition ?? {}
    let near: string | undefined
    if (typeof placement === 'object') {
      const other = neighbour(placement.near, target.key)
      const hosts = this.#eligible(other, this.candidates(other.actor))
      near = this.#ownerOf(other) ?? placementOrder(other, this.#init.kind(other.actor)?.definition, hosts)[0]
    }
    const candidates = leaving ? this.#able(target.actor) : this.candidates(target.actor)
    return placementOrder(target, kind?.definition, this.#eligible(target, candidates), near)
  }

  #eligible(target: Address, candidates: Candidate[]): Candidate[] {
    return candidates.filter(({ peer }) => this.#init.eligible?.(target, peer) !== false)
  }

  /** Members that stay. @param actor - only those that can run actors of this name */
  candidates(actor?: string): Candidate[] {
    const all = this.#able(actor)
    const staying = all.filter(c => (c.peer === this.#init.mesh.peer ? !this.draining : c.capabilities?.labels[DRAINING] === undefined))
    return staying.length > 0 ? staying : all
  }

  #able(actor: string | undefined): Candidate[] {
    const { mesh, everywhere } = this.#init
    const members = mesh.alive().map(peer => ({ peer, capabilities: mesh.capabilities(peer) }))
    return actor === undefined || everywhere(actor) ? members : members.filter(m => names(m.capabilities, actor))
  }
}

function names(capabilities: Capabilities | undefined, actor: string): boolean {
  return capabilities?.actors?.includes(actor) === true
}

function neighbour(near: Extract<Placement, object>['near'], key: string): Address {
  if (typeof near === 'function') return near(key)
  return typeof near === 'string' ? address(near, key) : near
}
