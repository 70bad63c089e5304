import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { invariant, MalformedError, orAborted, UnreachableError } from '../../../common/index.ts'
import { decodeChecked } from '../../decode-checked.ts'
import { MAX_DETAILS_BYTES, UPGRADE_TIMEOUT_MS } from '../limits.ts'
import type { LinkAttempt, RingLink } from '../transports/ring-link.ts'
import { RingTransport } from '../transports/ring-transport.ts'
import { ExtraLinks } from './extra-links.ts'
import { encodeFrame, FrameType } from './frames.ts'
import { RetrySchedule } from './retry-core.ts'
import type { Wire } from './wire.ts'

/** A transport that is faster than the stream and is available on this machine. */
export interface FastTransport {
  readonly kind: 'rdma' | 'shm'
  /** How long it may take to establish a link, in milliseconds. @default UPGRADE_TIMEOUT_MS */
  readonly limit?: number
  /** How long a channel that has fallen back to its stream first waits before it tries this transport again. @default forever */
  readonly retryAfterMs?: number | undefined
  /** Describes this side's support to the peer, in at most 256 characters. */
  readonly proposal: string
  /** Returns whether this transport can reach a peer whose proposal is `theirs`. */
  suits(theirs: string): boolean
  /** Returns the transports to try, in order, after this one has failed. Both sides must return the same number of them. */
  fallbacks?(theirs: string): FastTransport[]
  /** @param first - true on exactly one of the two sides */
  begin(peer: string, first: boolean): Promise<LinkAttempt>
}

/** Called when a channel changes its transport. @param reason - why a faster transport was abandoned */
export type TransportListener = (kind: 'rdma' | 'shm' | 'stream', reason?: Error) => void

const proposals = z.record(z.string().max(16), z.string().max(256))
/** Beside the transports, a proposal has this key. Its value is `DORMANT` if its side wants a dormant channel. */
const LARGE_GROUPS = 'large-groups'
const DORMANT = 'dormant'

interface UpgradeInit {
  wire: Wire
  peer: string
  first: boolean
  /** This side's transports, fastest first. The order must be the same on every machine. */
  transports: readonly FastTransport[]
  /** Whether to wait with each link until it is needed, if the peer agrees. */
  dormant?: boolean
  onChange: TransportListener
  /** Called once, when the channel is first awake. */
  onFirstUse?(): void
}

type LeaveFrame = typeof FrameType.left | typeof FrameType.renewed

interface Attempt {
  readonly number: number
  readonly transport: FastTransport
  /** Whether this attempt replaces a working link of the same transport. */
  readonly renews: boolean
  readonly details: PromiseWithResolvers<Uint8Array>
  readonly over: AbortController
  ring: RingTransport | undefined
  /** A link that this side could not complete. It stays until the peer has left too, which would otherwise blame the missing memory. */
  failedLink?: LinkAttempt
  readySent: boolean
  peerReady: boolean
  switched: boolean
  /** Whether the next attempt starts from the first candidate of a retry, however this one ends. */
  precedesRetry?: boolean
  /** The frame with which this side has ended the attempt. */
  left: LeaveFrame | undefined
  timer: NodeJS.Timeout
}

/**
 * Negotiates the fastest transport between two trainers and switches the wire to it. Each side proposes its transports once. Both then try
 * the common ones in the same order, one at a time, and fail over to the next when one fails. The stream comes last. All negotiation goes
 * over the encrypted stream, including the tokens that authenticate the peer on the faster transport.
 *
 * Once all have failed, the first side starts retries. During one, the channel counts as staying on its stream until the link has worked.
 * A channel that works on a fallback, such as half of its rails, leaves that from time to time to try the others again.
 */
export class TransportUpgrade {
  readonly extraLinks: ExtraLinks
  readonly #wire: Wire
  readonly #peer: string
  readonly #first: boolean
  readonly #transports: readonly FastTransport[]
  readonly #onChange: TransportListener
  /** The current transport, followed by the remaining candidates. The list is the same on both sides. */
  #candidates: FastTransport[] | undefined
  #attempt: Attempt | undefined
  /** The candidates of a retry. */
  #retryable: FastTransport[] = []
  readonly #retries = new RetrySchedule()
  #retryTimer: NodeJS.Timeout | undefined
  /** The retries of a channel that works on a fallback. Renewing the link does not restart their timer. */
  readonly #returns = new RetrySchedule()
  #returnTimer: NodeJS.Timeout | undefined
  #isRetrying = false
  #waitsForUse: boolean
  #onFirstUse: (() => void) | undefined
  /** The attempt with which a dormant channel continues. */
  #deferred: { number: number; renews: boolean } | undefined
  #ended = false

