import { rendezvousOrder, UnreachableError } from '../../common/index.ts'
import { mainOrder, referenceOrder } from '../original.ts'
import type { ReplicaLayout } from '../queue/types.ts'
import { type AnyJobRecord, type GroupMember, type GroupRecord, replicaMembers, type Start, type VoterReport } from '../records.ts'
import { chooseReplicas, type ReplicaChoice } from './replica-state.ts'

/** Returns the size of a majority of this many voters, including unreachable ones. */
export function majority(voters: number): number {
  return Math.floor(voters / 2) + 1
}

/**
 * Returns how many of these voters must agree. That is a majority of all of them or, if too few are alive, a majority of those that have
 * not left the mesh. The list of voters stays the same either way, because a vote is valid only for the list that it was cast for.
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

/** Whether voters that left can and should be replaced. Once membership forgets that they left, they count as missing. */
export function renewsVoters(voters: readonly string[], alive: readonly string[], left: readonly string[]): boolean {
  return voters.some(v => left.includes(v) && !alive.includes(v)) && living(voters, alive) >= votesNeeded(voters, alive, left)
}

function living(voters: readonly string[], alive: readonly string[]): number {
  return voters.filter(v => alive.includes(v)).length
}

/** Returns the voters of the next generation: the nodes that host these members, topped up to three with other live nodes. */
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

/** Returns the worker that reports for the whole group and writes its checkpoints, in a job without an original. */
export function evaluatorOf(job: string, trainers: readonly string[]): string | undefined {
  const workers = trainers.map(trainer => ({ trainer }))
  return mainOrder({ job }, workers)[0]
}

type State = VoterReport['trainers'][number]

/** A state from a later generation wins at any step, because a trainer of an earlier one may have continued alone. */
function later(a: State, b: State): boolean {
  return a.generation !== b.generation ? a.generation > b.generation : a.progress.step > b.progress.step
}

/** Whether a trainer has exactly the state that a generation began with. It may never have learned of that generation. */
function isAtStart({ progress, hash }: State, { resume }: GroupRecord): boolean {
  return resume.from.length > 0 && progress.step === resume.step && hash === resume.hash
}

/** Whether a member of a generation has the state that it began with, or a later one. */
function holds(state: State, group: GroupRecord): boolean {
  if (!state.initialised || !group.members.some(m => m.trainer === state.trainer)) return false
  return isAtStart(state, group) || (state.generation >= group.generation && state.progress.step >= group.resume.step)
}

/** Returns the states that continue a generation. At its first step, those with the agreed hash are preferred to any others. */
function statesOf(group: GroupRecord, states: readonly State[]): State[] {
  const held = states.filter(s => holds(s, group))
  if (!held.some(s => isAtStart(s, group))) return held
  return held.filter(s => isAtStart(s, group) || s.progress.step > group.resume.step)
}

interface Composition extends Pick<ReplicaChoice, 'spare' | 'reached'> {
  job: AnyJobRecord
  /** The name of the workers' protocol. */
  algorithm?: string
  generation: number
  branch?: string | undefined
  members: readonly GroupMember[]
  main?: string | undefined
  alive: readonly string[]
  reports: readonly VoterReport[]
  forced: boolean
  reason: string
  /** The previous generation, unless this is the first. */
  before?: GroupRecord
  /** Its trainers that had sent no heartbeat when the members were chosen. After a partition they may be about to return. */
  lost?: readonly GroupMember[]
  /** Where to start if no member has a state, or why that is not known yet. */
  start: Start | Error
  /** It is set if the model is split into parts. */
  replica?: ReplicaLayout | undefined
}

/**
 * Builds the record of the next generation from the voters' reports. It resumes from the highest step that one of its members has applied.
 * Every member of the old generation has applied each committed step, so no such step is lost while one of them remains.
 *
 * @throws UnreachableError if only voters that did not answer can know the state of the previous generation
 * @throws `start` if that is an error and no member has a state
 */
export function composeGroup(init: Composition): GroupRecord {
  const { job, before, start, replica } = init
  const { members, resume } = replica === undefined ? chooseRanks(init) : chooseReplicas(replica, init)
  const worldSize = replica === undefined ? members.length : Math.max(1, replicaMembers({ members }).length / replica.parts)
  return {
    job: job.job,
    generation: init.generation,
    ...(init.branch && { branch: init.branch }),
    members,
    ...(init.main && { main: init.main }),
    voters: votersOf(job.job, members, init.alive),
    algorithm: init.algorithm ?? 'none',
    founders: before?.founders ?? (start instanceof Error ? undefined : start.founders) ?? worldSize,
    resume,
    forced: init.forced,
    reason: init.reason
  }
}

function chooseRanks(init: Composition): Pick<GroupRecord, 'members' | 'resume'> {
  const { before, start, lost = [] } = init
  // If a later checkpoint may still arrive, no state that was left behind counts as recent enough.
  const reached = !(start instanceof Error) ? start.step : before === undefined ? 0 : Number.POSITIVE_INFINITY
  const members = [...init.members].sort((a, b) => (a.trainer < b.trainer ? -1 : 1))
  const joins = ({ trainer }: { trainer: string }) => members.some(m => m.trainer === trainer)
  const namesOf = (some: GroupMember[]) => some.map(m => m.trainer).join(', ')
  const reported = new Map(init.reports.flatMap(r => r.trainers).map(state => [state.trainer, state] as const))
  const states = [...reported.values()].filter(s => s.initialised && joins(s))
  const current = before === undefined ? [] : statesOf(before, states)
  if (before !== undefined && current.length === 0) {
    const silent = before.members.filter(m => joins(m) && !reported.has(m.trainer))
    if (silent.length > 0) {
      throw new UnreachableError(`trainers ${namesOf(silent)} may hold the job's state, but their nodes did not vote; retrying`)
    }
    const ahead = lost.filter(m => {
      const state = reported.get(m.trainer)
      return !joins(m) && state !== undefined && holds(state, before) && (start instanceof Error || state.progress.step > start.step)
    })
    if (ahead.length > 0) throw new UnreachableError(`trainers ${namesOf(ahead)} hold the job's state but have sent no heartbeat; retrying`)
  }
  // Replicas of the same step may have come apart. The first one then counts, as in a repair of drift.
  const order = before === undefined ? [] : referenceOrder(init.job, before)
  current.sort((a, b) => order.indexOf(a.trainer) - order.indexOf(b.trainer))
  // A state that was left behind may be older than the last checkpoint.
  const usable = current.length > 0 ? current : states.filter(s => s.progress.step >= reached)
  let best: State | undefined
  for (const state of usable) if (best === undefined || later(state, best)) best = state
  if (best === undefined && start instanceof Error) throw start
  const from = usable.filter(s => s.progress.step === best?.progress.step && s.hash === best.hash).map(s => s.trainer)
  const beginning: Start = start instanceof Error ? best!.progress : start
  const { founders: _, ...begin } = beginning
  return {
    members,
    resume: best === undefined ? { ...begin, hash: '', from: [] } : { ...best.progress, hash: best.hash, from: from.sort() }
  }
}
