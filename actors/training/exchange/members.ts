import { InvalidParametersError, MAX_TRAINERS } from '../../../common/index.ts'
import type { Group } from './strategy.ts'

/** The live trainers other than `self`, sorted and bounded in number. */
export function otherTrainers(alive: readonly string[], self: string): string[] {
  const others = alive.filter(name => name !== self)
  return others.sort().slice(0, MAX_TRAINERS)
}

/** The names of a synchronous group's members, in rank order. @throws InvalidParametersError if this trainer has no rank */
export function rankedTrainers({ self, rank, generation, members }: Group): string[] {
  if (members[rank]?.trainer === self) return members.map(m => m.trainer)
  throw new InvalidParametersError(
    `trainer ${self} is not rank ${rank} of generation ${generation}; every trainer of a synchronous job must have a rank`
  )
}
