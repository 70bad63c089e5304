import { decode, encode } from '@ipld/dag-cbor'
import type { Logger } from '../common/index.ts'
import { shortPeerId } from '../common/text/index.ts'
import type { Capabilities } from './capabilities/index.ts'
import { isLoopback } from './own-addresses.ts'
import type { KeyValue } from './state/index.ts'

/** The number of nodes, of trainers and of refused peers whose names are remembered. The oldest are dropped first. */
const MAX_NAMES = 4096

/** A peer id in a message, with the word "trainer" before it or the device of a slot after it. Ids in multiaddrs are left alone. */
const PEER_IN_TEXT = /(\btrainer )?(?<!\/p2p\/)\b(12D3KooW[1-9A-HJ-NP-Za-km-z]{44})\b(?:\/((?:cpu|gpu):\d+))?/g

/** What a person calls a node by. Each part is missing while it is unknown. */
interface HostDescription {
  hostname?: string
  /** An IP address or a DNS name, without a port. */
  address?: string
  /** The node's name on its machine. */
  node?: string
}

/**
 * Turns peer ids into names for people. The names of nodes are stored in the state folder, so that a node that is missing after a restart,
 * or that appears in the log of an old job, still has a name.
 */
export class HostNames {
  readonly #store: KeyValue
  readonly #logger: Logger
  readonly #hosts: Map<string, HostDescription>
  /** The nodes that are in the membership view, dead ones included. Only they need names that differ from each other. */
  readonly #members = new Set<string>()
  /** The node of each trainer. */
  readonly #trainers = new Map<string, string>()
  /** The addresses of peers that were refused, of which nothing else is known. */
  readonly #refused = new Map<string, string>()

  constructor(store: KeyValue, logger: Logger) {
    this.#store = store
    this.#logger = logger
    this.#hosts = new Map(store.entries().map(([peer, bytes]) => [peer, decode(bytes) as HostDescription]))
  }

  learnCapabilities({ peer, hostname, node, trainers = [] }: Pick<Capabilities, 'peer' | 'hostname' | 'node' | 'trainers'>): void {
    this.#update(peer, { ...(hostname && { hostname: printable(hostname) }), ...(node && { node: printable(node) }) })
    for (const trainer of trainers) setBounded(this.#trainers, trainer, peer)
  }

  /**
   * Records that `peer` is a member and chooses the address to show for it.
   *
   * @param announced - the multiaddrs that the node announces
   * @param connectedAt - the remote multiaddr of a connection to it. It is preferred, because a host also announces addresses that other
   *   hosts cannot reach, such as that of a Docker bridge.
   */
  learnMember(peer: string, announced: readonly string[], connectedAt = ''): void {
    this.#members.add(peer)
    const routable = announced.filter(address => !isLoopback(address))
    const candidates = (routable.length > 0 ? routable : announced).map(addressOf)
    const preferred = [addressOf(connectedAt), this.#hosts.get(peer)?.address]
    const address = preferred.find(address => address !== undefined && candidates.includes(address)) ?? candidates[0]
    if (address !== undefined) this.#update(peer, { address })
  }

  /** Records that the mesh has forgotten `peer`. It keeps its name. */
  forgetMember(peer: string): void {
    this.#members.delete(peer)
  }

  learnRefused(peer: string, multiaddr: string): void {
    const address = addressOf(multiaddr)
    if (address !== undefined) setBounded(this.#refused, peer, address)
  }

  /** Returns the ids of all nodes that have a name, including those that are no longer members. */
  nodes(): string[] {
    return [...this.#hosts.keys()]
  }

  /** Returns a name such as `gpu1 (10.0.0.2)`, or `gpu1/node-1 (10.0.0.2)` if several nodes run on that host. */
  name(peer: string): string {
    const { hostname, address, node } = this.#hosts.get(peer) ?? {}
    if (hostname === undefined && address === undefined) return this.#refused.get(peer) ?? shortPeerId(peer)
    const neighbours = [...this.#members]
      .flatMap(other => (other === peer ? [] : (this.#hosts.get(other) ?? [])))
      .filter(other => other.hostname === hostname && other.address === address)
    // Nodes with different state folders can have the same name. Only their ids tell them apart.
    const suffix = node === undefined || neighbours.some(other => other.node === node) ? shortPeerId(peer) : node
    const name = `${hostname ?? address}${neighbours.length > 0 ? `/${suffix}` : ''}`
    return hostname === undefined || address === undefined ? name : `${name} (${address})`
  }

  /** Replaces the ids of nodes and trainers in a message with their names. An unknown id is shortened. */
  rewrite(text: string): string {
    return text.replace(PEER_IN_TEXT, (_, prefix: string | undefined, peer: string, device: string | undefined, offset: number) => {
      const node = this.#hosts.has(peer) ? undefined : this.#trainers.get(peer)
      if (node !== undefined) return `trainer ${shortPeerId(peer)} on ${this.name(node)}`
      const name = this.name(peer)
      // Inside an actor's address, such as trainer/JOB/PEER/cpu:0, the name must stay one word.
      if (prefix === undefined && text[offset - 1] === '/') return `${name.split(' ')[0]}${device === undefined ? '' : `/${device}`}`
      return `${prefix ?? ''}${device === undefined ? name : `${device} on ${name}`}`
    })
  }

  #update(peer: string, change: HostDescription): void {
    const known = this.#hosts.get(peer)
    if (Object.entries(change).every(([key, value]) => known?.[key as keyof HostDescription] === value)) return
    const host = { ...known, ...change }
    const dropped = setBounded(this.#hosts, peer, host)
    try {
      this.#store.put(peer, encode(host))
      if (dropped !== undefined) this.#store.delete(dropped)
    } catch (error) {
      this.#logger.warn(`the name of ${this.name(peer)} cannot be written to the state folder: ${(error as Error).message}`)
    }
  }
}

/** Returns a logger that passes messages and component names through `rewrite`. Debug messages keep their peer ids. */
export function rewritingLogger(logger: Logger, rewrite: (text: string) => string): Logger {
  return {
    debug: (message, fields) => logger.debug(message, fields),
    info: (message, fields) => logger.info(rewrite(message), fields),
    warn: (message, fields) => logger.warn(rewrite(message), fields),
    error: (message, fields) => logger.error(rewrite(message), fields),
    child: component => rewritingLogger(logger.child(rewrite(component)), rewrite)
  }
}

/** Returns the key that was dropped to make room, if there is one. */
function setBounded<Value>(map: Map<string, Value>, key: string, value: Value): string | undefined {
  map.set(key, value)
  if (map.size <= MAX_NAMES) return undefined
  const [oldest] = map.keys()
  map.delete(oldest as string)
  return oldest
}

/** Returns the IP address or DNS name of a multiaddr. */
export function addressOf(multiaddr: string): string | undefined {
  const address = /^\/(?:ip[46]|dns[46]?)\/([^/]+)/.exec(multiaddr)?.[1]
  return address === undefined ? undefined : printable(address)
}

/** Replaces everything that does not belong in a name, because other nodes choose these strings and they are printed to terminals. */
function printable(text: string): string {
  return text.replace(/[^\p{L}\p{N}._:@+-]/gu, '_')
}
