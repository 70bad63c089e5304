import { join } from 'node:path'
import type { Lease, ProcessHost, Runtime } from '../../actors/index.ts'
import { type Clock, InvalidParametersError, type Logger, NotFoundError } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import type { CoordinatorStatus, CoordinatorUsage } from '../actors.ts'
import { branchOf, type Lineage, TRUNK } from '../branch-lineage.ts'
import type { Standing } from '../coordinator/branches-core.ts'
import { Journal } from '../events/journal.ts'
import type { JobKind, JobOutline } from '../kind.ts'
import { timeHeld } from '../queue/account-core.ts'
import type { Account, Saving } from '../queue/types.ts'
import {
  type AnyJobRecord,
  type Block,
  type FileWithHistory,
  type GroupMember,
  type GroupRecord,
  type JobResult,
  type Scheduling,
  schedulingOf
} from '../records.ts'
import type { JobEvent } from '../types.ts'

/** What all parts of a node's agent share. */
export interface AgentContext {
  mesh: Mesh
  runtime: Runtime
  clock: Clock
  logger: Logger
  kinds: readonly JobKind[]
  /** The folder that contains one folder per job. */
  folder: string
  /** The jobs that this node knows, by id. Only `JobDirectory` adds them, and only `Retention` removes them. */
  jobs: Map<string, LocalJob>
  /** Whether the node keeps spare Python processes. @default false */
  warmStart?: boolean
  /** Whether the jobs of other members may read data outside the node's data roots if it has none. @default false */
  allowsData?: boolean
  /** Aborted when the node begins to shut down. */
  stopping: AbortSignal
  /** Aborted when the node closes. */
  closed: AbortSignal
}

/** What the other parts of a node may ask of a coordinator that runs on it. */
export interface LocalCoordinator {
  /** Forms a new generation after the present step, unless a join is about to. Returns false if the job's workers cannot pause. */
  regroupBetweenSteps(): boolean
  readonly usage: CoordinatorUsage
  /** The part of `usage.counted` that the job's account includes. */
  reportedMs?: number
  /** The live workers, or undefined while one that holds the job's state may not have sent a heartbeat yet. */
  readonly trainers: GroupMember[] | undefined
  status(): CoordinatorStatus
  end(): void
}

/** One worker process of this node. */
export interface LocalWorker {
  slot: string
  device: string
  /** The lease of the worker's device. */
  lease: Lease
  /** The worker's peer id. It is undefined until the process has requested its certificate. */
  trainer: string | undefined
  host: ProcessHost
  /** Returns the ids of the worker and of any spare that it has taken over. All of its processes descend from those. */
  roots(): number[]
}

/** Holds everything that this node knows about one job. */
export class LocalJob {
  /** This and the `outline` change if the job's first worker checks it, and with each stage of a script. */
  record: AnyJobRecord
  readonly kind: JobKind
  outline: JobOutline
  readonly scheduling: Scheduling
  readonly saving: Saving
  readonly journal: Journal
  /** The folder that holds the job's files on this node. */
  readonly folder: string
  /** The job's workers on this node, by slot. */
  readonly workers = new Map<string, LocalWorker>()
  /** The files that this node holds and offers to other nodes, by name. */
  readonly files = new Map<string, Block & FileWithHistory>()
  /** The names of the files that this node has given up, because a hard link to them has been edited. */
  readonly editedFiles = new Set<string>()
  /** For a split model, the oldest checkpoint that is still needed. `Files` keeps it up to date. */
  oldestKept: string | undefined
  /** The chain of the newest snapshot that this node holds. `Files` keeps it up to date. */
  snapshotChain: string[] | undefined
  /** Whether this node leaves the snapshots and checkpoints of a job that is done to another one. Only `SpareCopies` changes it. */
  isHeldElsewhere: boolean | undefined
  group: GroupRecord | undefined
  /** The history that this node follows. Only `Branches` changes it. */
  lineage: Lineage = []
  /** The standings that nodes have published, including this one. There are none unless the job has branched. */
  readonly standings = new Map<string, Standing>()
  /** Whether this node is discarding its branch. It then takes no part in the job. */
  isChangingBranch = false
  /** The branch that this node knows to have finished, even before the result is published. */
  finishedBranch: string | undefined
  result: JobResult | undefined
  /** The result of another branch that has not ended the job on this node yet, and when it arrived. */
  rivalResult: { result: JobResult; at: number } | undefined
  stopping = false
  /** The job's coordinator, if this node hosts it. */
  coordinator: LocalCoordinator | undefined
  /** Whether another node has hosted the coordinator. A coordinator on this node then inherits trainers that it does not know yet. */
  coordinatedElsewhere = false
  /** The latest usage account that the job's actor has published. `n` is its sequence number. */
  usage: { n: number; account: Account } | undefined
  /** Whether this node is already stopping, failing or skipping the job. */
  ending = false
  /** Once the job has ended, it resolves when this node has stopped the job's workers and closed its journal. */
  cleanup: Promise<void> | undefined
  #leader: string | undefined

