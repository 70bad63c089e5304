/** What a node puts into its machine's folder of a project: the results of a job that no command follows, and the script's downloads. */
import { existsSync, lstatSync, readdirSync, realpathSync } from 'node:fs'
import { mkdir, realpath, rm } from 'node:fs/promises'
import { basename, dirname, join, relative } from 'node:path'
import { quote } from '../../common/text/index.ts'
import { linkOrCopy } from '../../system/disk/index.ts'
import type { JobDelivery } from '../job-files.ts'
import {
  DOWNLOADS,
  entryOf,
  isPrivateName,
  isSameTime,
  isSameVersion,
  Journal,
  named,
  OUTPUT_FOLDER,
  placesOf,
  privateFolderAt,
  RECEIPTS_FOLDER,
  readReceipt,
  releasePlace,
  WORK_FOLDER
} from '../projects/index.ts'
import { snapshotOf } from '../snapshots/names.ts'
import { LARGE_FILE_BYTES, placeFile } from '../snapshots/place.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import type { Stored } from '../snapshots/stored.ts'
import { Inputs } from '../working/inputs.ts'
import { isWithheld } from '../working/private-copies.ts'
import { WrittenFiles } from '../working/written-files.ts'
import { claimDelivery } from './claim.ts'
import { type DeliveryInit, deliver, LOCAL_SUFFIX } from './delivery.ts'
import { runFolderOf } from './run-folders.ts'

type EndedJob = Pick<JobDelivery, 'folder' | 'hasEnded' | 'isSubmitter' | 'log'>

interface ScriptRecord {
  job: string
  submitted: number
  upload?: unknown
  spec: { project?: string | undefined; privateFolder?: true | undefined; ownResults?: boolean | undefined }
}

/** Whether this machine has a job's project, and the job may change it. */
export function hasProject({ upload, spec: { project, privateFolder } }: ScriptRecord): boolean {
  return project !== undefined && upload === undefined && !privateFolder && existsSync(project)
}

/** The members of a `JobKind` that runs scripts. */
export const scriptFolders = {
  delivery: deliveryOf,
  cleanUp: releaseFolders,
  foldersOf: (folder: string): string[] => placesOf(folder).map(({ place }) => place)
}

/** Implements `JobKind.delivery` for the kinds that run scripts. */
export function deliveryOf(record: ScriptRecord): ((job: JobDelivery) => Promise<boolean>) | undefined {
  return hasProject(record) ? job => deliverOnNode(record, job) : undefined
}

/** Implements `JobKind.cleanUp`. It frees the places of the job's private folders, and keeps only those large files that exist nowhere else. */
async function releaseFolders(record: ScriptRecord, job: EndedJob): Promise<void> {
  const folders = placesOf(job.folder).map(held => ({ ...held, journal: new Journal(privateFolderAt(held.place, '').journal) }))
  // A trainer may have died before its folder was made.
  const made = folders.filter(({ journal }) => existsSync(journal.path))
  for (const { journal } of made) await journal.read()
  const savedAt = ({ journal }: { journal: Journal }) => journal.saved.get(journal.path) ?? 0
  const [main] = made.toSorted((a, b) => savedAt(b) - savedAt(a))
  if (main !== undefined && hasProject(record)) {
    await keepLocalFiles(record, main.place, job).catch(error =>
      job.log('info', `the script's downloads cannot be kept for the next job: ${error.code ?? error.message}`)
    )
  }
  for (const { journal } of made) {
    // The submitted archive or the machine's own folders have what the script was given.
    const given = [...journal.given].filter(
      ([file]) => (journal.bases.get(file)?.bytes ?? 0) >= LARGE_FILE_BYTES && !journal.mapped.has(file)
    )
    const isCopy = ([file, modified]: [string, number]) => file !== journal.path && isSameTime(modified, entryOf(file)?.modified)
    const copies = new Map([...journal.saved, ...given].filter(isCopy))
    // The script may have moved a folder away, and left a link.
    for (const [file] of copies) if ((await realpath(file)) === file) await rm(file)
  }
  for (const folder of folders) await releasePlace(folder)
}

async function deliveryTo({ job, submitted, spec }: ScriptRecord, { log }: EndedJob): Promise<DeliveryInit> {
  const project = spec.project!
  const [note, warn] = [(message: string) => log('info', message), (message: string) => log('warn', message)]
  return { project, since: submitted, receipt: job, out: join(project, await runFolderOf(project, job)), note, warn }
}

async function deliverOnNode(record: ScriptRecord, job: JobDelivery): Promise<boolean> {
  const project = record.spec.project!
  const init = { ...(await deliveryTo(record, job)), branch: job.branch, linksObjects: record.spec.ownResults && job.mayLink }
  const work = join(job.folder, WORK_FOLDER)
  if (job.hasEnded && existsSync(work)) await keepLocalFiles(record, await realpath(work), job)
  const newest = snapshotOf(`snapshots/${basename(job.snapshot.at(-1) ?? '')}`)
  const { isFinal, snapshot, branch } = await readReceipt(project, record.job)
  if (job.keptNoFiles && snapshot !== '' && branch !== job.branch) return await deliverIfFree(async () => Snapshot.EMPTY, init, job)
  if (newest === undefined || (isFinal && branch === job.branch && snapshot >= newest)) return true
  return await deliverIfFree(() => Snapshot.read(job.snapshot), init, job)
}