  constructor(init: UpgradeInit) {
    this.#waitsForUse = init.dormant ?? false
    this.#onFirstUse = init.onFirstUse
    this.#wire = init.wire
    this.#peer = init.peer
    this.#first = init.first
    this.#transports = init.transports
    this.#onChange = init.onChange
    this.#wire.onUpgradeFrame = (type, handle, value, body) => this.#frame(type, handle, value, body)
    this.extraLinks = new ExtraLinks(init.peer, (id, details) => this.#wire.sendNow(encodeFrame(FrameType.extraLink, 0, id, details)))
    const own = Object.fromEntries(this.#transports.map(({ kind, proposal }) => [kind, proposal]))
    own[LARGE_GROUPS] = init.dormant ? DORMANT : ''
    // A trainer of release 0.9.0 takes part in retries only if it finds this key.
    own['retries'] = ''
    this.#noteDemand()
    // The proposal is queued, because the acceptance may still be waiting in the queue and must go first.
    this.#wire.control(encodeFrame(FrameType.proposal, 0, 0, encode(own)))
  }

  /** Whether this channel has settled on the stream. It leaves it again only through a retry, and not during a negotiation. */
  get streamOnly(): boolean {
    return this.#candidates?.length === 0 || (this.#isRetrying && !this.#attempt?.readySent)
  }

  /**
   * Revokes the peer's access to this side's ring and recreates the link with new endpoints, registrations, keys and tokens. Frames use the
   * stream meanwhile. It does nothing unless this side has switched to RDMA.
   */
  renew(): void {
    const attempt = this.#attempt
    if (attempt?.switched && attempt.transport.kind === 'rdma') this.#leave(attempt)
  }

  /** Call this when the wire has ended. */
  end(): void {
    this.#ended = true
    clearTimeout(this.#retryTimer)
    clearTimeout(this.#returnTimer)
    this.extraLinks.update({ hasEnded: true })
    const attempt = this.#attempt
    this.#attempt = undefined
    if (!attempt) return
    clearTimeout(attempt.timer)
    attempt.over.abort()
    attempt.ring?.close()
    attempt.failedLink?.abandon()
  }

  #frame(type: number, handle: number, value: number, body: Uint8Array): void {
    if (type === FrameType.proposal) {
      if (this.#candidates) throw new MalformedError(`bulk: ${this.#peer} sent its transport proposal twice`)
      const theirs = decodeChecked(proposals, body, `bulk: ${this.#peer} sent a malformed transport proposal`)
      this.#candidates = this.#transports.flatMap(transport => {
        const proposal = theirs[transport.kind]
        return proposal !== undefined && transport.suits(proposal) ? [transport, ...(transport.fallbacks?.(proposal) ?? [])] : []
      })
      this.#retryable = this.#candidates.filter(({ retryAfterMs }) => retryAfterMs !== undefined)
      // A host has few trainers, and their votes should not take the network.
      this.#waitsForUse &&= theirs[LARGE_GROUPS] === DORMANT && !this.#candidates.some(({ kind }) => kind === 'shm')
      this.#nextWhenNeeded(1, false)
      return
    }
    if (type === FrameType.wake) {
      this.#wake()
      return
    }
    if (type === FrameType.extraLink) {
      this.extraLinks.receive(value, body)
      return
    }
    if (type === FrameType.retry) {
      if (this.#first || (this.#attempt && this.#attempt.number !== handle) || this.#retryable.length === 0)
        throw new MalformedError(`bulk: ${this.#peer} retried a transport unexpectedly`)
      if (this.#attempt) this.#attempt.precedesRetry = true
      else this.#retry(handle)
      return
    }
    const attempt = this.#attempt
    if (attempt?.number !== handle)
      throw new MalformedError(`bulk: ${this.#peer} referred to transport upgrade ${handle}, which is not in progress`)
    switch (type) {
      case FrameType.details:
        attempt.details.resolve(body)
        break
      case FrameType.ready:
        attempt.peerReady = true
        this.#switchToRing(attempt)
        break
      case FrameType.switched:
        // This side has already left the attempt and no longer reads from it. The peer is about to learn that.
        if (attempt.left) break
        if (!attempt.readySent) throw new MalformedError(`bulk: ${this.#peer} switched to a transport before this side was ready`)
        invariant(attempt.ring, 'a ready attempt has a ring transport')
        attempt.ring.read()
        break
      case FrameType.renewed:
        this.#leave(attempt)
        this.#onLeft(attempt, value, attempt.left === FrameType.renewed)
        break
      default:
        this.#leave(attempt, new UnreachableError(`bulk: ${this.#peer} abandoned ${attempt.transport.kind}`))
        this.#onLeft(attempt, value, false)
    }
  }

  /** A transfer may begin while the channel is about to become dormant. */
  #noteDemand(): void {
    if (!this.#waitsForUse) return
    this.#wire.onDemand = () => {
      this.#wire.onDemand = undefined
    }
  }

  #nextWhenNeeded(number: number, renews: boolean): void {
    this.#deferred = { number, renews }
    if (!this.#waitsForUse) return void this.#wake()
    const wake = () => {
      this.#wire.sendNow(encodeFrame(FrameType.wake))
      this.#wake()
    }
    // This side's proposal may still be in the queue, and must go first.
    if (this.#wire.onDemand === undefined) queueMicrotask(() => this.#wire.onDemand?.())
    this.#wire.onDemand = wake
    this.extraLinks.update({ wake })
  }

  /** It does nothing if the channel is awake, because both sides may need it at once. */
  #wake(): void {
    const deferred = this.#deferred
    if (deferred === undefined) return
    this.#deferred = undefined
    this.extraLinks.update({ wake: undefined })
    this.#onFirstUse?.()
    this.#onFirstUse = undefined
    this.#next(deferred.number, deferred.renews)
  }

  #scheduleRetry(number: number): void {
    const [transport] = this.#retryable
    const waitMs = this.#first && transport ? this.#retries.failed(performance.now(), transport.retryAfterMs!) : undefined
    if (waitMs === undefined) return
    this.#retryTimer = setTimeout(() => {
      this.#wire.sendNow(encodeFrame(FrameType.retry, number))
      this.#retry(number)
    }, waitMs).unref()
  }

