import { join } from 'node:path'
import { decode } from 'cborg'
import { InvalidParametersError, type Logger, NotFoundError } from '../../../common/index.ts'
import type { ProcessHost } from '../../runtime/index.ts'
import type { JobCoordinator } from '../job/coordinator.ts'
import type { Block, GroupRecord, JobRecord, JobResult } from '../job/records.ts'
import type { Account } from '../queue/types.ts'
import type { JobEvent } from '../service-types.ts'
import { Journal } from './events/journal.ts'

/** One trainer process of this node. */
export interface LocalTrainer {
  slot: string
  device: string
  /** Peer id, once the process has one. */
  trainer: string | undefined
  host: ProcessHost
}

/** One job as this node knows it. */
export class LocalJob {
  readonly record: JobRecord
  readonly journal: Journal
  /** Where its files lie. */
  readonly folder: string
  readonly trainers = new Map<string, LocalTrainer>()
  /** Files this node holds and offers. */
  readonly files = new Map<string, Block>()
  group: GroupRecord | undefined
  result: JobResult | undefined
  stopping = false
  /** Its crew, where this node hosts it. */
  crew: JobCoordinator | undefined
  /** Whether another node has hosted it: trainers may run that one here has yet to hear of. */
  watchedElsewhere = false
  /** Its place in the queue, as its job actor last said; with a number that counts up. */
  standing: { n: number; account: Account } | undefined
  /** Whether the end of a job that was asked to stop is being brought about here. */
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

/** The one job whose id begins so, or that is named so. @throws NotFoundError, or InvalidParametersError where nothing is named */
export function jobNamed(jobs: readonly LocalJob[], name: string): LocalJob {
  // Every id begins so, also that of somebody else's job.
  if (name === '') throw new InvalidParametersError('the name of the job is empty; mesh jobs lists those there are')
  const matches = jobs.filter(j => j.record.job.startsWith(name) || j.record.spec.name === name)
  if (matches.length === 1) return matches[0]!
  const known = jobs.map(j => j.record.job)
  throw new NotFoundError(
    matches.length > 1
      ? `${matches.length} jobs begin with ${name}: give more of the name`
      : `no job is named ${name}${known.length > 0 ? `; known: ${known.slice(-10).join(', ')}` : '; mesh jobs lists those there are'}`
  )
}

/** What a peer's record holds, for a schema to check; undefined when it is no CBOR. */
export function decodeOrUndefined(payload: Uint8Array): unknown {
  try {
    return decode(payload)
  } catch {
    return undefined
  }
}
