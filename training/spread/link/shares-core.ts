/** Divides a batch among devices of different speeds. */

/** What a device takes for a call: `fixed` seconds for its link, and `perBatch` seconds if it computed all rows. */
export interface Cost {
  fixed: number
  perBatch: number
}

/**
 * Returns the shares with which all devices finish together, and the time that they then take. A trainer is left out if it would get less
 * than `least`.
 *
 * @param own - the script's process, which gets at least `least`, or 0 if the trainers need less time for all rows than it does for those
 */
export function balancedShares(
  own: Cost,
  trainers: ReadonlyMap<string, Cost>,
  least: number
): { own: number; shares: Map<string, number>; seconds: number } {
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
