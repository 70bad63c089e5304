// Decides whether a job may read the paths and URLs that it names on this node.
import { readdirSync, readFileSync, statSync } from 'node:fs'
import { mkdir } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { writeAtomically } from '../../system/disk/index.ts'
import type { JobKind } from '../kind.ts'
import type { AnyJobRecord } from '../records.ts'
import type { AgentContext } from './local-job.ts'

/** The file in a job's folder with the data that this node's user has named. No peer can create it, whereas any can write a record. */
const CONSENT_FILE = 'named-data'

/** Notes in the folder of a job that this node's user has asked for its data. */
export async function recordConsent(folder: string, data: string | undefined): Promise<void> {
  if (data === undefined) return
  await mkdir(folder, { recursive: true })
  await writeAtomically(join(folder, CONSENT_FILE), data, { mode: 0o600 })
}

/** Returns the record that a job's workers on this node follow. It is `confined` if the node's user has not consented to its data. */
export function recordForWorkers<R extends AnyJobRecord>(
  node: Pick<AgentContext, 'folder' | 'allowsData'>,
  kind: Pick<JobKind, 'dataOf'>,
  record: R
): R {
  if (node.allowsData || record.confined) return record
  const data = kind.dataOf?.(record.spec)
  return data === undefined || hasConsent(node.folder, record.job, data) ? record : { ...record, confined: true }
}

/** One user's nodes have their state folders side by side, on one machine or in a shared home folder, and accept each other's consent. */
function hasConsent(jobsFolder: string, job: string, data: string): boolean {
  const isIn = (folder: string): boolean => {
    const path = join(folder, job, CONSENT_FILE)
    try {
      return statSync(path).uid === process.getuid?.() && readFileSync(path, 'utf8') === data
    } catch {
      return false
    }
  }
  if (isIn(jobsFolder)) return true
  const base = dirname(dirname(jobsFolder))
  try {
    return readdirSync(base).some(name => isIn(join(base, name, 'jobs')))
  } catch {
    return false
  }
}
