// A group's record holds its cause as a text, on which the nodes of two releases vote. This module translates it into fields.
import type { GenerationCause } from '../types.ts'

export const REASONS = { start: 'start', stage: 'the script trains again', rdma: 'RDMA works again' }

/** The reasons that concern only how the nodes agree with each other. */
export const VOTING_REASONS = {
  newVoters: 'new voters',
  voterLeft: 'a voter left',
  voterStops: 'a voter is stopping',
  openVote: 'an earlier vote was not completed',
  moved: 'the coordinator moved to another node',
  noMajority: 'decided without a majority'
}

const COUNTS = ['lost', 'released', 'joined'] as const

/** Returns a reason such as `lost 1, joined 2`. */
export function reasonOf(counts: Partial<Record<(typeof COUNTS)[number], number>>, others: string[] = []): string {
  return [...COUNTS.filter(name => counts[name]).map(name => `${name} ${counts[name]}`), ...others].join(', ')
}

/** Returns the cause of an event, also of one from release 0.5.0 or earlier. */
export function causeOf({ cause, reason }: { cause?: GenerationCause; reason: string }): GenerationCause {
  if (cause !== undefined) return cause
  const found: GenerationCause = { isStart: false, isNewStage: false, lost: 0, released: 0, joined: 0, notes: [] }
  for (const part of reason.split(/[,;] /)) {
    const name = COUNTS.find(name => new RegExp(`^${name} \\d+$`).test(part))
    if (name !== undefined) found[name] = Number(part.slice(name.length))
    else if (part === REASONS.start) found.isStart = true
    else if (!Object.values(VOTING_REASONS).includes(part)) found.notes.push(part)
  }
  return { ...found, isNewStage: found.notes.includes(REASONS.stage) }
}

/** Says why trainers are gone. A cause has only their numbers, so it is `mixed` if some were lost and others have left in order. */
export function departureOf({ lost, released }: GenerationCause): 'lost' | 'left' | 'mixed' {
  if (lost === 0) return 'left'
  return released === 0 ? 'lost' : 'mixed'
}
