import { readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { checkFormatVersion } from '../../common/index.ts'
import { branchOf, isShared, type Lineage, partingOf, TRUNK } from '../../jobs/records.ts'
import type { JobFile } from '../../node/service-types.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { jobOf } from './newest.ts'

/** Says which history the checkpoints in a run's folder belong to. It exists only if the run's job has branched. */
const BRANCH_FILE = '.branch.json'
const FORMAT_VERSION = 1

/** Returns the history that a job's checkpoints in a run's folder belong to. */
export async function lineageIn(run: string, job: string): Promise<Lineage> {
  const path = join(run, BRANCH_FILE)
  const stored = await readFile(path, 'utf8').then(JSON.parse, () => undefined)
  checkFormatVersion(path, stored?.formatVersion, FORMAT_VERSION)
  return stored?.job === job ? stored.lineage : []
}

/**
 * Deletes the checkpoints in a run's folder that belong to a branch which its job has given up.
 *
 * @param files - the job's present files
 * @returns the names of the deleted folders
 */
export async function followBranch(run: string, job: string, files: JobFile[], lineageOf: () => Promise<Lineage>): Promise<string[]> {
  const path = join(run, BRANCH_FILE)
  const known = await lineageIn(run, job)
  if (files.every(({ branch = TRUNK }) => branch === branchOf(known))) return []
  const lineage = await lineageOf()
  const parting = partingOf(known, lineage)
  const folders = (await readdir(join(run, 'checkpoints')).catch(() => [])).map(name => `checkpoints/${name}/`)
  const discarded: string[] = []
  for (const folder of folders.filter(folder => /\/\d+(-\d+)?\/$/.test(folder) && !isShared(folder, parting))) {
    // The folder of a resumed run also has the checkpoints of earlier jobs. One without a manifest is incomplete.
    const writer = await readFile(join(run, folder, 'manifest.json'), 'utf8').then(jobOf, () => job)
    if (writer !== job) continue
    await rm(join(run, folder), { recursive: true })
    discarded.push(folder)
  }
  await writeAtomically(path, JSON.stringify({ formatVersion: FORMAT_VERSION, job, lineage }), { mode: 0o644 })
  return discarded
}
