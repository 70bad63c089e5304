import { GradmeshError, InvalidParametersError, NotFoundError } from '../common/index.ts'
import { peerFromKey, publicKeyOf } from '../mesh/index.ts'

/** The fewest characters of an id that name a node. A shorter string may be a typing error, and a revocation cannot be undone. */
const MIN_ID_LENGTH = 4

/**
 * Returns the peer id that `name` stands for.
 *
 * @param nodes - the peer ids that this node knows
 * @param name - a host as the tables show it, its hostname or its address; the beginning or the end of a known id; or any whole id
 * @param hostName - returns a name such as `gpu1/node-1 (10.0.0.2)`
 * @throws NotFoundError if no node has that name, or InvalidParametersError if several have it
 */
export function memberNamed(nodes: readonly string[], name: string, hostName: (peer: string) => string = peer => peer): string {
  const part = name.replace(/^…|…$/g, '')
  if (nodes.includes(part)) return part
  const byHost = nodes.filter(peer => aliases(hostName(peer)).includes(name))
  const byId = part.length < MIN_ID_LENGTH ? [] : nodes.filter(peer => peer.startsWith(part) || peer.endsWith(part))
  // A name that matches in full wins, so a node stays addressable when a forgotten node had the same hostname.
  const exact = byHost.filter(peer => aliases(hostName(peer)).slice(0, 2).includes(name))
  const found = [exact, byHost, byId].find(matches => matches.length > 0) ?? []
  if (found.length > 1) {
    const choices = found.slice(0, 8).map(peer => `${peer.slice(-8)} for ${hostName(peer)}`)
    throw new InvalidParametersError(`${found.length} nodes match '${name}'; give the end of one node's id instead: ${choices.join(', ')}`)
  }
  if (found[0] !== undefined) return found[0]
  try {
    return peerFromKey(publicKeyOf(part))
  } catch (error) {
    if (!(error instanceof GradmeshError)) throw error
    const similar = nodes.map(peer => aliases(hostName(peer))[1] as string).find(label => label.endsWith(`/${name}`))
    const advice = `give a host that mesh status lists${similar === undefined ? '' : `, such as ${similar}`}, or a whole peer id`
    throw new NotFoundError(`no member of this mesh is called '${name.slice(0, 100)}'; ${advice}`)
  }
}

/** Returns the strings that stand for a host name: the whole name, the name without the address, the hostname and the address. */
function aliases(hostName: string): string[] {
  const [, label = hostName, address] = /^(\S+) \((\S+)\)$/.exec(hostName) ?? []
  return [hostName, label, label.split('/')[0] as string, ...(address === undefined ? [] : [address])]
}
