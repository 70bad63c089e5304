import { lookup } from 'node:dns/promises'
import { AdmissionError, type Clock, type Logger, type Rng, shuffle } from '../common/index.ts'
import type { Host } from './host.ts'

/** The delay between two lookups of a name doubles from the initial to the maximum value. A node with no peer has a lower maximum. */
const INITIAL_INTERVAL_MS = 250
const MAX_INTERVAL_MS = 10_000
const MAX_INTERVAL_ALONE_MS = 2000
/** The number of addresses that are dialed after each lookup. One member is enough to learn of all the others in its group. */
const DIALS_PER_LOOKUP = 16
/** How long to wait before dialing an address at which admission was refused. */
const REFUSED_BACKOFF_MS = 60_000

/** An address with a peer id is not matched, because it stands for one node. */
const NAMED_ADDRESS = /^\/dns([46]?)\/([^/]+)\/tcp\/(\d+)$/

/** Returns whether `address` is a multiaddr such as `/dns/nodes.example.org/tcp/4001`, which stands for all addresses of the name. */
export function isNamedAddress(address: string): boolean {
  return NAMED_ADDRESS.test(address)
}

/**
 * Returns one multiaddr for each A and AAAA record of a named address, and any other address as it is. It uses the system's resolver, so
 * search domains and /etc/hosts apply.
 *
 * @throws Error with a `code` such as ENOTFOUND if the name does not resolve
 */
export async function resolveAddress(address: string): Promise<string[]> {
  const [, family, name, port] = NAMED_ADDRESS.exec(address) ?? []
  if (name === undefined) return [address]
  const records = await lookup(name, { all: true, family: Number(family) })
  return [...new Set(records.map(record => `/ip${record.family}/${record.address}/tcp/${port}`))]
}

export interface NamedPeersInit {
  host: Pick<Host, 'addresses' | 'connect' | 'peers'>
  clock: Clock
  random: Rng
  logger: Logger
  /** The multiaddrs that the user gave. Only the named ones are used. */
  peers: string[]
  /** Returns the other live members. */
  wanted(): { addresses: string[] }[]
  /** @default resolveAddress */
  resolve?: typeof resolveAddress
}

/**
 * Looks up the DNS names that the user gave and dials the addresses at which no member is known.
 *
 * The lookups continue for as long as the node runs. A replaced machine comes back at another address, and two groups that formed while the
 * name was incomplete have no other way to find each other.
 */
export class NamedPeers {
  readonly #init: NamedPeersInit
  /** The addresses that need no dial now: one is in flight, has led to a connection that is still open, or was refused a moment ago. */
  readonly #busy = new Map<string, () => boolean>()
  readonly #unresolved = new Set<string>()
  readonly #timers = new Map<string, () => void>()
  readonly #stopping = new AbortController()

  constructor(init: NamedPeersInit) {
    this.#init = init
  }

  start(): void {
    for (const named of new Set(this.#init.peers.filter(isNamedAddress))) void this.#refresh(named, INITIAL_INTERVAL_MS)
  }

  stop(): void {
    this.#stopping.abort()
    for (const cancel of this.#timers.values()) cancel()
  }

  async #refresh(named: string, interval: number): Promise<void> {
    const { host, clock, random, wanted } = this.#init
    const addresses = await this.#lookUp(named)
    if (this.#stopping.signal.aborted) return
    for (const [address, isBusy] of this.#busy) if (!isBusy()) this.#busy.delete(address)
    // Every machine has the loopback addresses that a member announces, so they do not show that the member is the node at that address.
    const ofMembers = wanted().flatMap(member => member.addresses.filter(address => !/^\/ip4\/127\.|^\/ip6\/::1\//.test(address)))
    const known = new Set([...host.addresses(), ...ofMembers].map(address => address.replace(/\/p2p\/\w+$/, '')))
    const unknown = addresses.filter(address => !known.has(address) && !this.#busy.has(address))
    for (const address of shuffle(unknown, random).slice(0, DIALS_PER_LOOKUP)) void this.#dial(address)
    const delay = Math.min(interval, host.peers().length === 0 ? MAX_INTERVAL_ALONE_MS : MAX_INTERVAL_MS)
    const cancel = clock.setTimer(delay * (0.75 + 0.5 * random.float()), () => void this.#refresh(named, 2 * delay))
    this.#timers.set(named, cancel)
  }

  async #lookUp(named: string): Promise<string[]> {
    const { logger, resolve = resolveAddress } = this.#init
    const name = named.split('/')[2]
    try {
      const addresses = await resolve(named)
      if (this.#unresolved.delete(named)) logger.info(`the name ${name} resolves now`)
      return addresses
    } catch (error) {
      const { code, message } = error as NodeJS.ErrnoException
      if (!this.#unresolved.has(named)) logger.warn(`the name ${name} does not resolve (${code ?? message}); the node keeps looking it up`)
      this.#unresolved.add(named)
      return []
    }
  }

  async #dial(address: string): Promise<void> {
    const { host, clock, logger } = this.#init
    this.#busy.set(address, () => true)
    try {
      const connection = await host.connect(undefined, [address], { signal: this.#stopping.signal })
      this.#busy.set(address, () => connection.status === 'open')
    } catch (error) {
      const next = clock.now() + (error instanceof AdmissionError ? REFUSED_BACKOFF_MS : 0)
      this.#busy.set(address, () => clock.now() < next)
      logger.debug(`dial failed: ${(error as Error).message}`)
    }
  }
}
