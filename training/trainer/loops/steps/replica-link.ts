import pLimit from 'p-limit'
import { invariant } from '../../../../common/index.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import { transferName } from '../../../collectives/collective.ts'
import type { ReplicaLink } from '../../../spec/parts.ts'
import { encodeMessage } from '../../network/messages.ts'
import type { SessionInit } from '../../session/session.ts'
import { withChannel } from '../with-channel.ts'

/** How much data of one part is taken in before the engine asks for it. */
const READ_AHEAD_BYTES = 64 * 2 ** 20
/** Further sends to a part wait for their turn, which keeps them within the limits of a channel. */
const MAX_OPEN_SENDS = 256

export interface ChannelLinkInit extends Pick<SessionInit, 'peers' | 'coordinator'>, Pick<ReplicaLink, 'folder' | 'spansNodes' | 'signal'> {
  generation: number
  /** The trainers of the replica, by part. */
  mates: readonly string[]
}

/** The traffic with one other part. */
class Route {
  readonly trainer: string
  readonly inTurn = pLimit(MAX_OPEN_SENDS)
  /** The numbers of transfers that have been started in each direction. They name the transfers. */
  sent = 0
  received = 0
  /** The lengths of the transfers that the part has announced, and that have not been started. */
  readonly announced: number[] = []
  /** The transfers that have been started before the engine asked for them. */
  readonly ahead: { length: number; data: Promise<Uint8Array> }[] = []
  /** The calls of `receive` that have no transfer yet. */
  readonly waiting: PromiseWithResolvers<Uint8Array>[] = []

  constructor(trainer: string) {
    this.trainer = trainer
  }
}

/** Implements {@link ReplicaLink} on bulk channels. A message announces the length of each transfer, because its receiver must know it. */
export class ChannelLink implements ReplicaLink {
  readonly folder: string
  readonly spansNodes: boolean
  readonly signal: AbortSignal
  readonly #init: ChannelLinkInit
  readonly #routes: Route[]

  constructor(init: ChannelLinkInit) {
    this.#init = init
    this.folder = init.folder
    this.spansNodes = init.spansNodes === true
    this.signal = init.signal
    this.#routes = init.mates.map(trainer => new Route(trainer))
    this.signal.addEventListener('abort', () => {
      for (const { reject } of this.#routes.flatMap(route => route.waiting.splice(0))) reject(this.signal.reason)
    })
  }

  async send(part: number, data: Uint8Array): Promise<void> {
    const { generation, signal } = this.#init
    const route = this.#routeTo(part)
    await route.inTurn(() =>
      this.#transfer(route, route.sent++, async (channel, id) => {
        channel.message(encodeMessage({ type: 'replica', generation, topic: 'data', value: data.length }))
        if (data.length > 0) await channel.send(id, data, { signal })
      })
    )
  }

  async receive(part: number): Promise<Uint8Array> {
    this.signal.throwIfAborted()
    const route = this.#routeTo(part)
    const call = Promise.withResolvers<Uint8Array>()
    route.waiting.push(call)
    this.#advance(route)
    return await call.promise
  }

  /** Handles the announcement of a transfer. */
  announced(trainer: string, length: number): void {
    const route = this.#routes.find(route => route.trainer === trainer)
    if (route === undefined || this.signal.aborted) return
    route.announced.push(length)
    this.#advance(route)
  }

  #routeTo(part: number): Route {
    const route = this.#routes[part]
    invariant(route !== undefined && route.trainer !== this.#init.peers.self, `part ${part} is another part of the replica`)
    return route
  }

  /** Hands transfers to the calls that wait for them, and starts those for which there is a call or room. */
  #advance(route: Route): void {
    const { announced, ahead, waiting } = route
    for (;;) {
      while (waiting.length > 0 && ahead.length > 0) waiting.shift()!.resolve(ahead.shift()!.data)
      const [length] = announced
      if (length === undefined) return
      if (waiting.length === 0 && ahead.reduce((sum, transfer) => sum + transfer.length, length) > READ_AHEAD_BYTES) return
      announced.shift()
      const into = new Uint8Array(length)
      const receiving = this.#transfer(route, route.received++, async (channel, id) => {
        if (length > 0) await channel.receive(id, into, { signal: this.signal })
      })
      const data = receiving.then(() => into)
      // The call of `receive` gets the error, unless the generation ends before that call.
      data.catch(() => {})
      ahead.push({ length, data })
    }
  }

  async #transfer({ trainer }: Route, index: number, run: (channel: BulkChannel, id: string) => Promise<void>): Promise<void> {
    const id = transferName(this.#init.generation, `link/${index}`)
    await withChannel(this.#init, this.signal, trainer, channel => run(channel, id)).catch(() => this.signal.throwIfAborted())
  }
}
