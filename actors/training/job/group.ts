import { rendezvousOrder, UnreachableError } from '../../../common/index.ts'
import type { GroupMember, GroupRecord, JobRecord, Start, VoterReport } from './records.ts'

/** Votes needed of `voters`: a majority of all of them, silent ones counted. */
export function majority(voters: number): number {
  return Math.floor(voters / 2) + 1
}

/**
 * How many of these voters must agree: a majority; where too few of them live, one of those that have not left by their own word. They are
 * asked as the same list all the same: a vote that was cast counts for that list alone.
 */
export function votesNeeded(voters: readonly string[], alive: readonly string[], left: readonly string[]): number {
  const all = majority(voters.length)
  return living(voters, alive) >= all ? all : majority(voters.filter(v => !left.includes(v)).length)
}

/** Returns the nodes that decide the next generation and how many must agree. If all recorded voters have left, live nodes replace them. */
export function quorumOf(
  job: string,
  recorded: string[],
  alive: readonly string[],
  left: readonly string[]
): { voters: string[]; needed: number } {
  const voters = recorded.every(voter => left.includes(voter)) ? votersOf(job, [], alive) : recorded
  return { voters, needed: votesNeeded(voters, alive, left) }
}

/** Whether voters have left while enough others live to name new ones: who left is forgotten some day, and would be missed for ever. */
export function renewsVoters(voters: readonly string[], alive: readonly string[], left: readonly string[]): boolean {
  return voters.some(v => left.includes(v) && !alive.includes(v)) && living(voters, alive) >= votesNeeded(voters, alive, left)
}

function living(voters: readonly string[], alive: readonly string[]): number {
  return voters.filter(v => alive.includes(v)).length
}

/** Who votes on the generation after one with these members: the nodes that host them, topped up to three with other live members. */
export function votersOf(job: string, members: readonly { node: string }[], alive: readonly string[]): string[] {
  const voters = [...new Set(members.map(m => m.node))]
  for (const peer of rendezvousOrder(`${job}/voters`, alive)) {
    if (voters.length >= 3) break
    if (!voters.includes(peer)) voters.push(peer)
  }
  return voters.sort()
}

/** Whether losing one node of `voters` would leave no majority. */
export function oneLossPauses(voters: number): boolean {
  return voters - 1 < majority(voters)
}

/** Who evaluates: the first trainer in rendezvous order. */
export function evaluatorOf(job: string, trainers: readonly string[]): string | undefined {
  return evaluatorsOf(job, trainers)[0]
}

/** The evaluator, and behind it those that take its place, in order. */
export function evaluatorsOf(job: string, trainers: readonly string[]): string[] {
  return rendezvousOrder(`${job}/evaluation`, trainers)
}

type State = VoterReport['trainers'][number]

/** A state of a later generation holds what was committed in it; one of an earlier may have gone on alone, whatever its step. */
function later(a: State, b: State): boolean {
  return a.generation !== b.generation ? a.generation > b.generation : a.progress.step > b.progress.step
}

/** Whether a trainer has what a generation began with, or more: one that was left out of it, or is yet to copy, names it all the same. */
function holds({ initialised, progress, trainer, generation }: State, group: GroupRecord): boolean {
  if (!initialised || generation < group.generation) return false
  return progress.step >= group.resume.step && group.members.some(m => m.trainer === trainer)
}

/**
 * The record of the next generation from what the voters report: it resumes from the highest step that a member of it applied.
 * A step that was committed had been applied by every member of the old generation, so it is never lost while one of them is left.
 *
 * @throws UnreachableError when only voters that are silent can know the state of the generation before
 * @throws `start` where it is an error and no member has a state
 */
export function composeGroup(init: {
  job: JobRecord
  generation: number
  members: readonly GroupMember[]
  alive: readonly string[]
  reports: readonly VoterReport[]
  forced: boolean
  reason: string
  /** The generation before; absent when this is the first. */
  before?: GroupRecord
  /** Those of its trainers that had not been heard of when the members were named: after a split they are on their way. */
  lost?: readonly GroupMember[]
  /** Where to begin from when no member has a state, or why that cannot be said yet. */
  start: Start | Error
}): GroupRecord {
  const { before, start, lost = [] } = init
  // Where a later checkpoint is yet to come, what was left behind is too old.
  const reached = !(start instanceof Error) ? start.step : before === undefined ? 0 : Number.POSITIVE_INFINITY
  const members = [...init.members].sort((a, b) => (a.trainer < b.trainer ? -1 : 1))
  const joins = ({ trainer }: { trainer: string }) => members.some(m => m.trainer === trainer)
  const told = new Map(init.reports.flatMap(r => r.trainers).map(state => [state.trainer, state] as const))
  const states = [...told.values()].filter(s => s.initialised && joins(s))
  const current = before === undefined ? [] : states.filter(s => holds(s, before))
  if (before !== undefined && current.length === 0) {
    const silent = before.members.filter(m => joins(m) && !told.has(m.trainer))
    if (silent.length > 0) {
      throw new UnreachableError(
        `the nodes of ${silent.map(m => m.trainer).join(', ')}, who may hold the job's state, did not vote: asks again`
      )
    }
    const ahead = lost.filter(m => {
      const state = told.get(m.trainer)
      return !joins(m) && state !== undefined && holds(state, before) && (start instanceof Error || state.progress.step > start.step)
    })
    if (ahead.length > 0) {
      throw new UnreachableError(`${ahead.map(m => m.trainer).join(', ')}, who hold the job's state, have yet to enrol: asks again`)
    }
  }
  // What was left behind may be older than the last checkpoint.
  const usable = current.length > 0 ? current : states.filter(s => s.progress.step >= reached)
  let best: State | undefined
  for (const state of usable) if (best === undefined || later(state, best)) best = state
  if (best === undefined && start instanceof Error) throw start
  const from = usable.filter(s => s.progress.step === best?.progress.step && s.hash === best.hash).map(s => s.trainer)
  const beginning: Start = start instanceof Error ? best!.progress : start
  const { founders = members.length, ...begin } = beginning
  return {
    job: init.job.job,
    generation: init.generation,
    members,
    voters: votersOf(init.job.job, members, init.alive),
    algorithm: init.job.spec.strategy,
    founders: before?.founders ?? founders,
    resume: best === undefined ? { ...begin, hash: '', from: [] } : { ...best.progress, hash: best.hash, from: from.sort() },
    forced: init.forced,
    reason: init.reason
  }
}
