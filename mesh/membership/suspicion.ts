import type { MembershipSettings } from './settings.ts'

/**
 * Returns the suspicion timeout in ms: `max − (max − min) · log(c + 1) / log(k + 1)`. It falls from the maximum with no confirmations to
 * the minimum with the expected number k. If only one node finds a member unresponsive, that node is more likely to be the faulty one.
 *
 * @param confirmations - c, the number of suspecting members beyond the first
 * @param size - the number of live members
 * @see Dadgar 2018, Lifeguard, section IV-B
 */
export function suspicionTimeout(confirmations: number, size: number, settings: MembershipSettings): number {
  const min = settings.suspicionMin * Math.max(1, Math.log10(size))
  const expected = Math.min(settings.confirmations, size - 2)
  // With two members, there is no third one to confirm.
  if (expected <= 0) return min
  const max = min * settings.suspicionFactor
  const share = Math.min(1, Math.log(confirmations + 1) / Math.log(expected + 1))
  return max - (max - min) * share
}

/** Returns how often a node gossips one record. ⌈λ · log10(n + 1)⌉ times reaches every member with high probability. @see Das 2002 */
export function retransmitLimit(size: number, settings: MembershipSettings): number {
  return Math.max(1, Math.ceil(settings.retransmit * Math.log10(size + 1)))
}
