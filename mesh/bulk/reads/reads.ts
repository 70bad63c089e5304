import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import { type Logger, MalformedError, UnreachableError } from '../../../common/index.ts'
import type { Control } from '../../control/index.ts'
import { decodeChecked } from '../../decode-checked.ts'
import type { Host } from '../../host.ts'
import { overload } from '../../overload.ts'
import { MAX_CHUNK_BYTES } from '../limits.ts'
import { NodeLinks } from './node-links.ts'
import type { Priority } from './pacing-core.ts'
import { allocatePiece, recyclePiece } from './piece-buffers.ts'
import { ReadWindow } from './window.ts'

/** The most that one read returns. */
export const MAX_PIECE_BYTES = MAX_CHUNK_BYTES
/** A smaller piece is part of the reply, and is not paced. It is usually a whole file, such as a manifest. */
const MIN_BULK_BYTES = 32 * 1024
/**
 * This much from one peer repays the cost of a channel. The pieces on a slow link stay small, so their sum counts. On the control
 * connection they would delay the probes, until the peer is taken for dead.
 */
const OPENING_BYTES = 128 * 1024
/** A link is slow once this many pieces in a row have arrived at less than this rate. */
const SLOW_LINK = { pieces: 8, bytesPerMs: 500 }
const PIECE_TIMEOUT_MS = 60_000
/** Nothing acknowledges a reply, so the pacer counts it as in flight for this long. */
const REPLY_FLIGHT_MS = 200
/** The bytes that may wait for one reader. A correct reader's windows stay below this. */
const MAX_UNSENT_BYTES = 64 * 2 ** 20

const requestSchema = z.object({
  what: z.unknown(),
  priority: z.enum(['awaited', 'background']),
  hasChannel: z.boolean(),
  isSlow: z.boolean().optional()
})
/** A reply is the piece itself, or names the transfer that carries it on the channel. */
const replySchema = z.union([z.instanceof(Uint8Array), z.object({ id: z.string(), bytes: z.int().positive().max(MAX_PIECE_BYTES) })])

export interface BulkReadsInit {
  /** Without a `host`, every piece is part of its reply. */
  mesh: Pick<Control, 'handle' | 'request'> & { host?: Host }
  logger: Logger
  /** The first and last port on which to accept data connections. @default any free port */
  ports?: readonly [number, number] | undefined
}

export interface ReadPieceOptions {
  /** About how large the piece is. */
  bytes: number
  priority: Priority
  signal: AbortSignal
  /** @default the peer's own window */
  window?: ReadWindow
  /** Set it if the caller passes the piece to `recyclePiece` afterwards. */
  isRecycled?: boolean
}

/**
 * Reads pieces of files from other nodes, behind all other traffic.
 *
 * A request is a control message, so it reaches every member, also through a relay. The piece travels on a bulk channel if the two nodes
 * have one, and otherwise in the reply. Both ends pace it, because either one's link may be the bottleneck.
 */
export class BulkReads {
  readonly #init: BulkReadsInit
  readonly #links: NodeLinks | undefined
  readonly #windows = new Map<string, ReadWindow>()
  readonly #unsent = new Map<string, number>()
  readonly #requested = new Map<string, number>()
  readonly #slowPieces = new Map<string, number>()
  #lastTransfer = 0

  constructor(init: BulkReadsInit) {
    this.#init = init
    this.#links = init.mesh.host && new NodeLinks(init.mesh.host, init.logger, init.ports)
  }

