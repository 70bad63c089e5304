import { MalformedError } from '../../../../common/index.ts'
import { codecNamed } from '../../compression/codecs.ts'
import type { Algorithm } from '../schedules.ts'
import type { Links } from './links.ts'
import { ABSENT, codecOf, isValidOffer, type Offer, rowsOf, type TensorRange } from './offers-core.ts'
import { type CodedPiece, PackedSum, type Scratch } from './packed-sum.ts'
import { type NativeSum, piecesOf } from './pieces.ts'
import { expandRows, rowsAreSmaller, sumRows } from './sparse-sum.ts'

export interface RoundsInit {
  /** The `gradients` arena. */
  array: Float32Array
  tensors: readonly TensorRange[]
  links: Links
  algorithm: Algorithm
  native: NativeSum | undefined
  scratch?: Scratch
}

/** In a round, the ranks swap their offers and then sum some tensors, each in its shortest form. All ranks must make the same calls. */
export class Rounds {
  readonly #init: RoundsInit
  readonly #packed: PackedSum
  #round = 0
  /** The other ranks' next offers. Their buffers are posted early, so that an offer takes one network delay. */
  #expected: { offers: Offer[]; arrived: Promise<unknown> }

  constructor(init: RoundsInit) {
    this.#init = init
    this.#packed = new PackedSum(init.array, init.links, init.algorithm, init.scratch)
    this.#expected = this.#expectOffers()
  }

  #expectOffers() {
    const { links, tensors } = this.#init
    const offers = Array.from({ length: links.world }, () => new Uint32Array(tensors.length + 1))
    return { offers, arrived: links.receive(`${this.#round}.offer`, from => offers[from]!) }
  }

  /** Starts a round, and returns the offers of all ranks. */
  async swap(offer: Offer): Promise<Offer[]> {
    const { links, tensors } = this.#init
    const { offers, arrived } = this.#expected
    const own = offers[links.rank]!
    own.set(offer)
    void links.send(`${this.#round++}.offer`, () => own)
    this.#expected = this.#expectOffers()
    await arrived
    const invalid = offers.findIndex(other => !isValidOffer(other, tensors))
    if (invalid >= 0) throw links.blame(invalid, new MalformedError('a trainer offered gradients that do not fit the model'))
    return offers
  }

  /** Leaves the dense sums of the tensors in `round` in the array. @param step - varies the seed of stochastic rounding */
  async sum(round: Iterable<number>, offers: Offer[], step = 0): Promise<void> {
    const { array, links, tensors, native } = this.#init
    links.signal.throwIfAborted()
    const pieces: CodedPiece[] = []
    const sparseSums: Promise<void>[] = []
    for (const index of round) {
      const words = offers.map(offer => offer[index]!)
      if (words.every(word => word === ABSENT)) continue
      const tensor = tensors[index]!
      const codec = codecNamed(tensor.codec ?? codecOf(words))
      const sparse = { range: array.subarray(tensor.offset, tensor.offset + tensor.size), width: tensor.size / (tensor.shape[0] || 1) }
      const rowsByRank = words.map(rowsOf)
      if (rowsByRank.every(rows => rows !== undefined) && rowsAreSmaller(sparse, rowsByRank, codec)) {
        sparseSums.push(sumRows(links, `${this.#round}.rows.${index}`, sparse, { rowsByRank, codec, step }))
        continue
      }
      const ownRows = rowsByRank[links.rank]
      if (ownRows !== undefined) expandRows(sparse, ownRows)
      pieces.push(...piecesOf(tensor, index, links.world).map(piece => ({ ...piece, codec })))
    }
    const { plain = [], coded = [] } = Object.groupBy(pieces, ({ codec }) => (codec.name === 'none' ? 'plain' : 'coded'))
    const nativeSum = plain.length > 0 ? native?.(plain) : undefined
    await Promise.all([...sparseSums, nativeSum, this.#packed.run(String(this.#round), nativeSum === undefined ? pieces : coded, step)])
  }
}
