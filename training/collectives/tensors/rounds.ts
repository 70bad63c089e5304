import { MalformedError } from '../../../common/index.ts'
import { type Codec, codecNamed } from '../../compression/codecs.ts'
import type { DenseSum, DenseTensor, PlannedSum } from './dense-sum.ts'
import type { Links } from './links.ts'
import { ABSENT, codecOf, isValidOffer, type Offer, rowsOf, type TensorRange } from './offers-core.ts'
import { expandRows, rowsAreSmaller, sumRows } from './sparse-sum.ts'

export interface RoundsInit {
  /** The `gradients` arena. */
  array: Float32Array
  tensors: readonly TensorRange[]
  links: Links
  dense: DenseSum
}

/** How the tensors of a round are summed. It follows from the offers, which are usually the same in every step. */
interface Plan {
  round: readonly number[]
  offers: Offer[]
  /** The tensors that travel as rows, and those that this rank has to make dense. */
  byRows: { index: number; rowsByRank: number[]; codec: Codec }[]
  expanded: { index: number; rows: number }[]
  sumDense: PlannedSum
  denseFloats: number
}

/** This is more than the rounds of a step. */
const MAX_PLANS = 128

/** In a round, the ranks swap their offers and then sum some tensors, each in its shortest form. All ranks must make the same calls. */
export class Rounds {
  readonly #init: RoundsInit
  /** The latest plans, by their first tensor. */
  readonly #plans = new Map<number | undefined, Plan>()
  #round = 0
  /** The other ranks' next offers. Their buffers are posted early, so that an offer takes one network delay. */
  #expected: { offers: Offer[]; arrived: Promise<unknown> }

  constructor(init: RoundsInit) {
    this.#init = init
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

  /**
   * Leaves the dense sums of the tensors in `round` in the array.
   *
   * @param step - varies the seed of stochastic rounding
   * @returns the number of floats that have travelled as dense tensors
   */
  async sum(round: Iterable<number>, offers: Offer[], step = 0): Promise<number> {
    const { links } = this.#init
    links.signal.throwIfAborted()
    const { byRows, expanded, sumDense, denseFloats } = this.#planFor([...round], offers)
    const sums = byRows.map(({ index, ...form }) => sumRows(links, `${this.#round}.rows.${index}`, this.#table(index), { ...form, step }))
    for (const { index, rows } of expanded) expandRows(this.#table(index), rows)
    await Promise.all([...sums, denseFloats > 0 && sumDense(String(this.#round), step)])
    return denseFloats
  }

  #table(index: number) {
    const { offset, size, shape } = this.#init.tensors[index]!
    return { range: this.#init.array.subarray(offset, offset + size), width: size / (shape[0] || 1) }
  }

  #planFor(round: readonly number[], offers: Offer[]): Plan {
    const known = this.#plans.get(round[0])
    if (known !== undefined && fits(known, round, offers)) return known
    if (this.#plans.size >= MAX_PLANS) this.#plans.clear()
    const plan = this.#createPlan(round, offers)
    this.#plans.set(round[0], plan)
    return plan
  }

  #createPlan(round: readonly number[], offers: Offer[]): Plan {
    const { links, tensors, dense } = this.#init
    const plan: Omit<Plan, 'sumDense'> = { round, offers, byRows: [], expanded: [], denseFloats: 0 }
    const denseTensors: DenseTensor[] = []
    for (const index of round) {
      const words = offers.map(offer => offer[index]!)
      if (words.every(word => word === ABSENT)) continue
      const tensor = tensors[index]!
      const codec = codecNamed(tensor.codec ?? codecOf(words))
      const rowsByRank = words.map(rowsOf)
      if (rowsByRank.every(rows => rows !== undefined) && rowsAreSmaller(this.#table(index), rowsByRank, codec, dense.ranksPerLink)) {
        plan.byRows.push({ index, rowsByRank, codec })
        continue
      }
      const rows = rowsByRank[links.rank]
      if (rows !== undefined) plan.expanded.push({ index, rows })
      denseTensors.push({ ...tensor, index, codec })
      plan.denseFloats += tensor.size
    }
    return { ...plan, sumDense: dense.plan(denseTensors) }
  }
}

function fits(plan: Plan, round: readonly number[], offers: Offer[]): boolean {
  if (plan.round.length !== round.length || round.some((index, place) => index !== plan.round[place])) return false
  return plan.offers.every((planned, rank) => round.every(index => planned[index] === offers[rank]![index]))
}
