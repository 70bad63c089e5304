// Finds the files that Spark, Hive and Hadoop have begun to write into a folder, but have not made part of its data.
import { z } from 'zod'
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { decodePart, isHttp, joinLocation } from '../../storage/location.ts'
import type { FileEntry, Listing } from '../../storage/types.ts'
import { isAudioName, isImageName } from '../media.ts'
import { isAuxiliary, noteIgnored } from '../split-files.ts'
import { orAbsent, PARTITIONS } from '../tables/table-folders.ts'
import type { IndexContext } from '../types.ts'

const LOG_FOLDER = '_spark_metadata'
const IN_LOG = /^(.*\/)?_spark_metadata\//s
const BATCH = /^(\d+)(\.compact)?$/
const MAX_LOG_FILE_BYTES = 2 ** 28
/** Hadoop's readers skip a folder whose name starts with an underscore, unless it is a partition. */
const HIDDEN_FOLDER = /^(?:.*?\/)??_[^/=]*\//s
const WORK_IN_PROGRESS = /(^|\/)_(temporary|(task_)?tmp\.[^/]*|impala_insert_staging|_magic[^/]*)\/|\._COPYING_$/

const entrySchema = z.object({ path: z.string(), action: z.string().optional() })

/**
 * Returns the listing without the uncommitted files, which are reported.
 *
 * @throws MalformedError if the log of a streaming query is damaged or names a missing file, InvalidParametersError if no file is left
 */
export async function withCommittedFiles(listing: Listing, context: IndexContext): Promise<Listing> {
  if (listing.kind === 'file') return listing
  const data = listing.files.filter(file => !IN_LOG.test(file.name))
  const logs = await findLogs(listing, context)
  const unused = new Set(findHidden(data))
  if (logs.size === 0 && unused.size === 0) return listing
  // All table rules skip `_temporary`.
  if ((logs.size > 0 || ![...unused].every(isAuxiliary)) && context.useNewTableRule?.(3) === false) return listing
  for (const [inside, log] of logs) {
    const committed = await readLog(log, context)
    const own = data.filter(file => file.name.startsWith(inside) && !isAuxiliary(file))
    const present = new Set(own.map(file => pathInTable(`${listing.base}/${file.name}`)))
    const missing = listing.kind === 'folder' && !PARTITIONS.test(`${listing.base}/`) && [...committed].find(path => !present.has(path))
    if (missing) throw new MalformedError(`${log.displayName} lists ${printable(missing)}, which is missing; copy the whole folder again`)
    for (const file of own) if (!committed.has(pathInTable(`${listing.base}/${file.name}`))) unused.add(file)
  }
  const files = data.filter(file => !unused.has(file))
  if (files.every(isAuxiliary)) {
    throw new InvalidParametersError(`'${listing.displayName}' has only uncommitted files; wait until the job that writes it has finished`)
  }
  noteIgnored([...unused], 'uncommitted, or in a folder whose name starts with an underscore', context)
  return { ...listing, files }
}

/** A folder such as `_unknown_` is a class if it has images or sounds, and any such folder is the data if there is nothing else. */
function findHidden(files: FileEntry[]): FileEntry[] {
  const folders = Map.groupBy(files, file => HIDDEN_FOLDER.exec(file.name)?.[0])
  const hasOthers = folders.get(undefined)?.some(file => !isAuxiliary(file)) ?? false
  return [...folders].flatMap(([folder, members]) => {
    const isData = folder === undefined || !hasOthers || members.some(({ name }) => isImageName(name) || isAudioName(name))
    return isData ? members.filter(file => WORK_IN_PROGRESS.test(file.name)) : members
  })
}

/** Returns the log of each streaming query by the start of its files' names. That of a partition or a pattern is outside the listing. */
async function findLogs({ files, base, kind }: Listing, { storage, signal }: IndexContext): Promise<Map<string, Listing>> {
  const roots = new Map(
    files.flatMap(({ name }) => (IN_LOG.test(name) ? [IN_LOG.exec(name)![1] ?? ''] : [])).map(inside => [inside, inside])
  )
  const partitions = PARTITIONS.exec(base.replace(/\/?$/, '/'))?.[0] ?? ''
  const mayBePart = (kind === 'glob' || partitions !== '') && !isHttp(base) && files.some(file => /(^|\/)part-\d/.test(file.name))
  if (mayBePart && !roots.has('')) roots.set('', partitions.replace(/[^/]+/g, '..'))
  const logs = new Map<string, Listing>()
  for (const [inside, root] of roots) {
    const log = await orAbsent(storage.list(joinLocation(base, root + LOG_FOLDER), { signal }))
    if (log?.kind === 'folder') logs.set(inside, log)
  }
  return logs
}

/** Returns the committed files. Each file of the log is one batch, and a compacted one also holds all earlier batches. */
async function readLog(log: Listing, { storage, signal }: IndexContext): Promise<Set<string>> {
  const batches = log.files.filter(file => BATCH.test(file.name)).map(file => ({ file, number: Number.parseInt(file.name, 10) }))
  batches.sort((a, b) => a.number - b.number)
  const current = batches.slice(
    Math.max(
      0,
      batches.findLastIndex(({ file }) => file.name.endsWith('.compact'))
    )
  )
  const committed = new Set<string>()
  for (const [i, { file, number }] of current.entries()) {
    const damaged = (problem: string) => new MalformedError(`${file.displayName} ${problem}; copy the whole folder again`)
    if (i > 0 && number !== current[i - 1].number + 1) throw damaged('follows a batch that is missing')
    const bytes = await storage.read(file, 0, Math.min(file.size, MAX_LOG_FILE_BYTES), { signal })
    const [version, ...lines] = new TextDecoder().decode(bytes).trim().split(/\r?\n/)
    const entries = lines.map(parseEntry).filter(entry => entry !== undefined)
    if (version !== 'v1' || entries.length < lines.length) throw damaged('is not a complete log of a Spark streaming query')
    for (const { path, action } of entries) {
      if (action === 'delete') committed.delete(pathInTable(decodePart(path)))
      else committed.add(pathInTable(decodePart(path)))
    }
  }
  return committed
}

function parseEntry(line: string): z.infer<typeof entrySchema> | undefined {
  try {
    return entrySchema.safeParse(JSON.parse(line)).data
  } catch {
    // The caller reports the file.
    return undefined
  }
}

/** The log has the paths at which the files were written. Only their partitions and names still hold once the folder has been moved. */
function pathInTable(path: string): string {
  const folder = path.slice(0, path.lastIndexOf('/') + 1)
  return (PARTITIONS.exec(folder.replaceAll('//', '/'))?.[0] ?? '') + path.slice(folder.length)
}
