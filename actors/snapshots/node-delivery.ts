/** What a node puts into its machine's folder of a project: the results of a job that no command follows, and the script's downloads. */
import { existsSync } from 'node:fs'
import { realpath } from 'node:fs/promises'
import { basename, dirname, join, relative } from 'node:path'
import { linkOrCopy } from '../../disk/index.ts'
import type { JobDelivery } from '../jobs/index.ts'
import { snapshotOf } from '../jobs/records.ts'
import { DOWNLOADS, Journal, privateFolderAt, readReceipt, WORK_FOLDER } from '../projects/index.ts'
import { claimDelivery } from './claim.ts'
import { type DeliveryInit, deliver } from './delivery.ts'
import { placeFile } from './place.ts'
import { Snapshot, type Stored } from './snapshot.ts'
import { entryOf, WrittenFiles } from './written-files.ts'

interface ScriptRecord {
  job: string
  submitted: number
  upload?: unknown
  spec: { project?: string | undefined; privateFolder?: true | undefined }
}

/** Whether this machine has a job's project, and the job may change it. */
export function hasProject({ upload, spec: { project, privateFolder } }: ScriptRecord): boolean {
  return project !== undefined && upload === undefined && !privateFolder && existsSync(project)
}

/** Implements `JobKind.delivery` for the kinds that run scripts. */
export function deliveryOf(record: ScriptRecord): ((job: JobDelivery) => Promise<boolean>) | undefined {
  return hasProject(record) ? job => deliverOnNode(record, job) : undefined
}

async function deliverOnNode(record: ScriptRecord, job: JobDelivery): Promise<boolean> {
  const project = record.spec.project!
  const note = (message: string) => job.log('info', message)
  const init = { project, since: record.submitted, receipt: record.job, out: join(project, 'runs', record.job), branch: job.branch, note }
  if (job.hasEnded) await keepLocalFiles({ ...init, receipt: `${record.job}-local` }, job)
  const newest = snapshotOf(`snapshots/${basename(job.snapshot.at(-1) ?? '')}`)
  const { isFinal, snapshot, branch } = await readReceipt(project, record.job)
  if (job.keptNoFiles && snapshot !== '' && branch !== job.branch) return await deliverIfFree(async () => Snapshot.EMPTY, init, job)
  if (newest === undefined || (isFinal && branch === job.branch && snapshot >= newest)) return true
  return await deliverIfFree(() => Snapshot.read(job.snapshot), init, job)
}

/** Moves what has not left this node to where plain Python would have put it, so that the next job need not download it again. */
async function keepLocalFiles(init: DeliveryInit, job: JobDelivery): Promise<void> {
  if (!existsSync(join(job.folder, WORK_FOLDER)) || (await readReceipt(init.project, init.receipt)).isFinal) return
  const { root, cwd, journal } = privateFolderAt(await realpath(join(job.folder, WORK_FOLDER)), init.project)
  const written = await WrittenFiles.open(new Journal(journal))
  const local = new Map<string, Stored>()
  for (const stored of await written.find(root, '')) {
    const { file, entry } = stored
    const path = relative(cwd, file)
    const [top = ''] = path.split('/')
    if (top === '..') await placeOutside(stored, job)
    else if (top !== '' && (written.isLocal(file, { ...entry, path }) || (DOWNLOADS.test(top) && !job.isSubmitter))) local.set(path, stored)
  }
  const copy = ({ file }: Stored, temporary: string) => linkOrCopy(file, temporary, 0)
  if (local.size > 0) await deliverIfFree(async () => local, { ...init, copy }, job)
}

async function placeOutside(stored: Stored, job: JobDelivery): Promise<void> {
  const { file, entry } = stored
  try {
    if (entry.type === 'file' && entryOf(`/${entry.path}`) === undefined)
      await placeFile('/', entry.path, stored, { copy: temporary => linkOrCopy(file, temporary, 0) })
  } catch (error) {
    job.log('warn', `the files in ${dirname(file)} cannot be moved to /${dirname(entry.path)}: ${(error as NodeJS.ErrnoException).code}`)
  }
}

/** Returns false if another process is delivering these files. */
async function deliverIfFree(files: () => Promise<Snapshot | Map<string, Stored>>, init: DeliveryInit, job: JobDelivery): Promise<boolean> {
  const claim = await claimDelivery(init.project, init.receipt)
  if (claim === undefined) return false
  try {
    const { problems } = await deliver(await files(), init, job.hasEnded)
    for (const problem of problems) job.log('warn', problem)
    return true
  } finally {
    claim.release()
  }
}
