import { plain, shortPeerId } from '../../common/text/index.ts'
import type { MemberStatus, NodeService } from '../../node/service-types.ts'

/** Returns a member's name, such as `gpu1 (10.0.0.2)`. The id stands in if the status has no name for it. */
export function hostOf({ host, peer, addresses }: MemberStatus): string {
  const address = addresses[0]?.split('/')[2]
  return plain(host ?? (address === undefined ? shortPeerId(peer) : `${shortPeerId(peer)} (${address})`))
}

/** Names a node of this machine in a sentence. The first one is called `node`, which says nothing. */
export function localNode(name: string): string {
  return name === 'node' ? "this machine's node" : `node ${plain(name)}`
}

/** Names the hosts of peer ids for a command. It asks the node only when it meets an id for the first time. */
export class HostLookup {
  readonly #service: Pick<NodeService, 'status'>
  readonly #names = new Map<string, string>()

  constructor(service: Pick<NodeService, 'status'>) {
    this.#service = service
  }

  /** Returns a function that names each of `peers`. */
  async namesOf(peers: readonly string[]): Promise<(peer: string) => string> {
    if (peers.some(peer => !this.#names.has(peer))) {
      for (const member of (await this.#service.status()).members) this.#names.set(member.peer, hostOf(member))
      for (const peer of peers) if (!this.#names.has(peer)) this.#names.set(peer, plain(shortPeerId(peer)))
    }
    return peer => this.#names.get(peer) ?? plain(shortPeerId(peer))
  }

  async name(peer: string): Promise<string> {
    return (await this.namesOf([peer]))(peer)
  }
}
