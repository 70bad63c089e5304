/** The list of a script's large files that a run folder has no copy of, because the project has them. `--resume` finds them through it. */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { checkFormatVersion, InvalidParametersError } from '../../common/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { entryOf, isSameTime, named, readReceipts } from '../projects/index.ts'
import { ifReachable } from '../projects/listing.ts'
import { quickDigestOf } from '../projects/status.ts'

const DELIVERED_FILES = 'delivered-files.json'
const FORMAT_VERSION = 1

/** A version of a file, with its path in the project. */
export interface DeliveredFile {
  path: string
  bytes: number
  modified: number
  digest?: string | undefined
}

/** Returns the version that a project has at a path, if that is a regular file. */
export function deliveredFileAt(project: string, path: string): DeliveredFile | undefined {
  const file = join(project, path)
  const entry = ifReachable(() => entryOf(file))
  const digest = entry?.type === 'file' ? quickDigestOf(file, entry.bytes) : undefined
  return digest === undefined ? undefined : { path, bytes: entry!.bytes, modified: entry!.modified, digest }
}

/** Whether `file` has that version, judged by its size, its time and the hash of some samples. */
export function hasVersion(file: string, { bytes, modified, digest }: Omit<DeliveredFile, 'path'>): boolean {
  const found = ifReachable(() => entryOf(file))
  return found?.type === 'file' && found.bytes === bytes && isSameTime(modified, found.modified) && quickDigestOf(file, bytes) === digest
}

/** @throws InvalidParametersError if the list is damaged, or MalformedError if a newer release has written it */
export async function readDeliveredFiles(run: string): Promise<DeliveredFile[]> {
  const path = join(run, DELIVERED_FILES)
  if (entryOf(path) === undefined) return []
  const stored = await readFile(path, 'utf8')
    .then(JSON.parse)
    .catch(() => undefined)
  checkFormatVersion(path, stored?.formatVersion, FORMAT_VERSION)
  if (Array.isArray(stored?.files) && stored.files.every(isValid)) return stored.files
  throw new InvalidParametersError(`${path} is damaged; delete it to go on without the large files that it lists`)
}

function isValid(file: Partial<DeliveredFile> | null): boolean {
  const isInside = typeof file?.path === 'string' && file.path.split('/').every(part => !['', '.', '..'].includes(part))
  return isInside && Number.isSafeInteger(file.bytes) && Number.isFinite(file.modified) && typeof file.digest === 'string'
}

/** Replaces the list. A run without such files has none. */
export async function writeDeliveredFiles(run: string, listed: readonly DeliveredFile[]): Promise<void> {
  const path = join(run, DELIVERED_FILES)
  if (listed.length === 0) return await rm(path, { force: true })
  const files = listed.map(({ path, bytes, modified, digest }) => ({ path, bytes, modified, digest }))
  await writeAtomically(path, `${JSON.stringify({ formatVersion: FORMAT_VERSION, files }, null, 2)}\n`, { flush: 'entry' })
}

/** Returns where each listed file is now, by its path: in the project, among the files that later jobs have replaced, or nowhere. */
export async function findDeliveredFiles(run: string, project: string | undefined): Promise<Map<string, string | undefined>> {
  const listed = await readDeliveredFiles(run)
  if (project === undefined) return new Map(listed.map(({ path }) => [path, undefined]))
  const replaced = listed.length === 0 ? [] : (await readReceipts(project)).flatMap(receipt => receipt.replaced)
  const find = (version: DeliveredFile): string | undefined => {
    const folders = replaced.flatMap(({ path, keptIn }) => (path === version.path && keptIn !== '' ? keptIn : []))
    const kept = folders.flatMap(folder => keptVersionsOf(join(folder, version.path)))
    return [join(project, version.path), ...kept].find(file => hasVersion(file, version))
  }
  return new Map(listed.map(version => [version.path, find(version)]))
}

/** Returns the warning for listed files that {@link findDeliveredFiles} has not found. */
export function describeMissingFiles(paths: readonly string[]): string {
  return `the script does not get the run's version of ${named(paths)} back, because that has been changed or deleted in the project`
}

/** Returns the versions of a file in `replaced-files`, oldest first. A run that is resumed may replace the same path again. */
export function keptVersionsOf(first: string): string[] {
  const versions: string[] = []
  for (let file = first; entryOf(file) !== undefined; file = `${first}.${versions.length + 1}`) versions.push(file)
  return versions
}
