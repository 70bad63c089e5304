import { join } from 'node:path'
import { decode } from 'cborg'
import { InvalidParametersError, type Logger, NotFoundError } from '../../../common/index.ts'
import type { ProcessHost } from '../../runtime/index.ts'
import type { JobRecord } from '../../training/job/records.ts'
import type { JobCoordinator } from '../coordinator/coordinator.ts'
import { Journal } from '../events/journal.ts'
import type { Account } from '../queue/types.ts'
import type { Block, GroupRecord, JobResult } from '../records.ts'
import type { JobEvent } from '../types.ts'

/** One trainer process of this node. */
export interface LocalTrainer {
  slot: string
  device: string
  /** The trainer's peer id. It is undefined until the process has requested its certificate. */
  trainer: string | undefined
  host: ProcessHost
}

/** Holds everything that this node knows about one job. */
export class LocalJob {
  readonly record: JobRecord
  readonly journal: Journal
  /** The folder that holds the job's files on this node. */
  readonly folder: string
  readonly trainers = new Map<string, LocalTrainer>()
  /** The files that this node holds and offers to other nodes, by name. */
  readonly files = new Map<string, Block>()
  group: GroupRecord | undefined
  result: JobResult | undefined
  stopping = false
  /** The job's coordinator, if this node hosts it. */
  coordinator: JobCoordinator | undefined
  /** Whether another node has hosted the coordinator. A coordinator on this node then inherits trainers that it does not know yet. */
  coordinatedElsewhere = false
  /** The latest usage account that the job's actor has published. `n` is its sequence number. */
  usage: { n: number; account: Account } | undefined
  /** Whether this node is already stopping, failing or skipping the job. */
  ending = false

  constructor(record: JobRecord, jobsFolder: string, logger?: Logger) {
    this.record = record
    this.folder = join(jobsFolder, record.job)
    this.journal = new Journal(join(this.folder, 'events.jsonl'), logger)
  }

  add(event: JobEvent): void {
    this.journal.add(event)
  }

  trainerNamed(trainer: string): LocalTrainer | undefined {
    for (const local of this.trainers.values()) if (local.trainer === trainer) return local
    return undefined
  }
}

/**
 * Returns the job that has this name, or whose id starts with it.
 *
 * @throws NotFoundError unless exactly one job matches, or InvalidParametersError if `name` is empty
 */
export function jobNamed(jobs: readonly LocalJob[], name: string): LocalJob {
  // The empty string is a prefix of every id, so it could select another user's job.
  if (name === '') throw new InvalidParametersError('the job name is empty; run mesh jobs to list the jobs')
  const matches = jobs.filter(j => j.record.job.startsWith(name) || j.record.spec.name === name)
  if (matches.length === 1) return matches[0]!
  const known = jobs.map(j => j.record.job)
  throw new NotFoundError(
    matches.length > 1
      ? `${matches.length} jobs match ${name}; give more of the job's id`
      : `no job is named ${name}${known.length > 0 ? `; known: ${known.slice(-10).join(', ')}` : '; run mesh jobs to list the jobs'}`
  )
}

/** Decodes a peer's payload so that a schema can check it. Returns undefined if the payload is not valid CBOR. */
export function decodeOrUndefined(payload: Uint8Array): unknown {
  try {
    return decode(payload)
  } catch {
    return undefined
  }
}
