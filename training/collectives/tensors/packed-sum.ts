import { MalformedError } from '../../../common/index.ts'
import { ADD, add } from '../../../native/index.ts'
import type { Codec } from '../../compression/codecs.ts'
import type { Algorithm } from '../schedules.ts'
import { orderOfSlice } from '../shared-memory-core.ts'
import type { Links } from './links.ts'
import type { Piece } from './pieces.ts'

export type CodedPiece = Piece & { codec: Codec }

/** The pieces that travel in one transfer, each with the range of its payload there. */
interface Packet {
  pieces: (CodedPiece & { from: number; to: number })[]
  words: number
}

/** Memory that is allocated on first use. Sums over equally many ranks can share it if they do not run at the same time. */
export class Scratch {
  readonly batches: Float32Array[] = []
  /** The decoded terms of a sum, by their depth in its expression. */
  readonly terms: Float32Array[] = []
}

const EMPTY: Packet = { pieces: [], words: 0 }
/** A batch has one packet for each rank, which together have at most this many words. */
const BATCH_WORDS = 2 ** 20
/** Several batches keep the links busy while one is decoded or waits for a reply. */
const BATCHES_IN_FLIGHT = 4

/** A codec gets at most this many floats at a time. With `fp16` they share a scale, so the native layer uses the same number. */
export const maxPieceFloats = (world: number): number => Math.floor(BATCH_WORDS / world / 4)

/**
 * Sums pieces over the channels, each through its codec. Every rank sends slice j to rank j, which adds in float32 in the algorithm's order
 * and sends the encoded sum to all. A rank's own data passes through the codec too, so all ranks hold the same bits.
 */
export class PackedSum {
  readonly #array: Float32Array
  readonly #links: Links
  readonly #order: readonly number[]
  readonly #packetWords: number
  readonly #maxPieceFloats: number
  readonly #scratch: Scratch

  constructor(array: Float32Array, links: Links, algorithm: Algorithm, scratch = new Scratch()) {
    this.#scratch = scratch
    this.#array = array
    this.#links = links
    this.#order = orderOfSlice(algorithm, links.rank, links.world)
    this.#packetWords = Math.floor(BATCH_WORDS / links.world)
    this.#maxPieceFloats = maxPieceFloats(links.world)
  }

  /** All ranks must make the same calls, one at a time. @param step - varies the seed of stochastic rounding */
  async run(id: string, pieces: readonly CodedPiece[], step: number): Promise<void> {
    // In a large group, no packet is large enough to wake a channel.
    this.#links.wake()
    const bySlice = Map.groupBy(pieces, piece => piece.slice)
    const packets = Array.from({ length: this.#links.world }, (_, slice) => this.#pack(bySlice.get(slice) ?? []))
    const batches = Math.max(...packets.map(own => own.length))
    const work = async (first: number) => {
      this.#scratch.batches[first] ??= new Float32Array(3 * BATCH_WORDS)
      for (let index = first; index < batches; index += BATCHES_IN_FLIGHT) {
        const batch = packets.map(own => own[index] ?? EMPTY)
        await this.#sumBatch(`${id}.${index}`, batch, this.#scratch.batches[first], step)
      }
    }
    await Promise.all(Array.from({ length: Math.min(batches, BATCHES_IN_FLIGHT) }, (_, first) => work(first)))
  }

  #pack(pieces: readonly CodedPiece[]): Packet[] {
    const packets: Packet[] = []
    for (const piece of pieces) {
      for (let start = piece.start; start < piece.end; start += this.#maxPieceFloats) {
        const end = Math.min(piece.end, start + this.#maxPieceFloats)
        const words = piece.codec.words(end - start)
        if (packets.length === 0 || packets.at(-1)!.words + words > this.#packetWords) packets.push({ pieces: [], words: 0 })
        const packet = packets.at(-1)!
        packet.pieces.push({ ...piece, start, end, from: packet.words, to: packet.words + words })
        packet.words += words
      }
    }
    return packets
  }

  async #sumBatch(id: string, batch: Packet[], buffer: Float32Array, step: number): Promise<void> {
    const links = this.#links
    const { rank, world, signal } = links
    const own = batch[rank]!
    const place = (area: number, of: number, { words }: Packet) =>
      buffer.subarray((area * world + of) * this.#packetWords).subarray(0, words)
    const outgoing = (to: number) => place(0, to, batch[to]!)
    const term = (from: number) => (from === rank ? outgoing(rank) : place(1, from, own))
    const sum = (from: number) => place(2, from, batch[from]!)
    const encode = (values: Float32Array, { codec, start, from, to }: Packet['pieces'][number], into: Float32Array, by: number) =>
      codec.encode(values, into.subarray(from, to), { seed: (Math.imul(step * (world + 1) + by, 0x9e3779b1) + start) >>> 0 })

    const termsArrived = links.receive(`${id}.terms`, term)
    const sumsArrived = links.receive(`${id}.sums`, sum)
    for (const [to, { pieces }] of batch.entries()) {
      for (const piece of pieces) encode(this.#array.subarray(piece.start, piece.end), piece, outgoing(to), rank)
    }
    const termsSent = links.send(`${id}.terms`, outgoing)

    await termsArrived
    for (const piece of own.pieces) encode(this.#addTerms(piece, term), piece, sum(rank), world)
    const sumSent = links.send(`${id}.sums`, () => sum(rank))

    await sumsArrived
    signal.throwIfAborted()
    for (const [from, { pieces }] of batch.entries()) {
      for (const piece of pieces) this.#decode(piece, sum(from), from, this.#array.subarray(piece.start, piece.end))
    }
    await Promise.all([termsSent, sumSent])
  }

  #addTerms(piece: Packet['pieces'][number], packetFrom: (rank: number) => Float32Array): Float32Array {
    const termAt = (depth: number) => {
      this.#scratch.terms[depth] ??= new Float32Array(this.#maxPieceFloats)
      return this.#scratch.terms[depth].subarray(0, piece.end - piece.start)
    }
    let depth = 0
    for (const item of this.#order) {
      if (item === ADD) {
        depth--
        add(termAt(depth - 1), termAt(depth))
      } else this.#decode(piece, packetFrom(item), item, termAt(depth++))
    }
    return termAt(0)
  }

  #decode({ codec, from, to }: Packet['pieces'][number], packet: Float32Array, sender: number, into: Float32Array): void {
    const payload = packet.subarray(from, to)
    if (codec.name === 'none') into.set(payload)
    else if (!codec.decode(payload, into.fill(0))) {
      throw this.#links.blame(sender, new MalformedError(`a trainer sent gradients that are not valid ${codec.name}`))
    }
  }
}