/** Moves what has not left this node to where plain Python would have put it, so that the next job need not download it again. */
async function keepLocalFiles(record: ScriptRecord, work: string, job: EndedJob): Promise<void> {
  const init = { ...(await deliveryTo(record, job)), receipt: record.job + LOCAL_SUFFIX }
  if ((await readReceipt(init.project, init.receipt)).isFinal) return
  const folder = privateFolderAt(work, init.project)
  const { root, cwd } = folder
  const journal = new Journal(folder.journal)
  const inputs = new Inputs(journal, folder)
  const written = await WrittenFiles.open(journal, (file, entry) => inputs.isUnchanged(file, entry))
  const local = new Map<string, Stored>()
  // A saved file may be an object of the job too, which an edit must not change.
  const copy = ({ file }: Stored, temporary: string) => linkOrCopy(file, temporary, journal.saved.has(file) ? Number.POSITIVE_INFINITY : 0)
  const found = await written.find(root, '')
  const ofJob = (await readReceipt(init.project, record.job)).files
  for (const stored of found) {
    const { file, entry } = stored
    const path = relative(cwd, file)
    const [top = ''] = path.split('/')
    const names = path.split('/')
    // Only the user's own script may put such a name on a machine.
    const isPrivate = names.some(isPrivateName)
    if (isPrivate && !(job.isSubmitter && written.hasPrivateName(cwd, path) && !names.includes(RECEIPTS_FOLDER))) continue
    // A later main trainer may have replaced the file.
    if (ofJob.has(path) && ofJob.get(path)!.version.modified > lstatSync(file).ctimeMs) continue
    if (top === '..') await placeOutside(stored, copy, job)
    else if (top !== '' && (isPrivate || (await written.isLocal(file, { ...entry, path })) || (DOWNLOADS.test(top) && !job.isSubmitter)))
      local.set(path, { ...stored, entry: { ...entry, isPrepared: true, ...(isWithheld(journal, file, entry) && { isWithheld: true }) } })
  }
  if (job.isSubmitter) await keepSecretOutput(written, journal, job, init.out)
  if (local.size > 0) await deliverIfFree(async () => local, { ...init, copy, takesPrivateNames: true }, job)
  // A second name would keep a file's room on the disk after the user has deleted it.
  for (const { file, entry } of found) if (entry.type === 'file' && areHardLinks(file, `/${entry.path}`)) await rm(file)
}

/** No snapshot has the private files in `job.output_dir`. The first device's version comes last, because that is the original's. */
async function keepSecretOutput(written: WrittenFiles, journal: Journal, { folder, log }: EndedJob, out: string): Promise<void> {
  const outputs = readdirSync(folder).filter(name => name.startsWith(OUTPUT_FOLDER))
  const placed = new Set<string>()
  for (const name of outputs.sort().reverse()) {
    for (const stored of await written.find(await realpath(join(folder, name)), 'output')) {
      if (!isWithheld(journal, stored.file) && !(await written.isSecret(stored.file, stored.entry))) continue
      await mkdir(out, { recursive: true })
      await placeFile(out, stored.entry.path, stored)
      if (stored.entry.type !== 'folder') placed.add(join(out, stored.entry.path))
    }
  }
  if (placed.size > 0) log('info', `${named([...placed])} is private, so only this machine has it`)
}

/** Whether two paths are different hard links to one file. */
function areHardLinks(a: string, b: string): boolean {
  const [first, second] = [a, b].map(path => lstatSync(path, { bigint: true, throwIfNoEntry: false }))
  return first !== undefined && first.ino === second?.ino && first.dev === second.dev && realpathSync(a) !== realpathSync(b)
}

async function placeOutside(stored: Stored, copy: Required<DeliveryInit>['copy'], job: EndedJob): Promise<void> {
  const { file, entry } = stored
  const place = `/${entry.path}`
  // Such a link stands for one of the machine's own files, which may be gone by now.
  if (entry.target === place) return
  try {
    const found = entryOf(place)
    if (found === undefined) await placeFile('/', entry.path, stored, { copy: temporary => copy(stored, temporary) })
    else if (job.isSubmitter && entry.type !== 'folder' && !isSameVersion(entry, found))
      job.log('warn', `${place} has appeared during the job, so the script's version stays in ${job.folder}`)
  } catch (error) {
    job.log('warn', `the files in ${dirname(file)} cannot be moved to /${dirname(entry.path)}: ${(error as NodeJS.ErrnoException).code}`)
  }
}

/** Returns false if another process is delivering these files. */
async function deliverIfFree(files: () => Promise<Snapshot | Map<string, Stored>>, init: DeliveryInit, job: EndedJob): Promise<boolean> {
  const claim = await claimDelivery(init.project, init.receipt)
  if (claim === undefined) return false
  try {
    const source = await files()
    const { problems } = await deliver(source, init, job.hasEnded)
    const out = quote(relative(init.project, init.out))
    const advice = source instanceof Map ? '' : `; to get the job's version, run: mesh fetch ${init.receipt} --out ${out}`
    for (const problem of problems) job.log('warn', problem + advice)
    return true
  } finally {
    claim.release()
  }
}
