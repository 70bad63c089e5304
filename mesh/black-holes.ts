import type { Connection } from '@libp2p/interface'
import { type Clock, type Logger, UnreachableError } from '../common/index.ts'
import { isClientMember } from './clients.ts'
import { echo, socketBytesRead } from './echo.ts'
import type { Host } from './host.ts'
import type { Membership } from './membership/index.ts'

const TICK_MS = 1000
/** A small mesh pauses between rounds, because each check opens a stream, which costs as much as several heartbeats. */
const MIN_ROUND_TICKS = 4
/** The size of a check. It is larger than an Ethernet frame, and small enough not to delay heartbeats on a slow link. */
const CHECK_BYTES = 2048
/** A check fails after this many ticks in which the connection has not received a single byte. */
const TIMEOUT_TICKS = 5
/** Both ends check a connection, so the peer may abort it first. That counts as a timeout after this many silent ticks. */
const PEER_TIMEOUT_TICKS = 3
/** Each unanswered check starts this many others per tick, so a node whose own link is broken soon checks all of its connections. */
const FANOUT = 4

export interface BlackHolesInit {
  host: Pick<Host, 'peer' | 'peers' | 'connection'>
  membership: Pick<Membership, 'alive' | 'member'>
  clock: Clock
  logger: Logger
  hostName(peer: string): string
  /** Called when a peer that was quarantined has passed a check. */
  onReleased(peer: string): void
}

/** A path between this node and a peer that delivers small packets and drops large ones. */
export interface BlackHole {
  peer: string
  /** The node that is at fault, which may be this one. It is absent if either end could be. */
  culprit?: string
  /** Names the hosts and says what to check. */
  message: string
}

interface Check {
  connection: Connection
  bytesRead: number
  silentTicks: number
  abort: AbortController
}

/**
 * Finds MTU black holes and keeps the affected hosts out of the mesh until they are repaired.
 *
 * A host that drops only large packets still answers heartbeats, so it looks alive and keeps its actors, its votes and its place in jobs.
 * But each of its TCP connections hangs as soon as a peer sends a large message, so it fails at random. This class turns that fault into
 * an ordinary partition, which every protocol already handles:
 *
 * 1. The node sends a large echo request over each of its connections in turn. In a black hole this blocks the connection, heartbeats
 *    included, and membership declares the host dead.
 * 2. The peer is then quarantined. A new connection to it succeeds, because the handshake is small, but no membership message is exchanged
 *    until a check passes. The host therefore stays dead and does not flap.
 * 3. A connection whose check fails is aborted, so that recovery does not wait for TCP's retransmission backoff.
 */
export class BlackHoles {
  readonly #init: BlackHolesInit
  readonly #checks = new Map<string, Check>()
  /** The quarantined peers, and whether each has connected again since then, which shows that small packets reach it. */
  readonly #quarantined = new Map<string, { reconnected: boolean; reported?: BlackHole }>()
  /** The connections that have passed a check. */
  readonly #passed = new WeakSet<Connection>()
  readonly #listeners = new Set<(hole: BlackHole) => void>()
  /** The peers that have not been checked in this round. */
  #round: string[] = []
  #cancelTick: () => void
  #ticksToNextRound = 0
  #stopped = false

  constructor(init: BlackHolesInit) {
    this.#init = init
    this.#cancelTick = init.clock.setTimer(TICK_MS, () => this.#tick())
  }

  /** Returns whether membership messages may be exchanged with a peer. It checks a new connection at once. */
  allows(peer: string): boolean {
    const connection = this.#init.host.connection(peer)
    if (connection !== undefined && !this.#passed.has(connection) && !this.#isClient(peer)) {
      // The peer may have been declared dead because of a black hole that another node ran into first.
      if (!this.#quarantined.has(peer) && this.#init.membership.member(peer)?.state === 'dead') {
        this.#quarantined.set(peer, { reconnected: false })
      }
      this.#check(peer)
    }
    return !this.#quarantined.has(peer)
  }

  /** Calls back once for each black hole, and again if the diagnosis changes. Returns a function that unsubscribes. */
  onFound(listener: (hole: BlackHole) => void): () => void {
    this.#listeners.add(listener)
    return () => this.#listeners.delete(listener)
  }

