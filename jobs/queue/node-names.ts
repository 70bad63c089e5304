// The names by which `--exclude` knows a node.
import { plain, shortPeerId } from '../../common/text/index.ts'
import type { Mesh } from '../../mesh/index.ts'

/** Returns a node's names, the shortest first. The hostname stands for all nodes of that machine. */
export function namesOf(mesh: Pick<Mesh, 'capabilities'>, peer: string): string[] {
  const { hostname, node } = mesh.capabilities(peer) ?? {}
  if (hostname === undefined) return [peer]
  return [hostname, ...(node === undefined ? [] : [`${hostname}/${node}`]), `${hostname}/${shortPeerId(peer)}`, peer]
}

/** Returns the shortest of a node's names that no other live node has. */
export function uniqueNameOf(mesh: Pick<Mesh, 'capabilities' | 'alive'>, peer: string): string {
  const taken = new Set(mesh.alive().flatMap(other => (other === peer ? [] : namesOf(mesh, other))))
  return plain(namesOf(mesh, peer).find(name => !taken.has(name)) ?? peer)
}
