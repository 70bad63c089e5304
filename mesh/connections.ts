import { decode, encode } from '@ipld/dag-cbor'
import { AbortedError, AdmissionError, type Clock, type Logger, type Rng, shuffle } from '../common/index.ts'
import type { Host } from './host.ts'
import type { KeyValue } from './state/index.ts'

/** Up to this many members everybody keeps a connection to everybody; in a larger mesh they are made when something is to be said. */
export const FULL_MESH = 32
const CHECK_INTERVAL = 500
/** Waits between dials of one peer, ms: doubled from the first to the last. */
const FIRST_BACKOFF = 250
const LAST_BACKOFF = 4000
/** Refused once, a peer is not asked again for so long, ms. */
const REFUSED_BACKOFF = 60_000
/** Of two that miss each other the one with the greater id waits so long, so that they do not both dial, ms. */
const YIELD = 750
/** Messages that wait for a connection, for each peer. */
const MAX_WAITING = 16
const MAX_TARGETS = 10_000
/** Parts of a mesh that lost one another look for each other this often, ms, at so many peers at a time. */
const SEEK_INTERVAL = 30_000
const SEEK_AT_ONCE = 8
/** Lost members are remembered for so long, ms, and so many of them. */
const LOST_TTL = 90 * 86_400_000
const MAX_LOST = 1000
/** Nodes of the local network that are tried again. */
const MAX_FOUND = 256

/** Settings of {@link Connections}. */
export interface ConnectionsInit {
  host: Host
  clock: Clock
  random: Rng
  logger: Logger
  /** Addresses of members, kept over restarts. */
  remembered: KeyValue
  /** The same of members that the mesh has forgotten: it may have come apart. */
  lost: KeyValue
  /** Multiaddrs that the user gave. */
  peers: string[]
  /** Members that should be connected, with their addresses; without ourselves. */
  wanted(): { peer: string; addresses: string[] }[]
}

interface Attempt {
  failures: number
  next: number
  dialing: boolean
}

/** Keeps a mesh connected: to every member in a small one, to those that the user named, and after a restart to whom it remembers. */
export class Connections {
  readonly #init: ConnectionsInit
  readonly #attempts = new Map<string, Attempt>()
  /** Who was found at an address that the user gave without a peer id. */
  readonly #answered = new Map<string, string>()
  readonly #waiting = new Map<string, (() => void)[]>()
  /** Nodes of the local network, with their addresses. */
  readonly #found = new Map<string, string[]>()
  #sought = 0
  readonly #aborting = new AbortController()
  #cancelTimer = () => {}

  constructor(init: ConnectionsInit) {
    this.#init = init
  }

  start(): void {
    this.#sought = this.#init.clock.now()
    this.#check()
  }

  stop(): void {
    this.#aborting.abort()
    this.#cancelTimer()
    this.#waiting.clear()
  }