  stop(): void {
    this.#stopped = true
    this.#cancelTick()
    for (const check of this.#checks.values()) check.abort.abort()
  }

  #tick(): void {
    const { host, membership, clock } = this.#init
    // Ticks are counted instead of time, so that a pause of this process is not blamed on the peer.
    for (const [peer, check] of this.#checks) {
      const bytesRead = socketBytesRead(check.connection)
      // If only one direction is blocked, a quarantined peer keeps sending small messages. They do not show that the check progresses.
      const progress = bytesRead - check.bytesRead >= (this.#quarantined.has(peer) ? CHECK_BYTES : 1)
      check.silentTicks = progress ? 0 : check.silentTicks + 1
      check.bytesRead = bytesRead
      if (check.silentTicks >= TIMEOUT_TICKS || check.connection.status !== 'open') check.abort.abort()
    }
    const unanswered = [...this.#checks.keys()].filter(peer => !this.#quarantined.has(peer)).length
    this.#ticksToNextRound--
    if ((this.#round.length === 0 && this.#ticksToNextRound <= 0) || unanswered > 0) this.#refillRound()
    for (const peer of this.#round.splice(0, 1 + FANOUT * unanswered)) this.#check(peer)
    for (const peer of this.#quarantined.keys()) {
      if (host.connection(peer) !== undefined) this.#check(peer)
      else if (membership.member(peer) === undefined) this.#quarantined.delete(peer)
    }
    this.#cancelTick = clock.setTimer(TICK_MS, () => this.#tick())
  }

  #refillRound(): void {
    const { host, membership } = this.#init
    this.#ticksToNextRound = MIN_ROUND_TICKS
    const members = host.peers().filter(peer => membership.member(peer) !== undefined && !this.#isClient(peer))
    this.#round = [...new Set([...this.#round, ...members])].filter(peer => !this.#checks.has(peer))
  }

  /** A client that is busy would fail a check and lose its calls. It checks its connections from its own end. */
  #isClient(peer: string): boolean {
    return isClientMember(this.#init.membership.member(peer))
  }

  #check(peer: string): void {
    const connection = this.#init.host.connection(peer)
    if (connection === undefined || this.#checks.has(peer) || this.#stopped) return
    const quarantine = this.#quarantined.get(peer)
    if (quarantine !== undefined) quarantine.reconnected = true
    const check: Check = { connection, bytesRead: socketBytesRead(connection), silentTicks: 0, abort: new AbortController() }
    this.#checks.set(peer, check)
    echo(connection, CHECK_BYTES, check.abort.signal).then(
      () => this.#finish(peer, check, true),
      (error: Error) => {
        this.#init.logger.debug(`the check for large packets to ${peer} ended: ${error.message}`)
        // An error on a working connection, such as a stream limit, says nothing against the network.
        this.#finish(peer, check, connection.status === 'open' && !check.abort.signal.aborted)
      }
    )
  }

  #finish(peer: string, check: Check, passed: boolean): void {
    const { logger, hostName, onReleased } = this.#init
    this.#checks.delete(peer)
    if (this.#stopped) return
    const quarantine = this.#quarantined.get(peer)
    if (passed) {
      this.#passed.add(check.connection)
      if (quarantine?.reported !== undefined) logger.info(`large packets to and from ${hostName(peer)} get through again`)
      if (this.#quarantined.delete(peer)) onReleased(peer)
      return
    }
    check.connection.abort(new UnreachableError('the peer did not answer a check with large packets'))
    if (quarantine === undefined) this.#quarantined.set(peer, { reconnected: false })
    else if (check.silentTicks >= PEER_TIMEOUT_TICKS) {
      const hole = this.#diagnose(peer)
      // When the network recovers, the peer may be alive again before the last failed check ends. That is no new diagnosis.
      if (quarantine.reported !== undefined && hole.culprit === undefined) return
      const known = [...this.#quarantined.values()].some(other => other.reported?.message === hole.message)
      quarantine.reported = hole
      if (known) return
      logger.warn(hole.message)
      for (const listener of this.#listeners) listener(hole)
    }
  }

  #diagnose(peer: string): BlackHole {
    const { host, membership, hostName } = this.#init
    const alive = membership.alive()
    const reachesOthers = alive.some(other => other !== host.peer && !this.#quarantined.has(other))
    const failing = [...this.#quarantined.values()].filter(other => other.reconnected).length
    // A peer that is still alive answers the heartbeats of other members, so only this one path is broken.
    const culprit = alive.includes(peer) ? undefined : reachesOthers ? peer : failing > 1 ? host.peer : undefined
    if (culprit === undefined) {
      const hosts = `${hostName(host.peer)} and ${hostName(peer)}`
      return { peer, message: `large packets between ${hosts} are dropped while small ones pass. Check the MTU and firewall of both hosts` }
    }
    const advice = 'Check its MTU and firewall. It rejoins by itself when large packets get through again'
    return { peer, culprit, message: `evicted ${hostName(culprit)}: it drops large packets while small ones pass. ${advice}` }
  }
}
