// The arithmetic of `gossip`. A replica's *age* is the number of steps that it contains, so one with a lower age is behind.
//
// The final model discounts a replica that is behind in the same way as a merge does. A trainer on a GPU merges only between its steps, and
// a frozen process not at all. Those that have sent it a share keep training, but send no other until it answers or counts as lost.

/**
 * A replica that is this many steps behind counts half. It is also the most that one merge can set a trainer back. It does not depend on
 * the number of trainers, because equally fast ones stay within about a step of each other however many they are.
 */
const HALVING_STEPS = 2

/** Returns how much a replica counts in a mean with one that is `lag` steps ahead of it and counts 1. */
export function discount(lag: number): number {
  return 1 / (1 + Math.max(0, lag) / HALVING_STEPS)
}

/** Returns the part of the way that a replica moves towards a share. It is 1/2 if their ages are equal. */
export function mergeFactor(ownAge: number, shareAge: number): number {
  const share = discount(ownAge - shareAge)
  return share / (share + discount(shareAge - ownAge))
}

/** Whether a lag is more than equally fast trainers have. */
export function isFarBehind(lag: number): boolean {
  return lag > HALVING_STEPS
}
