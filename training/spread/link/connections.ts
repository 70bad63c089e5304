import { type Logger, silentLogger, UnreachableError } from '../../../common/index.ts'
import { version } from '../../../jobs/version.ts'
import type { Identity } from '../../../mesh/index.ts'
import { openEndpoint } from '../../trainer/network/endpoint.ts'
import type { NeighbourNote } from '../neighbours.ts'
import { pythonMessage, Stream } from '../streams/stream.ts'
import type { SpreadTrainer, SpreadView } from '../types.ts'
import type { Pairing } from './messages.ts'

/** The delay before a trainer that could not be reached is dialed again. It doubles with each failure. */
const RETRY_MS = 1000
const MAX_RETRY_MS = 60_000
/** What a link listens on if its node is on another machine. */
const ANY_ADDRESS = ['/ip4/0.0.0.0/tcp/0', '/ip6/::/tcp/0']

export interface ConnectionsInit {
  identity: Identity
  /** The name of the script's Unix socket. */
  socket: string
  /** The most trainers to connect. */
  most: number
  isNodeLocal: boolean
  certify(): Promise<NonNullable<SpreadView['admission']>>
  onJoined(trainer: SpreadTrainer): void
  onLost(trainer: SpreadTrainer, reason: Error): void
  onUnreachable(trainer: SpreadTrainer, error: Error): void
}

/** Connects a script to the trainers of one job. */
export class Connections {
  readonly #init: ConnectionsInit
  readonly #network: ReturnType<typeof openEndpoint>
  /** The trainers that are connected, or being dialed. */
  readonly #streams = new Map<string, Stream | undefined>()
  /** The view lists only the trainers that wait for a connection. */
  readonly #connected = new Map<string, SpreadTrainer>()
  readonly #failures = new Map<string, { count: number; retryAt: number }>()
  #view: SpreadView
  #isClosed = false

  constructor(init: ConnectionsInit, view: SpreadView & Required<Pick<SpreadView, 'admission'>>, logger: Logger = silentLogger) {
    this.#init = init
    this.#view = view
    const admissions = [view.admission]
    const node = {
      async certify() {
        const { mesh, certificate } = admissions.pop() ?? (await init.certify())
        return { mesh, certificate: Buffer.from(certificate, 'base64') }
      },
      // Only the trainers that the node lists get a channel, and it lists none of a revoked member.
      verify: async () => {},
      relays: async (peer: string) => {
        const { relays, trainers } = this.#view
        const listed = trainers.find(({ trainer }) => trainer === peer)
        return listed === undefined
          ? relays
          : { ...relays, relays: listed.relays, own: relays.own ?? (listed.relays.length > 0 ? [] : null) }
      }
    }
    this.#network = openEndpoint({ listen: init.isNodeLocal ? view.admission.listen : ANY_ADDRESS }, init.identity, node, logger)
    // `update` reports the error.
    this.#network.catch(() => {})
  }

  /** Dials the trainers that have no connection. @throws if this process cannot listen */
  async update(view: SpreadView): Promise<void> {
    this.#view = view
    const { endpoint } = await this.#network
    endpoint.allow(peer => this.#streams.has(peer))
    for (const trainer of view.trainers) {
      const id = trainer.trainer
      const failures = this.#failures.get(id) ?? { count: 0, retryAt: 0 }
      if (this.#isClosed || this.#streams.has(id) || this.#streams.size >= this.#init.most || performance.now() < failures.retryAt) continue
      this.#streams.set(id, undefined)
      void this.#serve(trainer)
        .catch(error => {
          if (++failures.count === 2 && !this.#isClosed) this.#init.onUnreachable(trainer, error)
        })
        .then(() => {
          this.#streams.delete(id)
          this.#connected.delete(id)
          this.#failures.set(id, { ...failures, retryAt: performance.now() + Math.min(MAX_RETRY_MS, RETRY_MS * 2 ** failures.count) })
        })
    }
  }

  /** Tells two trainers to connect. The script asks again if they do not. */
  pair({ edge, above, below }: Pairing): void {
    const dialed = this.#connected.get(below)
    if (dialed === undefined) return
    this.#streams.get(below)?.sendNote({ edge, peer: above } satisfies NeighbourNote)
    this.#streams
      .get(above)
      ?.sendNote({ edge, peer: below, dial: { name: dialed.name, endpoints: dialed.endpoints } } satisfies NeighbourNote)
  }

  async close(reason: string): Promise<void> {
    this.#isClosed = true
    for (const stream of this.#streams.values()) stream?.close(new UnreachableError(reason))
    // A network that has not opened has been reported.
    await this.#network.then(
      network => network.close(),
      () => {}
    )
  }

  async #serve(trainer: SpreadTrainer): Promise<void> {
    const { endpoint } = await this.#network
    const channel = await endpoint.connect(trainer.trainer, trainer.endpoints)
    const first = pythonMessage({
      type: 'Introduction',
      trainer: trainer.trainer,
      name: trainer.name,
      host: trainer.host,
      release: version
    })
    const stream = new Stream(channel, { endpoint, dials: true }, { socket: this.#init.socket, first, hasSums: true })
    this.#streams.set(trainer.trainer, stream)
    this.#connected.set(trainer.trainer, trainer)
    this.#init.onJoined(trainer)
    this.#init.onLost(trainer, await stream.ended)
  }
}
