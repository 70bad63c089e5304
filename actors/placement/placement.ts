import { rendezvousOrder } from '../../common/index.ts'
import { type Capabilities, usable } from '../../mesh/index.ts'
import { type Address, formatAddress } from '../address.ts'
import type { AnyDefinition, Needs } from '../definition.ts'

/** A member and its announced capabilities, if they are known. */
export interface Candidate {
  peer: string
  capabilities: Capabilities | undefined
}

/**
 * Returns the nodes that may host an actor, in order of preference. It is a pure function, so nodes with the same view agree on the host.
 *
 * @param near - the host of the actor that this one prefers to be near
 */
export function placementOrder(
  target: Address,
  definition: Pick<AnyDefinition, 'needs' | 'placement'> | undefined,
  members: readonly Candidate[],
  near?: string
): string[] {
  const { needs, placement = 'spread' } = definition ?? {}
  const fit = needs === undefined ? members : members.filter(m => meets(m.capabilities, needs))
  const weights = new Map(fit.map(m => [m.peer, weightOf(m.capabilities, needs)]))
  const key = placement === 'pack' ? `${target.actor}/` : formatAddress(target)
  const order = rendezvousOrder(key, weights.keys(), peer => weights.get(peer)!)
  if (near === undefined || !order.includes(near)) return order
  return [near, ...order.filter(peer => peer !== near)]
}

/** Whether a node has the needed devices and labels, even if the devices are leased. Memory is checked by that node's lease table. */
export function meets(capabilities: Capabilities | undefined, needs: Needs): boolean {
  const { devices, labels } = needs
  if (devices === undefined && labels === undefined) return true
  if (capabilities === undefined) return false
  if (devices !== undefined && usable(capabilities.devices).filter(d => d.kind === devices.kind).length < (devices.count ?? 1)) return false
  return Object.entries(labels ?? {}).every(([name, value]) => capabilities.labels[name] === value)
}

export function hasFeatures(capabilities: Capabilities | undefined, features: readonly string[] = []): boolean {
  return features.every(feature => capabilities?.features?.includes(feature))
}

/** Returns a node's placement weight: how many such actors its devices could hold, or 1 for an actor that needs no devices. */
export function weightOf(capabilities: Capabilities | undefined, needs: Needs | undefined): number {
  const devices = needs?.devices
  if (devices === undefined || capabilities === undefined) return 1
  return Math.max(1, Math.floor(usable(capabilities.devices).filter(d => d.kind === devices.kind).length / (devices.count ?? 1)))
}
