import { encode } from '@ipld/dag-cbor'
import pLimit from 'p-limit'
import { z } from 'zod'
import { MalformedError, NotDeliveredError, NotFoundError, OverloadedError } from '../../common/index.ts'
import { type CallChannels, decodeChecked } from '../../mesh/index.ts'
import { availableMemory } from '../../native/index.ts'
import { allocateSegments, LargePayload, MAX_ARRAY_BYTES, type Payload, sizeOf } from '../payload.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { recycleSegments } from '../spare-segments.ts'
import { chunksOf, download } from '../transfer.ts'

/** Announces segments. The reply says that all of them have arrived. */
const PUT_PROTOCOL = '/gradmesh/actor-arrays/1.0.0'
/** Streams announced segments to a node that has no channel to their sender. */
const READ_PROTOCOL = '/gradmesh/actor-arrays-read/1.0.0'

/** The most bytes that a node holds of arrays that are arriving, or whose calls it has not answered. */
const MAX_HELD_BYTES = 4 * MAX_ARRAY_BYTES
/** Measuring the free memory reads several files, which only a transfer of this size repays. */
const MEASURED_BYTES = 32 * 2 ** 20
/** Arrays are dropped if their call or reply has not followed them after this long. */
const UNCLAIMED_TIMEOUT_MS = 30_000
const PARALLEL_SEGMENTS = 16
const PARALLEL_READS = 32

const putSchema = z.object({ id: z.string().max(64), sizes: z.array(z.number()), hasChannel: z.boolean() })

export interface ArrayTransfersInit {
  mesh: RuntimeMesh
  bootId: string
  /** Without them, arrays travel on the control connection, as they do through a relay. */
  channels?: CallChannels | undefined
}

/** What the message of a call or a reply carries of its payload. */
export interface SentPayload {
  body: Uint8Array
  /** The id of the arrays that were sent ahead, or '' if the body is complete. */
  arrays: string
}

interface SendOptions {
  /** Names the value in errors. */
  what: string
  deadline: number
  signal?: AbortSignal | undefined
}

/** Sends the arrays of a call or a reply ahead of its message. A call whose arrays do not arrive has therefore not been executed. */
export class ArrayTransfers {
  readonly #init: ArrayTransfersInit
  readonly #offered = new Map<string, readonly Uint8Array[]>()
  readonly #arrived = new Map<string, { segments: Uint8Array[]; timer: NodeJS.Timeout }>()
  readonly #reading = pLimit(PARALLEL_READS)
  readonly #unregister: (() => void)[]
  #heldBytes = 0
  #sequence = 0

