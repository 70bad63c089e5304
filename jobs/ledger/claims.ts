import { Writer } from '../bytes.ts'
import { isCommitted } from './ledger.ts'
import { type Claim, type Grant, MAX_VIEW, type NamedClaim, type RangeName } from './messages.ts'
import { ownerOf } from './ownership.ts'
import { writeSection } from './sections.ts'
import type { LedgerState } from './state.ts'

/** Returns the ranges of an epoch that are claimed by a live trainer, including this one, or granted to one. */
export function takenRanges(state: LedgerState, epoch: number): Set<number> {
  const taken = new Set<number>()
  const add = (at: Iterable<RangeName>) => {
    for (const name of at) if (name.epoch === epoch) taken.add(name.range)
  }
  add(claimOf(state).at)
  for (const { at } of state.claims.values()) add(at)
  add(state.grants.values())
  return taken
}

/**
 * Records a trainer's claim. Its sequence number identifies it completely, so claims may arrive by any route and in any order.
 *
 * @param whole - whether the claim came from `name` itself; a claim relayed by another trainer is partial, see {@link claimsForJoiner}
 */
export function recordClaim(state: LedgerState, name: string, claim: Claim, whole: boolean): void {
  if (name === state.self || !state.ownership.view.includes(name)) return
  const known = state.claims.get(name)?.seq ?? -1
  if (claim.seq > known || (whole && claim.seq === known)) state.claims.set(name, claim)
}

/** Returns the claims and grants on the ranges that a joining trainer will own. It must know these before it starts any range. */
export function claimsForJoiner(state: LedgerState, joiner: string): { others: NamedClaim[]; grants: Grant[] } {
  const { claims, grants, ownership, ledger } = state
  const ownedByJoiner = ({ epoch, range }: RangeName) => ownerOf(ownership, ledger, epoch, range) === joiner
  const others: NamedClaim[] = []
  for (const [name, claim] of claims) {
    const at = claim.at.filter(ownedByJoiner)
    if (name !== joiner && at.length > 0) others.push({ name, claim: { ...claim, at } })
  }
  return { others, grants: [...grants.values()].filter(ownedByJoiner).slice(0, MAX_VIEW) }
}

/** Records that a range was granted to a trainer. */
export function recordGrant({ grants }: LedgerState, grant: Grant): void {
  grants.set(`${grant.epoch}/${grant.range}`, grant)
}

/** The number of recent commits that are sent to a joining trainer with the claims. It exceeds the number in flight at any time. */
const RECENT_COMMITS = 64

export function recordRecentCommit({ recent }: LedgerState, epoch: number, range: number): void {
  recent.push({ epoch, range })
  if (recent.length > RECENT_COMMITS) recent.shift()
}

export function recentSections({ ledger, recent }: LedgerState): Uint8Array {
  const writer = new Writer()
  for (const { epoch, range } of recent) writeSection(writer, ledger, epoch, range, 1)
  return writer.finish()
}

/** Removes each grant whose range is committed, or whose recipient has left, has received the reply or has abandoned the request. */
export function settleGrants(state: LedgerState): void {
  for (const [key, { epoch, range, to, number }] of state.grants) {
    const claim = state.claims.get(to)
    // From then on, the recipient's claim protects the range if it accepted it.
    const decided = claim !== undefined && claim.seq > number && claim.asking !== number
    if (isCommitted(state.ledger, epoch, range) || decided || !state.ownership.view.includes(to)) state.grants.delete(key)
  }
}

export function claimOf({ seq, current, next, asked }: LedgerState): Claim {
  return { seq, at: current === undefined ? next : [current, ...next], ...(asked && { asking: asked.number }) }
}
