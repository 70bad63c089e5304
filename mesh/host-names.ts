import type { Capabilities } from './capabilities/index.ts'
import { isLoopback } from './own-addresses.ts'

/** The number of nodes whose names are remembered. The nodes that were seen first are dropped first. */
const MAX_HOSTS = 10_000

/** What a person calls a node by. Each part is missing while it is unknown. */
export interface HostDescription {
  hostname?: string
  /** An IP address or a DNS name, without a port. */
  address?: string
  /** The node's name on its machine. */
  node?: string
}

/** Where {@link HostNames} reads the current facts about a node. */
export interface HostSources {
  capabilities(peer: string): Capabilities | undefined
  /** The multiaddrs that the node announces. */
  addresses(peer: string): readonly string[]
  /** The remote multiaddr of an open connection to the node. */
  connectedAt(peer: string): string | undefined
}

/** Turns peer ids into names for people. It remembers what it has learned, so a node keeps its name after the mesh has forgotten it. */
export class HostNames {
  readonly #sources: HostSources
  readonly #hosts = new Map<string, HostDescription>()

  constructor(sources: HostSources) {
    this.#sources = sources
  }

  /** Reads the current facts about `peer`. Call it when the node's membership or capabilities change. */
  learn(peer: string): HostDescription {
    const known = this.#hosts.get(peer)
    const capabilities = this.#sources.capabilities(peer)
    const hostname = printable(capabilities?.hostname) ?? known?.hostname
    const node = printable(capabilities?.node) ?? known?.node
    const address = printable(this.#address(peer, known?.address))
    const host: HostDescription = { ...(hostname && { hostname }), ...(address && { address }), ...(node && { node }) }
    if (Object.keys(host).length === 0) return host
    if (known === undefined && this.#hosts.size >= MAX_HOSTS) this.#hosts.delete(this.#hosts.keys().next().value as string)
    this.#hosts.set(peer, host)
    return host
  }

  /** Returns a name such as `gpu1 (10.0.0.2)`, or `gpu1/node-1 (10.0.0.2)` if several nodes run on that host. */
  name(peer: string): string {
    const host = this.learn(peer)
    const { hostname, address } = host
    if (hostname === undefined && address === undefined) return shortId(peer)
    const neighbours = [...this.#hosts].filter(([other, its]) => other !== peer && its.hostname === hostname && its.address === address)
    // Nodes with different state folders can have the same name. Only their ids tell them apart.
    const node = host.node === undefined || neighbours.some(([, its]) => its.node === host.node) ? shortId(peer) : host.node
    const name = `${hostname ?? address}${neighbours.length > 0 ? `/${node}` : ''}`
    return hostname === undefined || address === undefined ? name : `${name} (${address})`
  }

  /** Prefers the address at which the node was reached, because a host also announces addresses such as that of a Docker bridge. */
  #address(peer: string, known: string | undefined): string | undefined {
    const announced = this.#sources.addresses(peer)
    const routable = announced.filter(address => !isLoopback(address))
    const candidates = (routable.length > 0 ? routable : announced).map(addressOf)
    const reached = addressOf(this.#sources.connectedAt(peer) ?? '')
    // The address that is already in use comes first, so that a name stays the same across reconnections.
    return [known, reached].find(address => address !== undefined && candidates.includes(address)) ?? candidates[0] ?? known ?? reached
  }
}

/** Returns the IP address or DNS name of a multiaddr. */
export function addressOf(multiaddr: string): string | undefined {
  return /^\/(?:ip[46]|dns[46]?)\/([^/]+)/.exec(multiaddr)?.[1]
}

/** Returns the end of a peer id. All ids begin alike. */
function shortId(peer: string): string {
  return peer.length <= 12 ? peer : `…${peer.slice(-8)}`
}

/** Replaces everything that does not belong in a name, because other nodes choose these strings and they are printed to terminals. */
function printable(text: string | undefined): string | undefined {
  return text?.replace(/[^\p{L}\p{N}._:@+-]/gu, '_') || undefined
}
