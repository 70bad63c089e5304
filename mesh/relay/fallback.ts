import type { Connection } from '@libp2p/interface'
import type { Multiaddr } from '@multiformats/multiaddr'
import { orTimeout, UnreachableError } from '../../common/index.ts'
import { acceptsTcp } from '../dialing.ts'

/** How often the dialer looks up the peer's relays while a direct dial has not finished. */
const LOOKUP_INTERVAL_MS = 250
/** How long a peer behind NAT has to accept a TCP connection. It allows for one lost packet, which TCP resends after a second. */
const TCP_TIMEOUT_MS = 1500
/** The same for a peer whose last direct dial has failed. It is short, so that traffic moves quickly when a relay dies. */
const REPEAT_TCP_TIMEOUT_MS = 100
/** How long one relay has to deliver a connection before the next is tried. */
const RELAY_TIMEOUT_MS = 8000
const MAX_REMEMBERED_PEERS = 4096

/** A member that relays, and the addresses at which to dial it. */
export interface RelayAddress {
  peer: string
  addresses: string[]
  /** It is set if this is the node of the trainer to reach, which relays for it if a firewall leaves only the node's port open. */
  isOwnNode?: true
}

export interface RelayFallbackInit {
  /** Returns the relays through which `peer` can be reached. */
  relaysOf(peer: string): RelayAddress[] | Promise<RelayAddress[]>
  connectThrough(relay: RelayAddress, peer: string, signal: AbortSignal): Promise<Connection>
}

/** Dials a peer directly, and through one of its relays if that is not possible. */
export class RelayFallback {
  /** Set it if this host does not dial the peers that dial it, so that {@link isDialable} has no result to wait for. */
  onlyAccepts = false
  readonly #init: RelayFallbackInit
  /** Whether the last direct dial of each peer succeeded. An entry is pending if someone has asked before the first dial ended. */
  readonly #dialable = new Map<string, boolean | PromiseWithResolvers<boolean>>()

  constructor(init: RelayFallbackInit) {
    this.#init = init
  }

  /** Resolves to whether the last direct dial of `peer` succeeded. If there has been none, it waits for one. */
  async isDialable(peer: string): Promise<boolean> {
    if (this.onlyAccepts) return false
    const known = this.#dialable.get(peer) ?? Promise.withResolvers<boolean>()
    this.#remember(peer, known)
    return typeof known === 'boolean' ? known : await known.promise
  }

  /** Resolves to whether `peer` has relays besides its own node, which means that it is behind NAT. */
  async hasRelays(peer: string): Promise<boolean> {
    return (await this.#init.relaysOf(peer)).some(relay => !relay.isOwnNode)
  }

  /**
   * Connects to `peer`. For a peer without relays, the result is exactly that of `direct`.
   *
   * The choice depends on whether the peer accepts a TCP connection, and not on how long the handshake takes, so a busy peer is not
   * mistaken for an unreachable one.
   *
   * @param existing - returns a connection that makes a relay unnecessary, such as one that the peer has opened in the meantime
   */
  async dial(
    peer: string,
    addresses: Multiaddr[],
    direct: (signal: AbortSignal) => Promise<Connection>,
    signal: AbortSignal,
    existing?: () => Connection | undefined
  ): Promise<Connection> {
    const abandon = new AbortController()
    const attempt = direct(AbortSignal.any([signal, abandon.signal]))
    // The error is thrown by the `await attempt` below, unless relays are tried instead.
    const succeeded = attempt.then(
      () => true,
      () => false
    )
    void succeeded.then(dialable => (dialable || !signal.aborted) && this.#remember(peer, dialable))
    const relays = await this.#relaysUnless(succeeded, peer)
    if (relays.length === 0 || signal.aborted) return await attempt
    const isBehindNat = relays.some(relay => !relay.isOwnNode)
    const timeoutMs = isBehindNat && this.#dialable.get(peer) === false ? REPEAT_TCP_TIMEOUT_MS : TCP_TIMEOUT_MS
    if (await Promise.race([succeeded, acceptsTcp(addresses, timeoutMs).then(accepts => accepts && succeeded)])) return await attempt
    abandon.abort()
    // The attempt can still have succeeded at the last moment.
    if (await succeeded) return await attempt
    const relayed = await this.#dialThrough(relays, peer, signal, isBehindNat, existing)
    // A channel keeps its connection, so a fault that has passed in the meantime must not leave it on the slow way.
    if (isBehindNat || !(await acceptsTcp(addresses, TCP_TIMEOUT_MS))) return relayed
    // What has accepted may be another program, such as the dialer itself at a loopback address of the peer.
    const better = await direct(signal).catch(() => undefined)
    if (better === undefined || !better.direct) return relayed
    relayed.close().catch(error => relayed.abort(error))
    return better
  }

  async #dialThrough(
    relays: RelayAddress[],
    peer: string,
    signal: AbortSignal,
    isBehindNat: boolean,
    existing?: () => Connection | undefined
  ): Promise<Connection> {
    const problems: string[] = []
    for (const relay of relays) {
      signal.throwIfAborted()
      try {
        return (
          existing?.() ?? (await this.#init.connectThrough(relay, peer, AbortSignal.any([signal, AbortSignal.timeout(RELAY_TIMEOUT_MS)])))
        )
      } catch (error) {
        problems.push(`${relay.peer}: ${relayReason(error as Error)}`)
      }
    }
    const cause = isBehindNat
      ? 'it is behind NAT, and none of its relays connects to it'
      : 'it answers neither directly nor through its node'
    throw new UnreachableError(`${cause} (${problems.join('; ')})`)
  }

  /** Returns the relays of `peer`, or none if the direct dial succeeds first. It asks repeatedly, because a new node has yet to choose them. */
  async #relaysUnless(succeeded: Promise<boolean>, peer: string): Promise<RelayAddress[]> {
    const unneeded = new Promise<RelayAddress[]>(resolve => void succeeded.then(success => success && resolve([])))
    for (;;) {
      const success = await orTimeout<boolean | undefined>(succeeded, LOOKUP_INTERVAL_MS, () => undefined)
      if (success) return []
      const relays = await Promise.race([unneeded, this.#init.relaysOf(peer)])
      if (relays.length > 0 || success === false) return relays
    }
  }

  #remember(peer: string, dialable: boolean | PromiseWithResolvers<boolean>): void {
    const known = this.#dialable.get(peer)
    if (typeof known === 'object' && typeof dialable === 'boolean') known.resolve(dialable)
    if (known === undefined && this.#dialable.size >= MAX_REMEMBERED_PEERS) this.#dialable.clear()
    this.#dialable.set(peer, dialable)
  }
}

function relayReason({ message }: Error): string {
  if (message.includes('PERMISSION_DENIED')) return 'the relay is full; raise its --relay-connections'
  return message.includes('NO_RESERVATION') ? 'the peer is not connected to the relay' : message
}
