// Divides the first step of a generation among its ranks, without I/O. All ranks compute the same result from the same offers.

export type Positions = [start: number, end: number]

/** What a rank brings to a generation. */
export interface FirstStepOffer {
  hasState: boolean
  /** The samples that it has last computed at once, which are known to fit its memory. It is 0 if an uneven step is not worthwhile. */
  share: number
  /** The positions whose gradients it still has, because the previous generation ended within the step. */
  kept: Positions[]
}

export interface FirstStepPlan {
  /** What each rank computes. */
  slices: Positions[]
  /** Whether the ranks add that to the gradients that they have kept. */
  keeps: boolean
}

const sum = (values: readonly number[]): number => values.reduce((a, b) => a + b, 0)
const sizeOf = ([start, end]: Positions): number => end - start

/**
 * Returns a division of `step` that is faster than the usual one, if there is one.
 *
 * @param least - the fewest samples that a rank should compute at once
 * @param canWarmUp - whether a joiner can run its inner loop without having samples of its own
 */
export function planFirstStep(
  step: Positions,
  offers: readonly FirstStepOffer[],
  least: number,
  canWarmUp = false
): FirstStepPlan | undefined {
  const keeps = offers.every(offer => offer.hasState)
  const slices = keeps ? divideRest(step, offers, least) : spareJoiners(step, offers, least, canWarmUp)
  return slices && { slices, keeps }
}

/** The ranks with the state compute as much of the step as they can while the others copy it. */
function spareJoiners(step: Positions, offers: readonly FirstStepOffer[], least: number, canWarmUp: boolean): Positions[] | undefined {
  const shares = offers.flatMap(offer => (offer.hasState ? offer.share : []))
  const [total, joiners] = [sizeOf(step), offers.length - shares.length]
  const rest = total - sum(shares)
  const small = canWarmUp && rest <= 0 ? 0 : Math.max(least, Math.ceil(rest / joiners))
  if (shares.includes(0) || small >= Math.floor(total / offers.length)) return undefined
  const large = cut([0, total - joiners * small], shares).map(sizeOf)
  if (large.some(size => size < least)) return undefined
  return cut(
    step,
    offers.map(offer => (offer.hasState ? large.shift()! : small))
  )
}

/** Divides the positions of which no rank has the gradients. */
function divideRest(step: Positions, offers: readonly FirstStepOffer[], least: number): Positions[] | undefined {
  const kept = offers.flatMap(offer => offer.kept).sort((a, b) => a[0] - b[0])
  const between = [...kept, [step[1]]].map(([start], i): Positions => [kept[i - 1]?.[1] ?? step[0], start])
  // Gradients from different generations can overlap.
  if (kept.length === 0 || between.some(gap => sizeOf(gap) < 0)) return undefined
  const gaps = between.filter(gap => sizeOf(gap) > 0).map(positions => ({ positions, ranks: 1 }))
  for (let spare = offers.length - gaps.length; spare > 0; spare--) {
    const divisible = gaps.filter(({ positions, ranks }) => sizeOf(positions) >= least * (ranks + 1))
    const [slowest] = divisible.sort((a, b) => sizeOf(b.positions) / b.ranks - sizeOf(a.positions) / a.ranks)
    if (slowest !== undefined) slowest.ranks++
  }
  const pieces = gaps.flatMap(({ positions, ranks }) => cut(positions, new Array<number>(ranks).fill(1)))
  const idle = offers.filter(offer => offer.kept.length === 0).length
  const usual = Math.ceil(sizeOf(step) / offers.length)
  if (pieces.length > offers.length || pieces.length < idle || pieces.some(piece => sizeOf(piece) > usual)) return undefined
  const forIdle = pieces.splice(0, idle)
  return offers.map(offer => (offer.kept.length === 0 ? forIdle : pieces).shift() ?? [step[0], step[0]])
}

/** Cuts positions into consecutive slices, in proportion to whole numbers. */
function cut(positions: Positions, weights: readonly number[]): Positions[] {
  const all = sum(weights)
  const edge = (weight: number) => positions[0] + Math.floor((sizeOf(positions) * weight) / all)
  let end = 0
  return weights.map(weight => {
    end += weight
    return [edge(end - weight), edge(end)]
  })
}