  constructor(record: AnyJobRecord, kind: JobKind, jobsFolder: string, logger?: Logger) {
    this.record = record
    this.kind = kind
    this.outline = kind.describe(record)
    this.scheduling = schedulingOf(record.spec)
    this.saving = this.outline.saving ?? (kind.checkpoints ? 'on request' : this.outline.parts ? 'by itself' : 'never')
    this.folder = join(jobsFolder, record.job)
    this.journal = new Journal(join(this.folder, 'events.jsonl'), logger)
  }

  get branch(): string {
    return branchOf(this.lineage)
  }

  /** Whether a node was last known to follow the same branch as this one. */
  isOnBranch(node: string): boolean {
    return branchOf(this.standings.get(node)?.lineage ?? []) === this.branch
  }

  /** Whether another branch has finished or failed with this result, which then need not be the job's. */
  isOfRival({ state, branch = TRUNK }: { state: string; branch?: string | undefined }): boolean {
    return (state === 'done' || state === 'failed') && branch !== this.branch
  }

  /** Whether this is the failure of another branch, and a node of this one has decided to go on. */
  hasOutlived(result: JobResult): boolean {
    if (result.state !== 'failed' || !this.isOfRival(result)) return false
    return [...this.standings].some(([node, { outlived }]) => this.isOnBranch(node) && outlived.includes(result.branch ?? TRUNK))
  }

  add(event: JobEvent): void {
    const { branch } = this
    this.journal.add(event.type === 'log' ? event : { ...event, ...(branch && { branch }) })
  }

  /** Returns the worker that leads the job's workers on this node. If it has exited or there is none, `candidate` becomes the leader. */
  leaderOr(candidate: string): string {
    const isRunning = [...this.workers.values()].some(({ trainer }) => trainer === this.#leader)
    if (this.#leader === undefined || !isRunning) this.#leader = candidate
    return this.#leader
  }
}

/**
 * Returns the job that has this id or name, or whose id starts with it. `OWNER/NAME` is the job of that person. A name that
 * a person has used again means the one job that has not ended, or else the one that has resumed the others.
 *
 * @param owner - the person who asks; their own jobs come first, so that nobody else's can make a name ambiguous
 * @throws NotFoundError unless exactly one job matches, or InvalidParametersError if `name` is empty
 */
export function jobNamed(table: ReadonlyMap<string, LocalJob>, name: string, owner?: string): LocalJob {
  // The empty string is a prefix of every id, so it could select another user's job.
  if (name === '') throw new InvalidParametersError('the job name is empty; run mesh jobs to list the jobs')
  const exact = table.get(name)
  if (exact !== undefined) return exact
  const jobs = [...table.values()]
  const own = jobs.filter(({ record }) => record.owner === owner && record.spec.name === name)
  const qualified = jobs.filter(({ record }) => record.spec.name !== undefined && `${record.owner}/${record.spec.name}` === name)
  const any = jobs.filter(({ record }) => record.job.startsWith(name) || record.spec.name === name)
  const matches = [own, qualified, any].find(found => found.length > 0) ?? []
  if (matches.length === 1) return matches[0]!
  if (matches.length > 1 && new Set(matches.map(({ record }) => `${record.owner}/${record.spec.name ?? record.job}`)).size === 1) {
    const running = matches.filter(({ result }) => result === undefined)
    if (running.length === 1) return running[0]!
    const resumed = new Set(matches.map(({ outline }) => outline.resumes?.job))
    const latest = matches.filter(({ record }) => !resumed.has(record.job))
    if (latest.length === 1) return latest[0]!
    const ids = matches.toSorted((a, b) => b.record.submitted - a.record.submitted).map(({ record }) => record.job)
    throw new NotFoundError(`${ids.length} jobs match ${name}; give one of their ids, latest first: ${ids.slice(0, 10).join(', ')}`)
  }
  if (matches.length > 1) {
    const choices = matches.slice(-10).map(({ record }) => (record.owner === undefined ? record.job : `${record.job} of ${record.owner}`))
    throw new NotFoundError(`${matches.length} jobs match ${name}; give the job's id or OWNER/NAME: ${choices.join(', ')}`)
  }
  const known = [...table.keys()].slice(-10).join(', ')
  throw new NotFoundError(`no job is named ${name}; ${known === '' ? 'run mesh jobs to list the jobs' : `known: ${known}`}`)
}

/** Returns the device time that a job has used, and how often it was preempted. A result outlives the job's account. */
export function usageOf({ result, usage }: Pick<LocalJob, 'result' | 'usage'>): { deviceMs: number; preempted: number } {
  return { deviceMs: result?.deviceMs ?? usage?.account.used ?? 0, preempted: result?.preempted ?? usage?.account.preempted ?? 0 }
}

/** Returns for how long a job has held any devices. A stored result may not say. */
export function ranMsOf({ result, usage }: Pick<LocalJob, 'result' | 'usage'>): number | undefined {
  if (result !== undefined) return result.ranMs
  return usage === undefined ? 0 : timeHeld(usage.account, Date.now())
}
