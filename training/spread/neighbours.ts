/** Connects a trainer to the neighbours that its script has chosen. python/gradmesh_engine/spread/exchange/neighbours.py uses them. */
import { UnreachableError } from '../../common/index.ts'
import type { BulkChannel, BulkEndpoint } from '../../mesh/bulk/index.ts'
import { pythonMessage, Stream } from './streams/stream.ts'

/** What the link sends both trainers. One of them is told to dial. */
export interface NeighbourNote {
  edge: number
  peer: string
  dial?: { name: string; endpoints: string[] }
}

export interface NeighboursInit {
  endpoint: BulkEndpoint
  /** The peer id of the script's link, which stays allowed. */
  link: string
  /** The name of the trainer's Unix socket. */
  socket: string
  warn(line: string): void
}

export class Neighbours {
  readonly #init: NeighboursInit
  /** The edge that each peer may open. */
  readonly #edges = new Map<string, { edge: number; dials: boolean }>()
  readonly #streams = new Map<string, Stream>()
  readonly #unreachable = new Set<string>()
  readonly #unsubscribe: () => void

  constructor(init: NeighboursInit) {
    this.#init = init
    this.#unsubscribe = init.endpoint.onChannel(channel => this.#serve(channel))
  }

  take({ edge, peer, dial }: NeighbourNote): void {
    const { endpoint, warn } = this.#init
    // The script asks only if it has given up the previous edge, so a channel that is still open is dropped.
    this.#edges.delete(peer)
    this.#allow()
    this.#edges.set(peer, { edge, dials: dial !== undefined })
    this.#allow()
    if (dial === undefined) return
    endpoint.connect(peer, dial.endpoints).catch(error => {
      if (this.#edges.get(peer)?.edge !== edge || this.#unreachable.has(peer)) return
      this.#unreachable.add(peer)
      warn(`another trainer cannot reach ${dial.name}, so that one exchanges with the script itself (${error.message.replace(peer, 'it')})`)
    })
  }

  close(): void {
    this.#unsubscribe()
    this.#edges.clear()
    for (const stream of this.#streams.values()) stream.close(new UnreachableError('its script has left'))
  }

  #allow(): void {
    this.#init.endpoint.allow(peer => peer === this.#init.link || this.#edges.has(peer))
  }

  #serve(channel: BulkChannel): void {
    const { peer } = channel
    const wanted = this.#edges.get(peer)
    if (wanted === undefined) return
    const [{ edge, dials }, { endpoint, socket }] = [wanted, this.#init]
    const stream = new Stream(channel, { endpoint, dials }, { socket, first: pythonMessage({ type: 'Neighbour', edge }) })
    this.#streams.set(peer, stream)
    void stream.ended.then(() => {
      if (this.#streams.get(peer) === stream) this.#streams.delete(peer)
      if (this.#edges.get(peer) === wanted) this.#edges.delete(peer)
    })
  }
}
