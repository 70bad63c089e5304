// Each node's standing in a job that has branched is the `job-control` record `JOB/branch-NODE`.
import { encode } from 'cborg'
import { z } from 'zod'
import { MAX_TRAINERS } from '../../../common/index.ts'
import type { Mesh, MeshRecord } from '../../../mesh/index.ts'
import { MAX_FORKS, ON_TRUNK, type Standing } from '../../coordinator/branches-core.ts'
import { branchId, checkRecord, decodeOrUndefined, RECORD_FORMAT, RECORD_TTL_MS } from '../../records.ts'
import type { LocalJob } from '../local-job.ts'

const count = z.int().nonnegative()
const voters = z.array(z.string().max(256)).min(1).max(MAX_TRAINERS)
const forkSchema = z.object({ id: branchId, parent: branchId, generation: z.int().positive(), step: count, voters })
const standingSchema = z.object({
  lineage: z.array(forkSchema).max(MAX_FORKS),
  discarded: z.array(branchId).max(MAX_FORKS),
  outlived: z.array(branchId).max(MAX_FORKS).default([]),
  depth: count,
  step: count,
  finished: count
})

const keyOf = (job: LocalJob, node: string): string => `${job.record.job}/branch-${node}`

/** Notes a record if it is its author's standing in this job. @throws MalformedError */
export function learnStanding({ peer }: Mesh, job: LocalJob, { key, author, payload }: MeshRecord): void {
  if (key !== keyOf(job, author)) return
  const standing = checkRecord('standing', standingSchema, decodeOrUndefined(payload))
  job.standings.set(author, standing)
  if (author === peer) job.lineage = standing.lineage
}

export function ownStanding({ peer }: Mesh, job: LocalJob): Standing {
  return job.standings.get(peer) ?? ON_TRUNK
}

export function publishStanding(mesh: Mesh, job: LocalJob, standing: Standing): void {
  const payload = encode({ format: RECORD_FORMAT, ...standing })
  learnStanding(mesh, job, mesh.records.put('job-control', keyOf(job, mesh.peer), payload, { ttl: RECORD_TTL_MS, durable: true }))
}

/** A job may run, or be kept, for longer than a record lasts. */
export function renewStanding(mesh: Mesh, job: LocalJob): void {
  const own = job.standings.get(mesh.peer)
  const { expiry = 0 } = mesh.records.get('job-control', keyOf(job, mesh.peer)) ?? {}
  if (own !== undefined && job.files.size > 0 && expiry < Date.now() + RECORD_TTL_MS / 2) publishStanding(mesh, job, own)
}
