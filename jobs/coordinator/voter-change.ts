import { branchOf, type Lineage } from '../branch-lineage.ts'
import type { ReplicaLayout } from '../queue/types.ts'
import { type AnyJobRecord, type GroupMember, type GroupRecord, type Start, trainersOf, type VoterReport } from '../records.ts'
import { composeGroup, votersOf } from './group.ts'

const NO_TRAINER = 'none'
/** The placeholder of a job that has never had a group of trainers. */
const NOT_STARTED = 'not-started'

/** Whether a record belongs to a job that has had trainers, and is not just a change of voters while the job was queued. */
export function hasStarted(group: GroupRecord): boolean {
  return group.members[0]?.trainer !== NOT_STARTED
}

/** Whether the members of a record are real trainers. */
export function hasTrainers(group: GroupRecord): boolean {
  return hasStarted(group) && group.members[0]?.trainer !== NO_TRAINER
}

/** Returns the number of the next generation, its branch and its voters, given the latest record that was decided. */
export function nextRegister(
  job: AnyJobRecord,
  latest: GroupRecord | undefined,
  lineage: Lineage = []
): { generation: number; voters: string[]; branch?: string } {
  const generation = (latest?.generation ?? 0) + 1
  const branch = branchOf(lineage, generation)
  const fork = lineage.findLast(fork => fork.generation === generation)
  return { generation, voters: fork?.voters ?? latest?.voters ?? job.voters, ...(branch && { branch }) }
}

/** Whether new voters would tolerate more failures, because a missing voter can be replaced or three voters have become possible. */
export function needsNewVoters(voters: readonly string[], staying: readonly string[]): boolean {
  const remaining = voters.filter(voter => staying.includes(voter)).length
  return remaining < 3 && remaining < staying.length && (staying.length >= 3 || remaining < voters.length)
}

export interface VoterChange {
  job: AnyJobRecord
  /** The name of the workers' protocol. */
  algorithm?: string
  /** It is set if the model is split into parts. */
  replica?: ReplicaLayout | undefined
  latest: GroupRecord | undefined
  /** The live nodes that are not about to stop. There must be at least one. */
  staying: readonly string[]
  /** The reports of the voters that answered, by peer id. */
  reports: ReadonlyMap<string, VoterReport>
  /** Where the run begins if no trainer holds its state, or why that is not known yet. */
  start: Start | Error
  forced: boolean
  reason: string
}

/**
 * Composes a generation whose trainers and voters are all on nodes that stay.
 *
 * @throws UnreachableError if only a voter that did not answer can know the job's state
 */
export function composeVoterChange(change: VoterChange): GroupRecord {
  const { job, algorithm = 'none', latest, staying, reports, forced, reason } = change
  const { generation } = nextRegister(job, latest)
  const before = latest !== undefined && hasStarted(latest) ? latest : undefined
  // A node that did not answer may still run its trainer.
  const mayRun = ({ node, trainer }: GroupMember): boolean => reports.get(node)?.trainers.some(t => t.trainer === trainer) ?? true
  const members = before !== undefined && hasTrainers(before) ? before.members.filter(m => staying.includes(m.node) && mayRun(m)) : []
  if (before !== undefined && members.length > 0) {
    return composeGroup({ ...change, generation, members, alive: staying, reports: [...reports.values()], before })
  }
  const voters = votersOf(job.job, [], staying)
  return {
    job: job.job,
    generation,
    members: [{ trainer: before === undefined ? NOT_STARTED : NO_TRAINER, node: voters[0]!, slot: NO_TRAINER, endpoints: [] }],
    voters,
    algorithm,
    founders: before?.founders ?? Math.ceil(trainersOf(job.spec).min / (change.replica?.parts ?? 1)),
    resume: { step: 0, epoch: 0, position: 0, ...before?.resume, hash: '', from: [] },
    forced,
    reason
  }
}
