/** Records which files each job has put into a project. They are in the project, because commands and nodes both deliver there. */
import { existsSync } from 'node:fs'
import { chmod, chown, mkdir, readdir, readFile, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { checkFormatVersion } from '../../common/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import type { Entry, Status } from './entry.ts'

export const RECEIPTS_FOLDER = '.gradmesh'
const RECEIPT_VERSION = 1

export interface Delivered {
  /** The job's version, and what the project had at that path afterwards. */
  version: Entry & { isPrepared?: true; isWithheld?: true }
  local: Status
  /** It is set if the job's bytes were added to a file. `at` is where they begin, unless somebody else has written between them. */
  added?: { bytes: number; digest: string; at?: number | undefined }
}

export interface Receipt {
  /** When the job was submitted, in milliseconds since 1970. */
  submitted: number
  /** The snapshot that was delivered last, and whether the job had ended then. */
  snapshot: string
  isFinal: boolean
  /** The branch of the job that this snapshot belongs to, unless that is the trunk. */
  branch?: string | undefined
  /** The job's run folder, relative to the project. */
  out?: string | undefined
  files: Map<string, Delivered>
  /** The earlier files that were moved away. `restored` is what was put back, if only a discarded branch had replaced or deleted one. */
  replaced: { path: string; keptIn: string; restored?: Entry | undefined; isDeleted?: true; isUnseen?: true }[]
  /** It is set during a delivery: the versions that it may have put into the project, with their paths there. */
  placing?: Entry[] | undefined
  /** It is set while bytes are added to a file: where they begin there, and where in the job's version. */
  appending?: { path: string; at: number; from: number } | undefined
  /** The numbered folders that another job had taken, each with the path that this job got instead. */
  renumbered: [string, string][]
}

export async function readReceipt(project: string, name: string): Promise<Receipt> {
  const path = join(project, RECEIPTS_FOLDER, `${name}.json`)
  // Without its receipt, a job takes its own files for the user's, so nothing is lost.
  const stored = await readFile(path, 'utf8')
    .then(JSON.parse)
    .catch(() => undefined)
  if (!Array.isArray(stored?.files)) return { submitted: 0, snapshot: '', isFinal: false, files: new Map(), replaced: [], renumbered: [] }
  checkFormatVersion(path, stored.version, RECEIPT_VERSION)
  return { ...stored, files: new Map(stored.files) }
}

export async function writeReceipt(project: string, name: string, receipt: Receipt): Promise<void> {
  const text = JSON.stringify({ ...receipt, version: RECEIPT_VERSION, files: [...receipt.files] })
  await writeAtomically(join(await makeReceiptsFolder(project), `${name}.json`), text)
}

export async function readReceipts(project: string): Promise<Receipt[]> {
  const receipts: Receipt[] = []
  for (const name of await readdir(join(project, RECEIPTS_FOLDER)).catch(() => []))
    if (name.endsWith('.json')) receipts.push(await readReceipt(project, name.slice(0, -'.json'.length)))
  return receipts
}

/** Returns the entries that jobs have left in a project, by their paths. */
export async function deliveredEntries(project: string, counts = (_: Receipt) => true): Promise<Map<string, Entry[]>> {
  const entries: Entry[] = []
  for (const receipt of (await readReceipts(project)).filter(counts)) {
    for (const { local, added } of receipt.files.values()) if (added === undefined || added.at === 0) entries.push(local)
  }
  return Map.groupBy(entries, ({ path }) => path)
}

/** Whoever may write to the project may write to this folder, even if a node of another user has made it. */
export async function makeReceiptsFolder(project: string): Promise<string> {
  const folder = join(project, RECEIPTS_FOLDER)
  if (existsSync(folder)) return folder
  const { mode, uid, gid } = await stat(project)
  await mkdir(folder, { recursive: true })
  // Only root can give a folder away, and some file systems have neither owners nor modes.
  await Promise.allSettled([chmod(folder, mode), chown(folder, uid, gid)])
  await writeFile(join(folder, '.gitignore'), '*\n')
  return folder
}
