/** Finds and frees what run folders have beyond what `--own-results` would have left in them. It implements `mesh clean`. */
import { existsSync, realpathSync, statSync } from 'node:fs'
import { link, readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { type DeliveredFile, deliveredFileAt, hasVersion, readDeliveredFiles, startsWith, writeDeliveredFiles } from '../../files/index.ts'
import { type Entry, entryOf, isSameVersion, PROJECT_FILES, REPLACED_FILES } from '../../files/projects/index.ts'
import { MANIFEST_FILE } from '../../jobs/records.ts'
import { createAtomically, diskUsage } from '../../system/disk/index.ts'
import { newestCheckpoint } from '../checkpoints/newest.ts'
import { readConfig, writeRunFile } from '../run-folder.ts'
import { earlierCheckpointsOf, largeFilesIn, modelFilesOf, type RunPart } from './run-contents.ts'

/** The runs of a sweep or a comparison are this far below `runs`. */
const MAX_DEPTH = 3

/** A file whose bytes are also at `original`. */
export interface Copy extends RunPart {
  original: string
  /** It is set if the original is in the project. The copy is then deleted, and otherwise becomes a hard link. */
  delivered?: DeliveredFile
}

/** A file or a folder that may exist nowhere else. */
export interface OnlyCopy extends RunPart {
  kind: 'checkpoint' | 'model' | 'replaced'
}

export interface RunSurvey {
  /** The absolute path of the run folder. */
  run: string
  copies: Copy[]
  onlyHere: OnlyCopy[]
}

/** Returns the run folders at or below some paths, each once. @throws InvalidParametersError if a path is no folder, or there are none */
export async function findRuns(paths: readonly string[]): Promise<string[]> {
  const runs = new Set<string>()
  const visit = async (folder: string, depth: number): Promise<void> => {
    if (['config.json', 'metrics.jsonl'].every(name => existsSync(join(folder, name))) && isRun(folder)) return void runs.add(folder)
    const entries = depth < MAX_DEPTH ? await readdir(folder, { withFileTypes: true }) : []
    for (const entry of entries) if (entry.isDirectory()) await visit(join(folder, entry.name), depth + 1)
  }
  for (const path of paths) {
    if (!existsSync(path) || !statSync(path).isDirectory())
      throw new InvalidParametersError(`${path} is not a folder; name a run folder, or a folder that contains some`)
    await visit(realpathSync(path), 0)
  }
  if (runs.size === 0) throw new InvalidParametersError(`${paths.join(', ')} has no run folder; name one, or a folder that contains some`)
  return [...runs].sort()
}

/** A script's own folder may have files of the same names. */
function isRun(folder: string): boolean {
  try {
    return readConfig(folder) !== undefined
  } catch (error) {
    if (error instanceof InvalidParametersError) return false
    throw error
  }
}

/** Says what can be freed in each run folder. It changes nothing, and takes a file for a copy only if all of its bytes are equal. */
export async function surveyRuns(runs: readonly string[], signal?: AbortSignal): Promise<RunSurvey[]> {
  const surveys = runs.map((run): RunSurvey => ({ run, copies: [], onlyHere: [] }))
  /** The files that stay in any case, by their paths in the project. */
  const staying = new Map<string, string[]>()
  const findTwin = async (file: string, entry: Entry): Promise<string | undefined> => {
    signal?.throwIfAborted()
    const others = staying.get(entry.path) ?? []
    const linked = others.find(other => isSameInode(other, file))
    if (linked !== undefined) return linked
    for (const other of others) if (canShare(other, file) && (await hasSameBytes(other, file))) return other
    return undefined
  }

  for (const { run, copies } of surveys) {
    const { project } = readConfig(run).spec
    const entries = await largeFilesIn(join(run, PROJECT_FILES))
    for (const entry of entries) {
      // A script's own hard links must stay together.
      if (entry.inode !== undefined && entries.some(other => other !== entry && other.inode === entry.inode)) continue
      const path = join(PROJECT_FILES, entry.path)
      const file = join(run, path)
      const original = project === undefined ? undefined : join(project, entry.path)
      const delivered = project === undefined ? undefined : deliveredFileAt(project, entry.path)
      // A link in the project may lead into the run folder.
      if (delivered !== undefined && realpathSync(original!) !== realpathSync(file) && (await hasSameBytes(original!, file))) {
        copies.push({ path, bytes: entry.bytes, original: original!, delivered })
        continue
      }
      const twin = await findTwin(file, entry)
      if (twin === undefined) staying.set(entry.path, [...(staying.get(entry.path) ?? []), file])
      else if (!isSameInode(twin, file)) copies.push({ path, bytes: entry.bytes, original: twin })
    }
  }
  for (const { run, copies, onlyHere } of surveys) {
    for (const part of await earlierCheckpointsOf(run)) onlyHere.push({ ...part, kind: 'checkpoint' })
    if (await canWriteModelAgain(run)) for (const part of await modelFilesOf(run)) onlyHere.push({ ...part, kind: 'model' })
    for (const entry of await largeFilesIn(join(run, REPLACED_FILES))) {
      const path = join(REPLACED_FILES, entry.path)
      const twin = await findTwin(join(run, path), entry)
      if (twin === undefined) onlyHere.push({ path, bytes: entry.bytes, kind: 'replaced' })
      else if (!isSameInode(twin, join(run, path))) copies.push({ path, bytes: entry.bytes, original: twin })
    }
  }
  return surveys
}

/** Whether a run's script has saved large results of its own, and `--resume` could write the run's model. */
async function canWriteModelAgain(run: string): Promise<boolean> {
  if (readConfig(run).spec.scriptArgs === undefined || newestCheckpoint(run) === undefined) return false
  const own = [...(await readDeliveredFiles(run)), ...(await largeFilesIn(join(run, PROJECT_FILES)))]
  return own.length > 0 || (await diskUsage(join(run, 'output'))) > 0
}

/** Returns how many bytes of some files and folders would stay in use without them, because their files have further hard links. */
export async function bytesLinkedElsewhere(paths: readonly string[]): Promise<number> {
  const files: string[] = []
  for (const path of paths) {
    const inside = statSync(path).isDirectory() ? await largeFilesIn(path) : undefined
    files.push(...(inside?.map(entry => join(path, entry.path)) ?? [path]))
  }
  const byInode = Map.groupBy(
    files.map(file => statSync(file)),
    ({ dev, ino }) => `${dev}-${ino}`
  )
  return [...byInode.values()].reduce((sum, names) => sum + (names[0]!.nlink > names.length ? names.length * names[0]!.size : 0), 0)
}

/** Frees a run's copies, and returns those that it has. One whose original has changed since the survey stays. */
export async function freeCopies({ run, copies }: RunSurvey): Promise<Copy[]> {
  const inProject = copies.filter(({ original, delivered }) => delivered !== undefined && hasVersion(original, delivered))
  if (inProject.length > 0) {
    const listed = [...(await readDeliveredFiles(run)), ...inProject.map(({ delivered }) => delivered!)]
    await writeDeliveredFiles(run, [...new Map(listed.map(file => [file.path, file])).values()])
  }
  for (const { path } of inProject) await rm(join(run, path))
  const inOtherRuns = copies.filter(({ path, original, delivered }) => delivered === undefined && canShare(original, join(run, path)))
  for (const { path, original } of inOtherRuns) await createAtomically(join(run, path), temporary => link(original, temporary))
  return [...inProject, ...inOtherRuns]
}

/** Deletes a part of a run that may exist nowhere else. */
export async function deleteOnlyCopy(run: string, { path, kind }: OnlyCopy): Promise<void> {
  // A folder without its manifest is no checkpoint, so nobody starts to read what is half deleted.
  if (kind === 'checkpoint') await rm(join(run, path, MANIFEST_FILE), { force: true })
  if (kind === 'model') {
    // The commands that need the model then say how to write it again.
    const config = readConfig(run)
    writeRunFile(join(run, 'config.json'), [`${JSON.stringify({ ...config, spec: { ...config.spec, skipModel: true } }, null, 2)}\n`])
  }
  await rm(join(run, path), { recursive: true, force: true })
}

/** Whether a hard link to one file would look just like the other. */
function canShare(a: string, b: string): boolean {
  if (!isSameVersion(entryOf(a), entryOf(b))) return false
  const [first, second] = [statSync(a), statSync(b)]
  return (['dev', 'mode', 'uid', 'gid'] as const).every(key => first[key] === second[key])
}

function isSameInode(a: string, b: string): boolean {
  const inode = entryOf(a)?.inode
  return inode !== undefined && inode === entryOf(b)?.inode
}

async function hasSameBytes(original: string, file: string): Promise<boolean> {
  const entry = entryOf(file)
  return entry !== undefined && entryOf(original)?.bytes === entry.bytes && (await startsWith(original, { entry, file, offset: 0 }))
}
