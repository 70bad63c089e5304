/** What the ranks tell each other about their gradients, and what follows from that. All ranks see the same offers, and decide alike. */

/** A parameter's gradient that is in the `gradients` arena, as float32. */
export interface DeliveredGradient {
  /** The parameter's index in the layout. */
  index: number
  /** The type in which it may travel. */
  type: 'float32' | 'bfloat16' | 'float16'
  /** For a sparse gradient: the number of its rows. Its range then holds their indices as 32-bit integers, followed by their values. */
  rows?: number | undefined
}

export interface TensorRange {
  offset: number
  size: number
  shape: readonly number[]
  /** It replaces the type in which the ranks offer the tensor. */
  codec?: string | undefined
}

/** One word for each tensor, and a last one that is 1 if the rank has withdrawn its gradients. */
export type Offer = Uint32Array

/** The words for a gradient that may still come, and for one that the rank does not have in this step. */
export const PENDING = 0
export const ABSENT = 1
/** Any other word has one of these types in its lowest bits. The higher bits are 0 for a dense gradient, or its rows plus 1. */
const TYPES = { float32: 2, bfloat16: 3, float16: 4 }
const TYPE_BITS = 3
const CODECS: Record<number, string> = { [TYPES.float32]: 'none', [TYPES.bfloat16]: 'bf16', [TYPES.float16]: 'fp16' }

/** A round ends at about this size, which bounds the size and the number of the native layer's plans. */
const ROUND_FLOATS = 2 ** 25

const typeOf = (word: number) => word % 2 ** TYPE_BITS

export const wordOf = ({ type, rows = -1 }: Omit<DeliveredGradient, 'index'>): number => TYPES[type] + (rows + 1) * 2 ** TYPE_BITS

/** Returns the number of rows of a sparse or absent gradient, and undefined for a dense one. */
export function rowsOf(word: number): number | undefined {
  if (word === ABSENT) return 0
  return word >>> TYPE_BITS === 0 ? undefined : (word >>> TYPE_BITS) - 1
}

/** Returns the codec of the type that all ranks with a gradient have. If their types differ, nothing is rounded. */
export function codecOf(words: readonly number[]): string {
  const types = new Set(words.filter(word => word !== ABSENT).map(typeOf))
  return types.size === 1 ? CODECS[[...types][0]!]! : 'none'
}

export function isValidOffer(offer: Offer, tensors: readonly TensorRange[]): boolean {
  return tensors.every(({ shape }, index) => {
    const word = offer[index]!
    return word <= ABSENT || (typeOf(word) in CODECS && (rowsOf(word) ?? -1) < (shape[0] ?? 0))
  })
}

/** Returns the tensors of the next round: those among `remaining` for which no rank is still waiting. */
export function nextRound(offers: readonly Offer[], remaining: Iterable<number>, tensors: readonly TensorRange[]): number[] {
  const round: number[] = []
  let floats = 0
  for (const index of remaining) {
    if (offers.some(offer => offer[index] === PENDING)) continue
    round.push(index)
    if (offers.some(offer => offer[index] !== ABSENT)) floats += tensors[index]!.size
    if (floats >= ROUND_FLOATS) break
  }
  return round
}
