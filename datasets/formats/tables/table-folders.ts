// The folder of a Delta Lake, Iceberg or Hudi table also holds files that were deleted from the table, so only its metadata says what to read.
import { InvalidParametersError, MalformedError, NotFoundError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { isHttp, joinLocation } from '../../storage/location.ts'
import type { FileEntry, Listing, Storage } from '../../storage/types.ts'
import { type DeltaSnapshot, readDeltaLog } from './delta-log.ts'

const DATA_FILE = /\.(parquet|orc|avro)$/i
const IN_DELTA_LOG = /^(.*\/)?_delta_log\//s
const ICEBERG_METADATA = /(^|\/)metadata\/[^/]+\.metadata\.json(\.gz)?$/
/** The partition folders at the end of a folder's path. */
export const PARTITIONS = /(?<=^|\/)([^/=]+=[^/]*\/)+$/
/** Metadata that the listing does not show is looked for in this many folders at most, because each costs some requests. */
const PROBED_FOLDERS = 8

/** A folder that may be the root of a table. It is either inside the listing's folder, or above it. */
interface Root {
  location: string
  displayName: string
  /** The start of the names of its files in the listing. */
  inside: string
  /** The path from it to the listing's folder. */
  below: string
}

/**
 * Returns the listing with only the current files of the Delta tables that it holds or is a part of, and a note for each such table.
 *
 * @throws InvalidParametersError for an Iceberg or Hudi table, and what {@link readDeltaLog} throws
 */
export async function resolveTables(
  listing: Listing,
  storage: Storage,
  signal?: AbortSignal
): Promise<{ listing: Listing; notes: string[] }> {
  const notes: string[] = []
  let { files } = listing
  const isTable = files.some(({ name }) => DATA_FILE.test(name) || IN_DELTA_LOG.test(name))
  if (listing.kind === 'file' || isHttp(listing.base) || !isTable) return { listing, notes }
  if (files.some(({ name }) => ICEBERG_METADATA.test(name))) throw refusal(listing, 'an Iceberg')
  const logged = new Set(files.flatMap(({ name }) => (IN_DELTA_LOG.test(name) ? [IN_DELTA_LOG.exec(name)![1] ?? ''] : [])))
  const folders = files.filter(({ name }) => DATA_FILE.test(name) && !IN_DELTA_LOG.test(name)).map(({ name }) => tableFolderOf(name))
  for (const inside of new Set([...logged, ...[...new Set(['', ...folders])].slice(0, PROBED_FOLDERS)])) {
    const root = logged.has(inside) ? rootInside(listing, inside) : rootAround(listing, inside)
    const find = (name: string) => orAbsent(storage.list(joinLocation(root.location, name), { signal }))
    const isListed = listing.kind === 'folder' && root.below === ''
    const log = logged.has(inside) || !isListed ? await find('_delta_log') : undefined
    if (log?.kind === 'folder') {
      const snapshot = await readDeltaLog(log, root.displayName, storage, signal)
      const current = currentFiles(files, root, snapshot, listing)
      files = files.flatMap(file => (file.name.startsWith(inside) ? (current.get(file) ?? []) : file))
      notes.push(`${root.displayName} is read as version ${snapshot.version} of a Delta table`)
    } else if (await orAbsent(storage.stat(joinLocation(root.location, '.hoodie/hoodie.properties'), { signal }))) {
      throw refusal(listing, 'a Hudi')
    } else if (/\/data\/?$/.test(root.location) && (inside === '' || !isListed)) {
      if ((await find('../metadata'))?.files.some(({ name }) => ICEBERG_METADATA.test(`metadata/${name}`)))
        throw refusal(listing, 'an Iceberg')
    }
  }
  return { listing: { ...listing, files }, notes }
}

/** Returns the folder of a file without its partition folders. It is empty or ends with a slash. */
function tableFolderOf(name: string): string {
  return name.slice(0, name.lastIndexOf('/') + 1).replace(PARTITIONS, '')
}

function rootInside({ base, displayName, kind }: Listing, inside: string): Root {
  const location = joinLocation(base, inside)
  const written = kind === 'folder' ? `${displayName.replace(/\/$/, '')}/${inside}` : location
  return { location, displayName: `'${printable(written.replace(/\/$/, ''))}'`, inside, below: '' }
}

/** The listing's own folder may be a partition of a table, as in `sales/year=2024`. */
function rootAround(listing: Listing, inside: string): Root {
  const base = listing.base.replace(/\/?$/, '/')
  const below = inside === '' ? (PARTITIONS.exec(base)?.[0] ?? '') : ''
  if (below === '') return rootInside(listing, inside)
  const location = base.slice(0, -below.length - 1)
  return { location, displayName: `'${printable(location)}'`, inside, below }
}

/**
 * Maps each listed file that is part of the table to the same file with its partition values.
 *
 * @throws MalformedError if a folder lacks a file of the table
 */
function currentFiles(files: FileEntry[], root: Root, snapshot: DeltaSnapshot, listing: Listing): Map<FileEntry, FileEntry> {
  const { inside, below, displayName } = root
  const listed = new Map(files.filter(file => file.name.startsWith(inside)).map(file => [below + file.name.slice(inside.length), file]))
  const current = new Map<FileEntry, FileEntry>()
  for (const [path, values] of snapshot.files) {
    const file = listed.get(path)
    // A partition that the user chose is the same in all rows, so it is no column.
    const partitions = Object.fromEntries(Object.entries(values).filter(([name]) => !`/${below}`.includes(`/${name}=`)))
    if (file !== undefined) current.set(file, { ...file, partitions })
    else if (listing.kind === 'folder' && path.startsWith(below)) {
      throw new MalformedError(`the Delta table ${displayName} lacks its file ${printable(path)}; copy the table again`)
    }
  }
  return current
}

/** A folder above the data may be outside the data roots, or closed to this user. */
export function orAbsent<T>(found: Promise<T>): Promise<T | undefined> {
  return found.catch(error => {
    if (error instanceof NotFoundError || error instanceof InvalidParametersError) return undefined
    throw error
  })
}

function refusal({ displayName }: Listing, kind: string): InvalidParametersError {
  return new InvalidParametersError(
    `'${displayName}' holds the files of ${kind} table, which may include deleted rows; write the table's rows to plain Parquet files, ` +
      'for example with Spark'
  )
}
