/** Divides a batch among devices of different speeds. */

/** What a device takes for a pass or a call: `fixed` seconds for its link, and `perBatch` seconds if it computed all rows. */
export interface Cost {
  fixed: number
  perBatch: number
  /** The pass takes this long for any share, because the link is its limit. */
  floor?: number
}

export type Costs = Record<'forward' | 'backward', Cost>

const PASSES = [({ forward }: Costs): Cost => forward, ({ backward }: Costs): Cost => backward]

export interface Division {
  own: number
  shares: Map<string, number>
  seconds: number
}

export function totalOf({ forward, backward }: Costs): Cost {
  return { fixed: forward.fixed + backward.fixed, perBatch: forward.perBatch + backward.perBatch }
}

/**
 * Returns the shares with which a call is fastest, and the time that it then takes. A trainer is left out if it would get less than `least`.
 *
 * Each pass ends with its slowest device. If the weights delay only the forward pass, it is therefore better to balance the backward pass
 * than the sum of both.
 *
 * @param own - the script's process, which gets at least `least`, or 0 if the trainers need less time for all rows than it does for those
 */
export function balancedShares(own: Costs, trainers: ReadonlyMap<string, Costs>, least: number): Division {
  const divisions = [totalOf, ...PASSES]
    .filter(costOf => [own, ...trainers.values()].every(costs => costOf(costs).perBatch > 0))
    .map(costOf => {
      const division = finishingTogether(costOf(own), new Map([...trainers].map(([trainer, costs]) => [trainer, costOf(costs)])), least)
      return { ...division, seconds: secondsOf(division, own, trainers) }
    })
  return divisions.reduce((best, division) => (division.seconds < best.seconds ? division : best))
}

/** Returns the time that a call takes with these shares. */
export function secondsOf(division: Omit<Division, 'seconds'>, own: Costs, trainers: ReadonlyMap<string, Costs>): number {
  const parts = [{ costs: own, share: division.own }, ...[...division.shares].map(([key, share]) => ({ costs: trainers.get(key)!, share }))]
  const [forward, backward] = PASSES.map(pass => Math.max(...parts.map(({ costs, share }) => timeOf(pass(costs), share))))
  return forward! + backward!
}

function timeOf({ fixed, perBatch, floor = 0 }: Cost, share: number): number {
  return Math.max(floor, fixed + share * perBatch)
}

function finishingTogether(own: Cost, trainers: ReadonlyMap<string, Cost>, least: number): Division {
  const { shares, seconds } = sharesBeside([own], trainers, least)
  const ownShare = Math.max(least, (seconds - own.fixed) / own.perBatch)
  const withOwn = { own: ownShare, shares, seconds: Math.max(seconds, own.fixed + ownShare * own.perBatch) }
  if (ownShare > least || shares.size === 0) return withOwn
  const withoutOwn = { own: 0, ...sharesBeside([], trainers, least) }
  return withoutOwn.seconds < withOwn.seconds ? withoutOwn : withOwn
}

/** Returns the trainers' shares, if the devices in `others` take part in any case. */
function sharesBeside(
  others: Cost[],
  trainers: ReadonlyMap<string, Cost>,
  least: number
): { shares: Map<string, number>; seconds: number } {
  const working = new Map(trainers)
  for (;;) {
    const all = [...others, ...working.values()]
    const speed = all.reduce((sum, { perBatch }) => sum + 1 / perBatch, 0)
    const seconds = all.reduce((sum, { fixed, perBatch }) => sum + fixed / perBatch, 1) / speed
    const shareOf = ({ fixed, perBatch }: Cost): number => (seconds - fixed) / perBatch
    const [smallest] = [...working].sort(([, a], [, b]) => shareOf(a) - shareOf(b))
    if (smallest !== undefined && shareOf(smallest[1]) < least) {
      working.delete(smallest[0])
      continue
    }
    return { shares: new Map([...working].map(([trainer, cost]) => [trainer, shareOf(cost)])), seconds }
  }
}
