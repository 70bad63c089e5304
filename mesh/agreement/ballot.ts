/**
 * Identifies one attempt to decide. Ballots are ordered by round, then peer, then nonce. The nonce is random for each attempt, so a peer
 * that restarts and has forgotten its attempts does not reuse a ballot.
 */
export interface Ballot {
  round: number
  peer: string
  nonce: number
}

/** Returns a negative number if `a` is lower than `b`. Undefined is lower than every ballot. */
export function compareBallots(a: Ballot | undefined, b: Ballot | undefined): number {
  if (a === undefined || b === undefined) return Number(a !== undefined) - Number(b !== undefined)
  if (a.round !== b.round) return a.round - b.round
  if (a.peer !== b.peer) return a.peer < b.peer ? -1 : 1
  return a.nonce - b.nonce
}

/** The highest round. It leaves room for one more in a 32-bit field. */
export const MAX_ROUND = 2 ** 32 - 2
