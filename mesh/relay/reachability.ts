import type { Clock, Logger } from '../../common/index.ts'
import { type CapabilityBoard, MAX_RELAYS } from '../capabilities/index.ts'
import type { Host } from '../host.ts'
import type { Membership } from '../membership/index.ts'
import { HOP_PROTOCOL } from './circuits.ts'
import type { RelayAddress } from './fallback.ts'

const CHECK_INTERVAL_MS = 500
/** How often a node tries to replace a relayed connection with a direct one. */
const DIRECT_RETRY_MS = 30_000

export interface ReachabilityInit {
  host: Host
  membership: Pick<Membership, 'alive' | 'member'>
  board: CapabilityBoard
  clock: Clock
  logger: Logger
  /** Whether this node is behind NAT. By default it is as soon as a member sees its connection come from an address that is not its own. */
  behindNat: boolean | undefined
}

/**
 * Keeps a node behind NAT reachable.
 *
 * 1. The node notices that a member to which it has connected sees it at an address that is not its own.
 * 2. It chooses some of those members as its relays, and publishes their ids with its capabilities. Its trainers connect to them too.
 * 3. A node or trainer that cannot dial it directly asks one of those relays for a circuit.
 * 4. Both nodes keep trying to dial each other, and close the relayed connection once there is a direct one.
 *
 * In a mesh without NAT no node publishes relays, so a broken link between nodes stays a fault that the other protocols handle. A trainer
 * can always be reached through its own node, so that one open port is enough for both.
 */
export class Reachability {
  readonly #init: ReachabilityInit
  /** When each relayed peer was last dialed directly. */
  readonly #dialedAt = new Map<string, number>()
  #cancelTimer: () => void

  constructor(init: ReachabilityInit) {
    this.#init = init
    this.#cancelTimer = init.clock.setTimer(CHECK_INTERVAL_MS, () => this.#check())
  }

  stop(): void {
    this.#cancelTimer()
  }

  /** Returns the live relays of a node, or of the node of a trainer. Different pairs of nodes get different orders, to spread the load. */
  relaysOf(peer: string): RelayAddress[] {
    const { host, membership, board } = this.#init
    const alive = membership.alive()
    const node = membership.member(peer) === undefined ? alive.find(member => board.get(member)?.trainers?.includes(peer)) : peer
    if (node === undefined) return []
    const relays = (board.get(node)?.relays ?? []).filter(relay => alive.includes(relay) && (relay !== host.peer || node !== peer))
    const first = Buffer.from(host.peer + node).reduce((sum, byte) => sum + byte, 0) % Math.max(1, relays.length)
    const ownNode = node === peer || node === host.peer ? [] : [node]
    return [...relays.slice(first), ...relays.slice(0, first), ...ownNode].map(relay => {
      const connection = host.connection(relay)
      // The relay may not know the address at which this node has reached it, such as the public address of a cloud machine.
      const dialed = connection?.direct && connection.direction === 'outbound' ? [connection.remoteAddr.toString()] : []
      const addresses = [...new Set([...dialed, ...(membership.member(relay)?.addresses ?? [])])]
      return { peer: relay, addresses, ...(relay === node && { isOwnNode: true as const }) }
    })
  }

  /** Returns a line for the operator if this node and some others behind NAT have no way to reach each other. */
  problems(): string[] {
    const { host, membership, board } = this.#init
    if (board.get(host.peer)?.relays?.length !== 0) return []
    const cutOff = membership.alive().filter(peer => peer !== host.peer && board.get(peer)?.relays && host.connection(peer) === undefined)
    if (cutOff.length === 0) return []
    const advice = 'run a reachable node of this release without --no-relay'
    return [`this node and ${cutOff.join(', ')} are behind NAT, and no member relays between them; ${advice}`]
  }

  #check(): void {
    this.#publishRelays()
    this.#preferDirectConnections()
    this.#disconnectOrphanedTrainers()
    this.#cancelTimer = this.#init.clock.setTimer(CHECK_INTERVAL_MS, () => this.#check())
  }

  #publishRelays(): void {
    const { host, membership, board, logger, behindNat } = this.#init
    const published = board.get(host.peer)?.relays
    const outside = host.peers().filter(peer => (behindNat ?? host.observation(peer)?.translated) && membership.member(peer) !== undefined)
    if (published === undefined && outside.length === 0) return
    const isBehindNat = (peer: string) => board.get(peer)?.relays !== undefined
    const candidates = outside.filter(peer => host.observation(peer)?.protocols.includes(HOP_PROTOCOL)).sort()
    // A member that is behind NAT itself is the last resort, because it is less likely that others can reach it.
    const reachable = candidates.filter(peer => !isBehindNat(peer))
    const relays = (reachable.length > 0 ? reachable : candidates).slice(0, MAX_RELAYS)
    if (published?.join() === relays.join()) return
    if (published === undefined) logger.info('this node is behind NAT, so members that cannot dial it will reach it through a relay')
    board.publish({ relays })
  }

  /** Stops relaying for the trainers of nodes that have died, left or been revoked. Their circuits would otherwise count against the limit. */
  #disconnectOrphanedTrainers(): void {
    const { host, membership } = this.#init
    for (const peer of host.peers()) {
      const leaf = host.certificate(peer)?.leaf
      const state = leaf?.role === 'trainer' ? membership.member(leaf.issuer)?.state : undefined
      if (state === 'dead' || state === 'left') void host.disconnect(peer)
    }
  }

  #preferDirectConnections(): void {
    const { host, membership, clock, logger } = this.#init
    const relayed = new Set<string>()
    for (const connection of host.libp2p.getConnections()) {
      if (connection.direct || connection.status !== 'open') continue
      const peer = connection.remotePeer.toString()
      if (host.connection(peer)?.direct) connection.close().catch(error => connection.abort(error))
      else relayed.add(peer)
    }
    for (const peer of this.#dialedAt.keys()) if (!relayed.has(peer)) this.#dialedAt.delete(peer)
    for (const peer of relayed) {
      if (clock.now() - (this.#dialedAt.get(peer) ?? Number.NEGATIVE_INFINITY) < DIRECT_RETRY_MS) continue
      this.#dialedAt.set(peer, clock.now())
      host
        .connect(peer, membership.member(peer)?.addresses ?? [], { direct: true })
        .catch(error => logger.debug(`the connection to ${peer} stays relayed: ${error.message}`))
    }
  }
}
