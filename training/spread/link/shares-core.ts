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
 * @param own - the script's process, which always gets at least `least`
 */
export function balancedShares(
  own: Cost,
  trainers: ReadonlyMap<string, Cost>,
  least: number
): { own: number; shares: Map<string, number>; seconds: number } {
  const working = new Map(trainers)
  for (;;) {
    const all = [own, ...working.values()]
    const speed = all.reduce((sum, { perBatch }) => sum + 1 / perBatch, 0)
    const seconds = all.reduce((sum, { fixed, perBatch }) => sum + fixed / perBatch, 1) / speed
    const shareOf = ({ fixed, perBatch }: Cost): number => (seconds - fixed) / perBatch
    const [smallest] = [...working].sort(([, a], [, b]) => shareOf(a) - shareOf(b))
    if (smallest !== undefined && shareOf(smallest[1]) < least) {
      working.delete(smallest[0])
      continue
    }
    const ownShare = Math.max(least, shareOf(own))
    const shares = new Map([...working].map(([trainer, cost]) => [trainer, shareOf(cost)]))
    return { own: ownShare, shares, seconds: Math.max(seconds, own.fixed + ownShare * own.perBatch) }
  }
}
