// A node that competes for its cores answers late. An idle node cannot tell that from its own load, so each node publishes how slow it is.
import { type Clock, repeat } from '../common/index.ts'
import type { CapabilityBoard } from './capabilities/index.ts'
import type { Membership } from './membership/index.ts'
import type { OverloadMonitor } from './overload.ts'

const CHECK_INTERVAL_MS = 500
/** The usual timeouts allow for fewer runnable threads per core than this. */
const MIN_LOAD = 4
const MAX_LOAD = 32
/** The published load falls only after the real one has been lower for this long. */
const MIN_LULL_MS = 20_000
/** How long a suspect has to answer, for each runnable thread per core. */
const MS_PER_THREAD = 500

export interface BusyMembersInit {
  board: Pick<CapabilityBoard, 'get' | 'publish'>
  membership: Pick<Membership, 'onChange' | 'vouch'>
  overload: Pick<OverloadMonitor, 'load' | 'factor'>
  clock: Clock
}

/** Gives a suspect more time if its machine or this one is busy. @returns functions that end that */
export function allowForLoad({ board, membership, overload, clock }: BusyMembersInit): (() => void)[] {
  let published = 0
  let wasBusyAt = 0
  const publish = (): void => {
    const load = Math.min(MAX_LOAD, overload.load())
    if (load >= published / 1.5) wasBusyAt = clock.now()
    // Each change reaches all nodes and adds to their load, so small changes and short lulls are left out.
    if (clock.now() - wasBusyAt < MIN_LULL_MS && load < Math.max(MIN_LOAD, published * 1.5)) return
    wasBusyAt = clock.now()
    published = load < MIN_LOAD ? 0 : Math.round(load)
    board.publish({ load: published || undefined })
  }
  const unsubscribe = membership.onChange(({ change, member: { peer } }) => {
    if (change !== 'suspect') return
    const load = Math.min(MAX_LOAD, Math.max(published, board.get(peer)?.load ?? 0))
    // The clock of the membership already runs slower by that factor.
    if (load > 0) membership.vouch(peer, (load * MS_PER_THREAD) / overload.factor())
  })
  return [repeat(clock, CHECK_INTERVAL_MS, publish), unsubscribe]
}
