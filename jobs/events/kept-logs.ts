// A node keeps the events and the output that others have handed over to it, in `departed/PEER` of the job's folder.
import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { encode } from 'cborg'
import { z } from 'zod'
import type { Mesh } from '../../mesh/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { decodeOrUndefined, RECORD_FORMAT, RECORD_TTL_MS } from '../records.ts'

/** The key of a record is `JOB/KEEPER`. */
const KEPT_LOGS_KIND = 'job-logs'
const FOLDER = 'departed'

/** A peer id that is safe as the name of a folder. */
export const authorSchema = z.string().regex(/^\w{1,128}$/)
const recordSchema = z.object({ format: z.literal(RECORD_FORMAT), authors: z.array(authorSchema) })

/** Returns the folder with the logs of `author`, or by default with this node's own. */
export function logFolderOf({ folder }: LocalJob, author?: string): string {
  return author === undefined ? folder : join(folder, FOLDER, author)
}

/** Returns the nodes whose logs this one keeps. */
export function keptAuthors({ folder }: LocalJob): Promise<string[]> {
  return namesIn(join(folder, FOLDER))
}

/** Lists a folder that need not exist. */
export function namesIn(folder: string): Promise<string[]> {
  return readdir(folder).catch(error => (error.code === 'ENOENT' ? [] : Promise.reject(error)))
}

export async function announceKeptLogs(mesh: Mesh, job: LocalJob): Promise<void> {
  const authors = await keptAuthors(job)
  if (authors.length === 0) return
  const payload = encode({ format: RECORD_FORMAT, authors })
  mesh.records.put(KEPT_LOGS_KIND, `${job.record.job}/${mesh.peer}`, payload, { ttl: RECORD_TTL_MS, durable: true })
}

/** A job may be kept for longer than a record lasts. */
export async function renewKeptLogs(mesh: Mesh, jobs: Iterable<LocalJob>): Promise<void> {
  for (const job of jobs) {
    const expiry = mesh.records.get(KEPT_LOGS_KIND, `${job.record.job}/${mesh.peer}`)?.expiry ?? 0
    if (expiry < Date.now() + RECORD_TTL_MS / 2) await announceKeptLogs(mesh, job)
  }
}

/** Returns a live keeper for each node that has handed over its logs and is not running. Of several, it is the one that took logs last. */
export function keepersOf(mesh: Pick<Mesh, 'alive' | 'records'>, job: Pick<LocalJob, 'record'>): Map<string, string> {
  const alive = new Set(mesh.alive())
  const records = mesh.records.list(KEPT_LOGS_KIND).filter(({ key, author }) => key === `${job.record.job}/${author}` && alive.has(author))
  const keepers = new Map<string, string>()
  for (const { payload, author: keeper } of records.sort((a, b) => a.sequence - b.sequence)) {
    const { authors = [] } = recordSchema.safeParse(decodeOrUndefined(payload)).data ?? {}
    for (const author of authors) if (!alive.has(author)) keepers.set(author, keeper)
  }
  return keepers
}
