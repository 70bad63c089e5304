import { EventEmitter, once } from 'node:events'
import { UnreachableError } from '../../../common/index.ts'
import type { LinkAttempt, RingLink } from '../transports/ring-link.ts'

/** A further link over a channel's transport, for use by another protocol. Its owner must close it. It does not fail over. */
export interface ExtraLink {
  kind: 'rdma' | 'shm'
  link: RingLink
  /** Makes the channel leave this transport too, unless it has renewed its own link in the meantime. */
  giveUp(reason: Error): void
  /** Whether it has only some of the rails, although the channel has returned to all. */
  isOutdated(): boolean
}

/** The transport to which a channel has switched. */
export interface SettledTransport extends Omit<ExtraLink, 'link' | 'isOutdated'> {
  /** Whether it is one of another transport's fallbacks. */
  isFallback: boolean
  begin(): Promise<LinkAttempt>
}

/** Opens extra links to a channel's peer. Each method rejects if the channel closes or the signal is aborted. */
export interface ExtraLinkFactory {
  /**
   * Waits until the channel has chosen its transport, and opens a link over it. Both sides must call it with the same id.
   *
   * @param negotiated - a channel that is on its stream stays there until this is aborted, so that it can carry keys
   * @returns undefined if the channel stays on its stream
   */
  open(id: number, signal: AbortSignal, negotiated?: AbortSignal): Promise<ExtraLink | undefined>
}

interface State {
  /** It is set while the channel is dormant. */
  wake?: (() => void) | undefined
  /** It is absent while the channel tries a transport. */
  transport?: SettledTransport | 'stream' | undefined
  hasEnded?: boolean
}

export class ExtraLinks implements ExtraLinkFactory {
  readonly #peer: string
  readonly #send: (id: number, details?: Uint8Array) => void
  readonly #state: State = {}
  readonly #events = new EventEmitter()
  /** The peer's latest details by id. It can be one link ahead of this side. They are empty if it has no end of that link. */
  readonly #received = new Map<number, Uint8Array>()
  #negotiated: AbortSignal | undefined

  /** @param send - must use the encrypted stream, because the details contain keys and tokens */
  constructor(peer: string, send: (id: number, details?: Uint8Array) => void) {
    this.#peer = peer
    this.#send = send
  }

  /** Whether a caller of {@link open} relies on a channel that is on its stream to stay there. */
  get isNegotiating(): boolean {
    return this.#negotiated?.aborted === false
  }

  update(change: State): void {
    Object.assign(this.#state, change)
    this.#events.emit('change')
  }

  receive(id: number, details: Uint8Array): void {
    this.#received.delete(id)
    if (this.#received.set(id, details).size > 2) this.#received.delete(this.#received.keys().next().value!)
    this.#events.emit('change')
  }

  async open(id: number, signal: AbortSignal, negotiated?: AbortSignal): Promise<ExtraLink | undefined> {
    this.#negotiated = negotiated && AbortSignal.any([signal, negotiated])
    const transport = await this.#until(state => {
      state.wake?.()
      return state.transport
    }, signal)
    if (transport === 'stream') return void this.#send(id)
    const { kind, giveUp } = transport
    const attempt = await transport.begin().catch(error => {
      if (!signal.aborted) this.#send(id)
      throw error
    })
    try {
      // These details would replace those of a later link.
      signal.throwIfAborted()
      this.#send(id, attempt.details)
      const theirs = await this.#until(() => this.#received.get(id), signal)
      this.#received.delete(id)
      if (theirs.length === 0) throw new UnreachableError(`bulk: ${this.#peer} cannot open another link over ${kind}`)
      const isOutdated = () => transport.isFallback && typeof this.#state.transport === 'object' && !this.#state.transport.isFallback
      return { kind, giveUp, isOutdated, link: await attempt.complete(theirs, signal) }
    } catch (error) {
      attempt.abandon()
      throw error
    }
  }

  async #until<T>(read: (state: State) => T | undefined, signal: AbortSignal): Promise<T> {
    for (;;) {
      signal.throwIfAborted()
      if (this.#state.hasEnded) throw new UnreachableError(`bulk: the channel to ${this.#peer} has closed`)
      const value = read(this.#state)
      if (value !== undefined) return value
      await once(this.#events, 'change', { signal })
    }
  }
}
