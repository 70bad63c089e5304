// What happens to a job. A scenario has at most two events after its start, because each takes an epoch.
import type { Excuse } from './compare.ts'
import type { Job } from './job.ts'

/** This many consecutive seeds have the same scenario, so that they can share a job. */
export const SEEDS_PER_SCENARIO = 10

interface Scenario {
  excuse: Excuse
  start?: Parameters<Job['start']>[0]
  events?: ((job: Job) => Promise<void>)[]
}

export const SCENARIOS: Record<string, Scenario> = {
  together: { excuse: 'nothing' },
  'join-and-drain': { excuse: 'outside', start: { drained: 'other' }, events: [job => job.join('other'), job => job.drain('submitter')] },
  excluded: { excuse: 'outside', start: { only: 'other' } },
  return: { excuse: 'outside', events: [job => job.drain('submitter'), job => job.join('submitter')] },
  'cut-other-wins': { excuse: 'outside', events: [job => job.cut({ winner: 'other' })] },
  'join-and-leave': { excuse: 'nothing', start: { drained: 'other' }, events: [job => job.join('other'), job => job.drain('other')] },
  drain: { excuse: 'outside', events: [job => job.drain('submitter')] },
  'late-submitter': { excuse: 'outside', start: { drained: 'submitter' }, events: [job => job.join('submitter')] },
  'cut-submitter-wins': { excuse: 'outside', events: [job => job.cut({ winner: 'submitter' })] },
  reboot: { excuse: 'outside', events: [job => job.rebootSubmitter()] },
  // SQLite and other programs write to the machine's own folders for both scripts.
  'two-on-submitter': { excuse: 'outside', start: { drained: 'other', submitterSlots: 2 }, events: [job => job.join('other')] },
  alone: { excuse: 'nothing', start: { only: 'submitter' } }
}

/** Returns the scenarios of a seed's jobs, which run one after another in the same project. They take turns, so that none is left out. */
export function scenariosOf(seed: number): string[] {
  const turn = Math.floor(seed / SEEDS_PER_SCENARIO)
  const names = Object.keys(SCENARIOS)
  const name = names[turn % names.length]!
  const round = Math.floor(turn / names.length)
  return (turn + round) % 3 === 0 ? ['alone', name] : [name]
}