  constructor(init: ArrayTransfersInit) {
    this.#init = init
    this.#unregister = [
      init.mesh.handle(PUT_PROTOCOL, (request, { from, signal }) => this.#receive(request, from, signal)),
      init.mesh.handleStream(READ_PROTOCOL, (id, { from }) => this.#chunks(`${from}/${Buffer.from(id).toString()}`))
    ]
  }

  /** @throws NotDeliveredError if the transfer fails, TooLargeError, OverloadedError, AbortedError, DeadlineError */
  async send(peer: string, payload: Payload, { what, deadline, signal }: SendOptions): Promise<SentPayload> {
    if (payload instanceof Uint8Array) return { body: payload, arrays: '' }
    const { mesh, bootId, channels } = this.#init
    const id = `${bootId}.${++this.#sequence}`
    const { body, segments } = payload
    const over = new AbortController()
    const options = { deadline, signal: AbortSignal.any(signal === undefined ? [over.signal] : [over.signal, signal]) }
    this.#offered.set(`${peer}/${id}`, segments)
    try {
      const hasChannel = (await channels?.reaches(peer, options.signal)) ?? false
      await Promise.all([
        mesh.request(peer, PUT_PROTOCOL, encode({ id, sizes: segments.map(segment => segment.length), hasChannel }), options),
        hasChannel && this.#overChannel('send', peer, id, segments, over.signal)
      ])
      return { body, arrays: id }
    } catch (cause) {
      const { name, message } = cause as Error
      if (signal?.aborted || name === 'OverloadedError' || name === 'DeadlineError') throw cause
      throw new NotDeliveredError(`the ${what} did not reach ${mesh.hostName(peer)}: ${message}`, { cause })
    } finally {
      over.abort()
      this.#offered.delete(`${peer}/${id}`)
    }
  }

  /** Gives up a payload that has been sent. A resent call may share its result with the first attempt, so the last to finish does that. */
  recycle(payload: Payload): void {
    if (payload instanceof LargePayload && ![...this.#offered.values()].includes(payload.segments)) recycleSegments(payload.segments)
  }

  /** Completes a payload with the arrays that `peer` has sent ahead. @throws NotDeliveredError if they have been dropped */
  take(peer: string, { body, arrays }: SentPayload): Payload {
    if (arrays === '') return body
    const segments = this.#remove(`${peer}/${arrays}`)
    if (segments === undefined) throw new NotDeliveredError('the arrays of a call were dropped before its message arrived')
    return new LargePayload(body, segments)
  }

  /** Counts an argument toward this node's limit until its call has been answered. */
  hold<T>(bytes: number, answer: Promise<T>): Promise<T> {
    this.#heldBytes += bytes
    return answer.finally(() => {
      this.#heldBytes -= bytes
    })
  }

  async close(): Promise<void> {
    for (const off of this.#unregister) off()
    for (const key of this.#arrived.keys()) this.#remove(key)
    await this.#init.channels?.close()
  }

  #remove(key: string): Uint8Array[] | undefined {
    const arrived = this.#arrived.get(key)
    if (arrived === undefined) return undefined
    this.#arrived.delete(key)
    clearTimeout(arrived.timer)
    this.#heldBytes -= sizeOf(arrived.segments)
    return arrived.segments
  }

  async #receive(request: Uint8Array, from: string, signal: AbortSignal): Promise<Uint8Array> {
    const { mesh } = this.#init
    const { id, sizes, hasChannel } = decodeChecked(putSchema, request, 'an announcement of arrays is malformed')
    const bytes = sizes.reduce((sum, size) => sum + size, 0)
    if (this.#heldBytes + bytes > MAX_HELD_BYTES || (bytes >= MEASURED_BYTES && bytes > availableMemory()))
      throw new OverloadedError(
        `${mesh.hostName(mesh.peer)} has no memory for ${bytes} more bytes of arrays; make fewer large calls at once`
      )
    const segments = allocateSegments(sizes)
    const arrival = hasChannel
      ? this.#overChannel('receive', from, id, segments, signal)
      : this.#reading(() => this.#read(from, id, segments, signal))
    await this.hold(bytes, arrival)
    const key = `${from}/${id}`
    this.#remove(key)
    this.#heldBytes += bytes
    this.#arrived.set(key, { segments, timer: setTimeout(() => this.#remove(key), UNCLAIMED_TIMEOUT_MS).unref() })
    return new Uint8Array(0)
  }

  async #overChannel(
    way: 'send' | 'receive',
    peer: string,
    id: string,
    segments: readonly Uint8Array[],
    signal: AbortSignal
  ): Promise<void> {
    const { channels } = this.#init
    if (channels === undefined) throw new NotFoundError('this node has no channels for arrays')
    const filled = segments.filter(segment => segment.length > 0)
    // Each transfer gets a signal of its own, because Node.js warns about more than ten listeners on one.
    await channels.use(peer, signal, channel =>
      pLimit(PARALLEL_SEGMENTS).map(filled, (segment, index) =>
        channel[way](`${id}/${index}`, segment, { signal: AbortSignal.any([signal]) })
      )
    )
  }

  async #read(from: string, id: string, segments: Uint8Array[], signal: AbortSignal): Promise<void> {
    const missing = segments.filter(segment => segment.length > 0)
    for await (const chunk of download(this.#init.mesh, from, READ_PROTOCOL, Buffer.from(id), { signal })) {
      const rest = missing.shift()
      if (rest === undefined || chunk.length > rest.length) throw new MalformedError('the arrays are longer than announced')
      rest.set(chunk)
      if (chunk.length < rest.length) missing.unshift(rest.subarray(chunk.length))
    }
    if (missing.length > 0) throw new MalformedError('the arrays are shorter than announced')
  }

  async *#chunks(key: string): AsyncGenerator<Uint8Array> {
    const segments = this.#offered.get(key)
    if (segments === undefined) throw new NotFoundError('these arrays are not offered')
    for (const segment of segments) yield* chunksOf(segment)
  }
}
