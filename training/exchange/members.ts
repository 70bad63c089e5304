import { InvalidParametersError, MAX_TRAINERS } from '../../common/index.ts'
import type { Group, Member } from './strategy.ts'

/** The live trainers other than `self`, sorted and bounded in number. */
export function otherTrainers(alive: readonly string[], self: string): string[] {
  const others = alive.filter(name => name !== self)
  return others.sort().slice(0, MAX_TRAINERS)
}

/** Groups trainers by their node. Larger nodes come first, so that the sizes of the groups do not depend on the trainers' names. */
export function workersOf<M extends Member>(members: readonly M[]): M[][] {
  return [...Map.groupBy(members, ({ trainer, node }) => node ?? trainer).values()].sort((a, b) => b.length - a.length)
}

/** The names of a synchronous group's members, in rank order. @throws InvalidParametersError if this trainer has no rank */
export function rankedTrainers({ self, rank, generation, members }: Group): string[] {
  if (members[rank]?.trainer === self) return members.map(m => m.trainer)
  throw new InvalidParametersError(
    `trainer ${self} is not rank ${rank} of generation ${generation}; every trainer of a synchronous job must have a rank`
  )
}