  /** Returns the window that the reads from a peer share. @param purpose - names a separate one */
  window(peer: string, purpose = ''): ReadWindow {
    const key = `${peer} ${purpose}`
    if (!this.#windows.has(key)) this.#windows.set(key, new ReadWindow())
    return this.#windows.get(key)!
  }

  /** Returns the piece that the peer's handler of `protocol` has for `what`. @throws what the handler, the request or the channel throws */
  read(peer: string, protocol: string, what: unknown, options: ReadPieceOptions): Promise<Uint8Array> {
    const { bytes, priority, signal, window = this.window(peer) } = options
    return window.run(bytes, async () => {
      if (bytes >= MIN_BULK_BYTES) this.#openIfWorthIt(peer, bytes)
      const pacer = bytes < MIN_BULK_BYTES ? undefined : await this.#links?.pacer(peer, 'received')
      const arrived = await pacer?.admit(bytes, priority, signal)
      const started = performance.now()
      const piece = await this.#request(peer, protocol, what, options).finally(arrived)
      const isSlow = piece.length < SLOW_LINK.bytesPerMs * (performance.now() - started)
      if (pacer !== undefined) this.#slowPieces.set(peer, isSlow ? (this.#slowPieces.get(peer) ?? 0) + 1 : 0)
      return piece
    })
  }

  /** Answers the reads of a protocol with at most {@link MAX_PIECE_BYTES} each. @returns a function that ends that */
  serve<T>(protocol: string, schema: z.ZodType<T>, handler: (what: T, from: string) => Promise<Uint8Array>): () => void {
    const whole = requestSchema.extend({ what: schema })
    return this.#init.mesh.handle(protocol, async (request, { from, signal }) => {
      const { what, priority, hasChannel, isSlow } = decodeChecked(whole, request, `a request of ${protocol} is malformed`)
      if (isSlow) overload.noteSlowLink()
      const piece = await handler(what, from)
      if (piece.length < MIN_BULK_BYTES) return encode(piece)
      const pacer = await this.#links?.pacer(from, 'sent')
      const sent = await pacer?.admit(piece.length, priority, signal)
      const channel = hasChannel && !signal.aborted ? this.#links?.channel(from) : undefined
      const unsent = this.#unsent.get(from) ?? 0
      if (channel === undefined || unsent > MAX_UNSENT_BYTES) {
        if (sent !== undefined) setTimeout(sent, REPLY_FLIGHT_MS).unref()
        return encode(piece)
      }
      const id = String(++this.#lastTransfer)
      this.#unsent.set(from, unsent + piece.length)
      void withinTimeout(signal => channel.send(id, piece, { signal }), from)
        .catch(error => this.#init.logger.debug(`a piece of a file was not sent: ${error.message}`))
        .finally(() => {
          this.#unsent.set(from, this.#unsent.get(from)! - piece.length)
          sent?.()
          recyclePiece(piece)
        })
      return encode({ id, bytes: piece.length })
    })
  }

  async close(): Promise<void> {
    await this.#links?.close()
  }

  #openIfWorthIt(peer: string, bytes: number): void {
    const total = (this.#requested.get(peer) ?? 0) + bytes
    this.#requested.set(peer, total)
    if (total >= OPENING_BYTES) this.#links?.open(peer)
  }

  async #request(
    peer: string,
    protocol: string,
    what: unknown,
    { bytes, priority, signal, isRecycled }: ReadPieceOptions
  ): Promise<Uint8Array> {
    const channel = this.#links?.channel(peer)
    const isSlow = bytes >= MIN_BULK_BYTES && (this.#slowPieces.get(peer) ?? 0) >= SLOW_LINK.pieces
    if (isSlow) overload.noteSlowLink()
    const request = encode({ what, priority, hasChannel: channel !== undefined, isSlow })
    const answer = await this.#init.mesh.request(peer, protocol, request, { signal, deadline: PIECE_TIMEOUT_MS })
    const reply = decodeChecked(replySchema, answer, `${peer} has sent a malformed piece of a file`)
    if (reply instanceof Uint8Array) return reply
    if (channel === undefined) throw new MalformedError(`${peer} has sent a piece of a file on a channel that does not exist`)
    const piece = isRecycled ? allocatePiece(reply.bytes) : Buffer.allocUnsafeSlow(reply.bytes)
    await withinTimeout(signal => channel.receive(reply.id, piece, { signal }), peer)
    return piece
  }
}

async function withinTimeout(transfer: (signal: AbortSignal) => Promise<void>, peer: string): Promise<void> {
  const late = new AbortController()
  const timer = setTimeout(() => late.abort(), PIECE_TIMEOUT_MS).unref()
  try {
    await transfer(late.signal)
  } catch (cause) {
    throw late.signal.aborted
      ? new UnreachableError(`the channel to ${peer} has stalled for ${PIECE_TIMEOUT_MS / 1000} s`, { cause })
      : cause
  } finally {
    clearTimeout(timer)
  }
}
