// Who owns a job, and what a person who is no admin may submit.
import { userInfo } from 'node:os'
import { resolve } from 'node:path'
import { AdmissionError, contains, OverloadedError } from '../../common/index.ts'
import type { JobKind } from '../kind.ts'
import { DEFAULT_PRIORITY } from '../queue/limits.ts'
import type { Caller, CommonSpec } from '../types.ts'
import type { LocalJob } from './local-job.ts'

/** A mesh holds a limited number of records, which one person must not use up. */
const MAX_UNFINISHED_JOBS = 500

/** Returns the user that runs this process, who may do everything. */
export function localCaller(): Caller {
  try {
    return { name: userInfo().username.slice(0, 64), role: 'admin' }
  } catch {
    // A container may run as a user that has no name.
    return { name: `uid-${process.getuid?.()}`, role: 'admin' }
  }
}

/**
 * Checks that a job takes nothing away from other people. Its `after` must have been resolved to ids.
 *
 * @throws AdmissionError or OverloadedError
 */
export function checkConfinedJob(
  { priority = DEFAULT_PRIORITY, after = [] }: CommonSpec,
  owner: string,
  jobs: Map<string, LocalJob>
): void {
  if (priority > DEFAULT_PRIORITY)
    throw new AdmissionError(`only an admin may raise --priority above ${DEFAULT_PRIORITY}; omit the flag, or give a lower value`)
  // A job that another one waits for cannot be deleted.
  const foreign = after.find(({ job }) => jobs.get(job)?.record.owner !== owner)
  if (foreign !== undefined) throw new AdmissionError(`--after ${foreign.job}: only an admin may wait for the job of another person`)
  const unfinished = [...jobs.values()].filter(job => job.record.owner === owner && job.result === undefined).length
  if (unfinished >= MAX_UNFINISHED_JOBS)
    throw new OverloadedError(`${owner} has ${unfinished} unfinished jobs, which is the limit; let some end, or stop them`)
}

/** @param allowed - the job's upload, and what its owner may read @throws AdmissionError if the job names any other file of the node */
export function checkConfinedFiles(kind: JobKind, spec: CommonSpec, ...allowed: string[]): void {
  if (kind.filesOf === undefined) throw new AdmissionError(`only an admin may submit a ${kind.name} job`)
  const foreign = kind.filesOf(spec).find(path => path !== undefined && !allowed.some(folder => contains(folder, resolve(path))))
  if (foreign === undefined) return
  throw new AdmissionError(`only an admin may use the node's file '${foreign.slice(0, 200)}'; name a file of yours, which mesh uploads`)
}
