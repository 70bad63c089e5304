import { majority } from '../agreement/index.ts'

/** A member from which a node that is behind can copy. */
export interface Source {
  peer: string
  /** False if the member is catching up too. */
  isCurrent: boolean
}

/**
 * Returns the other voters of a group that `self` must still hear from. It is empty once the sources are certain to include a witness of
 * every quorum that `self` was part of, or once nobody is left to ask.
 *
 * A quorum has at least half of the voters. Without `self` it has one fewer, so it overlaps with any majority that is made of other voters.
 *
 * @param isGone - whether a voter will never return
 */
export function lackingVoters(
  self: string,
  group: readonly string[],
  sources: readonly Source[],
  isGone: (peer: string) => boolean
): string[] {
  if (!group.includes(self)) return []
  const answered = sources.filter(({ peer }) => group.includes(peer))
  if (answered.filter(({ isCurrent }) => isCurrent).length >= majority(group.length)) return []
  return group.filter(voter => voter !== self && !isGone(voter) && !answered.some(({ peer }) => peer === voter))
}
