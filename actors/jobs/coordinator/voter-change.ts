/**
 * Changes the voters of a synchronous job.
 *
 * Generation g names the voters of generation g+1, so the only way to change them is to decide another generation. A node that stops in
 * order proposes one that leaves it out, and votes for it while it still can. These invariants hold across stops and restarts:
 *
 * 1. Each register has one list of voters, and a majority of that list decides it. Only a forced recovery, `--on-split continue` and a
 *    signed leave lower the quorum.
 * 2. A handover is either decided or not. If it is interrupted, the old voters remain, and the next proposal completes any vote they cast.
 * 3. A node that has handed over its vote cannot continue the job by itself after a restart: its own record names the other nodes.
 *
 * A group record needs a member. If no trainer remains, the record has a placeholder member that no process is named after. Coordinators
 * treat it like any lost trainer, including those of release 0.1.0.
 */
import { GradmeshError } from '../../../common/index.ts'
import type { Agreement } from '../../../mesh/index.ts'
import type { JobRecord } from '../../training/job/records.ts'
import { type GroupMember, type GroupRecord, generationKey, groupRecord, type Start, trainersOf, type VoterReport } from '../records.ts'
import { composeGroup, votersOf } from './group.ts'

const NO_TRAINER = 'none'
/** The placeholder of a job that has never had a group of trainers. */
const NOT_STARTED = 'not-started'
/** At most this many nodes are asked for a generation. */
const MAX_ASKED = 32

/** Whether a record belongs to a job that has had trainers, and is not just a change of voters while the job was queued. */
export function hasStarted(group: GroupRecord): boolean {
  return group.members[0]?.trainer !== NOT_STARTED
}

/** Whether the members of a record are real trainers. */
export function hasTrainers(group: GroupRecord): boolean {
  return hasStarted(group) && group.members[0]?.trainer !== NO_TRAINER
}

/** Returns the number of the next generation and its voters, given the latest record that was decided. */
export function nextRegister(job: JobRecord, latest: GroupRecord | undefined): { generation: number; voters: string[] } {
  return { generation: (latest?.generation ?? 0) + 1, voters: latest?.voters ?? job.voters }
}

/** Whether new voters would tolerate more failures: a voter is gone and another node can replace it, or three voters have become possible. */
export function needsNewVoters(voters: readonly string[], staying: readonly string[]): boolean {
  const remaining = voters.filter(voter => staying.includes(voter)).length
  return remaining < 3 && remaining < staying.length && (staying.length >= 3 || remaining < voters.length)
}

export interface VoterChange {
  job: JobRecord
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
export function composeVoterChange({ job, latest, staying, reports, start, forced, reason }: VoterChange): GroupRecord {
  const { generation } = nextRegister(job, latest)
  const before = latest !== undefined && hasStarted(latest) ? latest : undefined
  // A node that did not answer may still run its trainer.
  const mayRun = ({ node, trainer }: GroupMember): boolean => reports.get(node)?.trainers.some(t => t.trainer === trainer) ?? true
  const members = before !== undefined && hasTrainers(before) ? before.members.filter(m => staying.includes(m.node) && mayRun(m)) : []
  if (before !== undefined && members.length > 0) {
    return composeGroup({ job, generation, members, alive: staying, reports: [...reports.values()], forced, reason, before, start })
  }
  const voters = votersOf(job.job, [], staying)
  return {
    job: job.job,
    generation,
    members: [{ trainer: before === undefined ? NOT_STARTED : NO_TRAINER, node: voters[0]!, slot: NO_TRAINER, endpoints: [] }],
    voters,
    algorithm: job.spec.strategy,
    founders: before?.founders ?? trainersOf(job.spec).min,
    resume: { step: 0, epoch: 0, position: 0, ...before?.resume, hash: '', from: [] },
    forced,
    reason
  }
}

export interface CatchUp {
  job: JobRecord
  agreement: Pick<Agreement, 'learn'>
  /** Returns the latest record that this node knows. */
  latest(): GroupRecord | undefined
  learned(group: GroupRecord): void
  /** Live nodes to ask besides the voters, the most promising first. The voters of old generations may all have departed. */
  peers: readonly string[]
  timeoutMs: number
  /** Wait the whole timeout for a node that knows the generation, instead of believing a majority that does not. */
  wait?: boolean
  signal?: AbortSignal | undefined
}

/** Learns the generations that were decided after the latest one that this node knows, as far as the nodes that answer know them. */
export async function catchUp({ job, agreement, latest, learned, peers, timeoutMs, wait = false, signal }: CatchUp): Promise<void> {
  for (;;) {
    const { generation, voters } = nextRegister(job, latest())
    const asked = [...new Set([...voters.filter(voter => peers.includes(voter)), ...peers])].slice(0, MAX_ASKED)
    try {
      const decision = await agreement.learn(generationKey(job.job, generation), asked, {
        deadline: timeoutMs,
        wait,
        ...(signal && { signal })
      })
      if (decision !== undefined) learned(groupRecord.decode(decision.value))
    } catch (error) {
      // No node answered in time. That is safe, because a proposal finds whatever was decided.
      if (!(error instanceof GradmeshError)) throw error
    }
    // A node that has forgotten this generation answers with its latest one, which arrives as a separate decision.
    if ((latest()?.generation ?? 0) < generation) return
  }
}
