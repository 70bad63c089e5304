// What happens to a job. A scenario has at most two events after its start, because each takes an epoch.
import type { Job } from './job.ts'

/** This many consecutive seeds have the same scenario, so that they can share a job. */
export const SEEDS_PER_SCENARIO = 10

interface Scenario {
  /** Whether a trainer on the other host is to be the main one at some time. */
  movesMain?: true
  start?: Parameters<Job['start']>[0]
  events?: ((job: Job) => Promise<void>)[]
}

export const SCENARIOS: Record<string, Scenario> = {
  together: {},
  'join-and-drain': { movesMain: true, start: { drained: 'other' }, events: [job => job.join('other'), job => job.drain('submitter')] },
  excluded: { movesMain: true, start: { only: 'other' } },
  return: { movesMain: true, events: [job => job.drain('submitter'), job => job.join('submitter')] },
  'cut-other-wins': { movesMain: true, events: [job => job.cut({ winner: 'other' })] },
  'join-and-leave': { start: { drained: 'other' }, events: [job => job.join('other'), job => job.drain('other')] },
  drain: { movesMain: true, events: [job => job.drain('submitter')] },
  'late-submitter': { movesMain: true, start: { drained: 'submitter' }, events: [job => job.join('submitter')] },
  'cut-submitter-wins': { movesMain: true, events: [job => job.cut({ winner: 'submitter' })] },
  reboot: { movesMain: true, events: [job => job.rebootSubmitter()] },
  'two-on-submitter': { start: { drained: 'other', submitterSlots: 2 }, events: [job => job.join('other')] },
  alone: { start: { only: 'submitter' } }
}

/** Returns the scenarios of a seed's jobs, which run one after another in the same project. They take turns, so that none is left out. */
export function scenariosOf(seed: number): string[] {
  const turn = Math.floor(seed / SEEDS_PER_SCENARIO)
  const names = Object.keys(SCENARIOS)
  const name = names[turn % names.length]!
  const round = Math.floor(turn / names.length)
  return (turn + round) % 3 === 0 ? ['alone', name] : [name]
}