  /** Call it when the channel has switched to a transport. */
  #scheduleReturn(isFallback: boolean): void {
    const [transport] = this.#retryable
    if (!this.#first || !transport) return
    if (!isFallback) {
      this.#returns.works(performance.now())
      clearTimeout(this.#returnTimer)
      this.#returnTimer = undefined
    } else if (this.#returnTimer === undefined) {
      const waitMs = this.#returns.failed(performance.now(), transport.retryAfterMs!)
      if (waitMs !== undefined) this.#returnTimer = setTimeout(() => this.#leaveFallback(), waitMs).unref()
    }
  }

  #leaveFallback(): void {
    const attempt = this.#attempt
    if (!attempt?.switched || attempt.left || this.extraLinks.isNegotiating) {
      this.#returnTimer!.refresh()
      return
    }
    this.#returnTimer = undefined
    attempt.precedesRetry = true
    this.#wire.sendNow(encodeFrame(FrameType.retry, attempt.number))
    this.#leave(attempt)
  }

  #retry(number: number): void {
    this.#candidates = [...this.#retryable]
    this.#isRetrying = true
    this.#next(number)
  }

  #next(number: number, renews = false): void {
    this.#wire.onDemand = undefined
    const transport = this.#candidates?.[0]
    if (!transport || this.#isRetrying) this.extraLinks.update({ transport: 'stream' })
    if (this.#ended) return
    if (!transport) {
      this.#scheduleRetry(number)
      return
    }
    const limit = transport.limit ?? UPGRADE_TIMEOUT_MS
    const attempt: Attempt = {
      number,
      transport,
      renews,
      details: Promise.withResolvers(),
      over: new AbortController(),
      ring: undefined,
      readySent: false,
      peerReady: false,
      switched: false,
      left: undefined,
      timer: setTimeout(
        () => this.#leave(attempt, new UnreachableError(`bulk: no answer over ${transport.kind} within ${limit / 1000} s`)),
        limit
      )
    }
    attempt.timer.unref()
    this.#attempt = attempt
    this.#make(attempt).catch(error => this.#leave(attempt, error))
  }

  async #make(attempt: Attempt): Promise<void> {
    const { transport, number } = attempt
    const { signal } = attempt.over
    const made = await transport.begin(this.#peer, this.#first)
    let link: RingLink | undefined
    try {
      signal.throwIfAborted()
      if (made.details.length > MAX_DETAILS_BYTES)
        throw new MalformedError(`bulk: the connection details for ${transport.kind} are too long`)
      this.#wire.sendNow(encodeFrame(FrameType.details, number, 0, made.details))
      const theirs = await orAborted(attempt.details.promise, 'the transport upgrade', signal)
      link = await made.complete(theirs, signal)
      signal.throwIfAborted()
      if (this.#isRetrying && this.extraLinks.isNegotiating) throw new UnreachableError('bulk: the stream is carrying keys')
    } catch (error) {
      if (link) link.close()
      else if (signal.aborted) made.abandon()
      else attempt.failedLink = made
      throw error
    }
    const ring = new RingTransport(transport.kind, this.#peer, link, {
      frame: frame => this.#wire.onRingFrame(frame),
      writable: () => this.#wire.wake(),
      failed: error => this.#leave(attempt, error),
      violated: error => this.#wire.fail(error)
    })
    attempt.ring = ring
    attempt.readySent = true
    this.extraLinks.update({ transport: undefined })
    this.#wire.setRing(ring)
    this.#wire.sendNow(encodeFrame(FrameType.ready, number))
    this.#switchToRing(attempt)
  }

  #switchToRing(attempt: Attempt): void {
    if (attempt.switched || attempt.left || !attempt.readySent || !attempt.peerReady) return
    attempt.switched = true
    this.#isRetrying = false
    this.#retries.works(performance.now())
    clearTimeout(attempt.timer)
    this.#wire.sendNow(encodeFrame(FrameType.switched, attempt.number))
    this.#wire.switchToRing()
    const { kind } = attempt.transport
    const begin = () => attempt.transport.begin(this.#peer, this.#first)
    const isFallback = !this.#transports.includes(attempt.transport)
    this.#scheduleReturn(isFallback)
    this.extraLinks.update({ transport: { kind, isFallback, begin, giveUp: reason => this.#leave(attempt, reason) } })
    this.#onChange(kind)
  }

  /** Ends an attempt at any stage and tells the peer how many frames were received. @param reason - undefined for a renewal */
  #leave(attempt: Attempt, reason?: Error): void {
    if (attempt.left || this.#ended || this.#attempt !== attempt) return
    // A failed renewal is retried once, so that a single error does not disable a transport that worked.
    const again = reason === undefined || (attempt.renews && !attempt.switched)
    if (reason === undefined) this.#noteDemand()
    attempt.left = again ? FrameType.renewed : FrameType.left
    clearTimeout(attempt.timer)
    attempt.over.abort(reason)
    this.extraLinks.update({ transport: undefined })
    attempt.ring?.stop()
    if (attempt.switched) {
      this.#wire.hold()
      // Until the peer answers, no frames are sent and the peer's key stays valid.
      const limit = 2 * (attempt.transport.limit ?? UPGRADE_TIMEOUT_MS)
      const silent = `bulk: ${this.#peer} did not leave ${attempt.transport.kind} within ${limit / 1000} s`
      attempt.timer = setTimeout(() => this.#wire.fail(new UnreachableError(silent)), limit).unref()
    }
    this.#wire.sendNow(encodeFrame(attempt.left, attempt.number, attempt.ring?.received ?? 0))
    if (!this.#isRetrying) this.#onChange('stream', again ? undefined : reason)
  }

  /** Fails over after both sides have left. @param renewed - whether both asked to renew. Both sides compute the same value. */
  #onLeft(attempt: Attempt, received: number, renewed: boolean): void {
    const { ring } = attempt
    clearTimeout(attempt.timer)
    if (attempt.precedesRetry) this.#candidates = [...this.#retryable]
    else if (!renewed) this.#candidates!.shift()
    if (attempt.switched) this.#wire.failOver(ring!.lost(received))
    this.#wire.setRing(undefined)
    ring?.close()
    attempt.failedLink?.abandon()
    this.#attempt = undefined
    if (renewed && !attempt.precedesRetry) this.#nextWhenNeeded(attempt.number + 1, attempt.switched)
    else this.#next(attempt.number + 1)
  }
}