  /** Runs `send` when there is a connection to `peer`: at once, or after dialing it. Drops it when that fails. @returns false when it is dropped at once */
  whenConnected(peer: string, addresses: string[], send: () => void): boolean {
    const { host } = this.#init
    if (host.connection(peer) !== undefined) {
      send()
      return true
    }
    const waiting = this.#waiting.get(peer)
    if (waiting !== undefined) {
      // The newest is worth the most to all who speak here.
      if (waiting.push(send) > MAX_WAITING) waiting.shift()
      return true
    }
    if (addresses.length === 0 || this.#aborting.signal.aborted || this.#backingOff(peer)) return false
    this.#waiting.set(peer, [send])
    void this.#dial(peer, addresses).then(connected => {
      const sends = this.#waiting.get(peer) ?? []
      this.#waiting.delete(peer)
      if (connected) for (const run of sends) run()
    })
    return true
  }

  /** A node of the local network was found: it is dialed, and now and then from then on. */
  found(peer: string, addresses: string[]): void {
    if (this.#found.has(peer) || this.#found.size < MAX_FOUND) this.#found.set(peer, addresses)
    this.offer(peer, addresses)
  }

  /** Dials a peer unless that failed a moment ago. */
  offer(peer: string, addresses: string[]): void {
    if (addresses.length > 0 && this.#init.host.connection(peer) === undefined && !this.#backingOff(peer)) void this.#dial(peer, addresses)
  }

  /** Dials once. @returns whether there is a connection now */
  async #dial(peer: string | undefined, addresses: string[]): Promise<boolean> {
    const { host, clock, random, logger } = this.#init
    const key = peer ?? addresses.join()
    const attempt = this.#attempts.get(key) ?? { failures: 0, next: 0, dialing: false }
    if (attempt.dialing) return false
    if (!this.#attempts.has(key) && this.#attempts.size >= MAX_TARGETS) this.#attempts.clear()
    this.#attempts.set(key, attempt)
    attempt.dialing = true
    try {
      const connection = await host.connect(peer, addresses, { signal: this.#aborting.signal })
      if (peer === undefined) this.#answered.set(key, connection.remotePeer.toString())
      attempt.failures = 0
      attempt.next = 0
      return true
    } catch (error) {
      attempt.failures++
      const backoff =
        error instanceof AdmissionError ? REFUSED_BACKOFF : Math.min(LAST_BACKOFF, FIRST_BACKOFF * 2 ** (attempt.failures - 1))
      attempt.next = clock.now() + backoff * (0.75 + 0.5 * random.float())
      if (!(error instanceof AbortedError)) logger.debug(`dial failed: ${(error as Error).message}`)
      return false
    } finally {
      attempt.dialing = false
    }
  }

  /** Something changed: look at once instead of at the next check. */
  check(): void {
    this.#cancelTimer()
    this.#cancelTimer = this.#init.clock.setTimer(0, () => this.#check())
  }

  /** Dials at once the peers whose dials have failed. Call it when the reason for the failures may be gone. */
  retry(): void {
    for (const attempt of this.#attempts.values()) attempt.next = 0
    this.#sought = Number.NEGATIVE_INFINITY
    this.check()
  }

  remember(peer: string, addresses: string[]): void {
    const { remembered, lost } = this.#init
    const bytes = encode(addresses)
    const known = remembered.get(peer)
    if (addresses.length > 0 && (known === undefined || Buffer.compare(known, bytes) !== 0)) {
      this.#write(() => {
        remembered.put(peer, bytes)
        lost.delete(peer)
      })
    }
  }

  forget(peer: string): void {
    const { remembered, lost } = this.#init
    this.#found.delete(peer)
    for (const kept of [remembered, lost]) if (kept?.get(peer) !== undefined) this.#write(() => kept.delete(peer))
  }

  /** The mesh has forgotten a member: it is looked for now and then. */
  lose(peer: string): void {
    const { remembered, lost } = this.#init
    const known = remembered.get(peer)
    if (known === undefined) return
    this.#write(() => {
      lost.put(peer, encode({ addresses: decode(known), since: Date.now() }))
      remembered.delete(peer)
    })
  }

  /** Members that the mesh has forgotten; those of long ago go. */
  #lost(): { peer: string; addresses: string[] }[] {
    const all = this.#init.lost.entries().map(([peer, bytes]) => ({ peer, ...(decode(bytes) as { addresses: string[]; since: number }) }))
    all.sort((a, b) => b.since - a.since)
    const kept = all.filter(({ since }, i) => i < MAX_LOST && Date.now() - since < LOST_TTL)
    for (const { peer } of all) if (!kept.some(k => k.peer === peer)) this.forget(peer)
    return kept
  }

  /** Tries some of those that may belong here and are in no view: the mesh may have come apart, or a port may be open by now. */
  #seek(wanted: readonly { peer: string }[]): void {
    const { host, clock, random } = this.#init
    if (clock.now() - this.#sought < SEEK_INTERVAL) return
    this.#sought = clock.now()
    const found = [...this.#found].map(([peer, addresses]) => ({ peer, addresses }))
    const known = new Set([host.peer, ...wanted.map(w => w.peer)])
    const unseen = [...this.remembered(), ...this.#lost(), ...found].filter(
      ({ peer }) => !known.has(peer) && host.connection(peer) === undefined
    )
    for (const { peer, addresses } of shuffle(unseen, random).slice(0, SEEK_AT_ONCE))
      if (!this.#backingOff(peer)) void this.#dial(peer, addresses)
  }

  /** A full disk keeps nobody from the mesh. */
  #write(change: () => void): void {
    try {
      change()
    } catch (error) {
      this.#init.logger.warn(`addresses of members cannot be written to the state folder: ${(error as Error).message}`)
    }
  }

  /** Members of earlier runs. */
  remembered(): { peer: string; addresses: string[] }[] {
    return this.#init.remembered.entries().map(([peer, bytes]) => ({ peer, addresses: decode(bytes) as string[] }))
  }

  #backingOff(key: string): boolean {
    const attempt = this.#attempts.get(key)
    return attempt !== undefined && (attempt.dialing || attempt.next > this.#init.clock.now())
  }

  #check(): void {
    if (this.#aborting.signal.aborted) return
    const { host, clock, random, peers } = this.#init
    for (const address of peers) {
      const named = peerOf(address)
      const there = named ?? this.#answered.get(address)
      if (there === host.peer || (there !== undefined && host.connection(there) !== undefined)) continue
      if (!this.#backingOff(named ?? address)) void this.#dial(named, [address])
    }
    const wanted = this.#init.wanted()
    if (wanted.length < FULL_MESH) for (const { peer, addresses } of wanted) this.#keep(peer, addresses)
    this.#seek(wanted)
    // Alone: a survivor of the last time may be anywhere among those we knew, first of all among those that were there lately.
    if (host.peers().length === 0) {
      for (const { peer, addresses } of [...shuffle(this.remembered(), random), ...shuffle(this.#lost(), random)].slice(0, 64))
        if (peer !== host.peer && !this.#backingOff(peer)) void this.#dial(peer, addresses)
    }
    this.#cancelTimer = clock.setTimer(CHECK_INTERVAL, () => this.#check())
  }

  #keep(peer: string, addresses: string[]): void {
    const { host, clock } = this.#init
    if (addresses.length === 0 || host.connection(peer) !== undefined || this.#backingOff(peer)) return
    if (host.peer > peer && !this.#attempts.has(peer)) {
      this.#attempts.set(peer, { failures: 0, next: clock.now() + YIELD, dialing: false })
      return
    }
    void this.#dial(peer, addresses)
  }
}

/** The peer id at the end of a multiaddr. */
export function peerOf(address: string): string | undefined {
  return /\/p2p\/(\w+)$/.exec(address)?.[1]
}
