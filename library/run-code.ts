// Finds the Python code that a run has stored, and compares it with the user's present files.
import { existsSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { dirname, isAbsolute, join } from 'node:path'
import { deliveredEntries, entryAt, isSameVersion, PROJECT_FILE, readArchiveIndex } from '../files/projects/index.ts'
import { readSource } from '../training/engines/pytorch/index.ts'
import { codeFileName, isKerasFile, parseModuleName, runsModule } from '../training/names/pytorch.ts'
import type { EffectiveSettings } from '../training/spec/index.ts'

/** Where the originals of a run's code are on this machine. */
export interface RunCode {
  /** The project of a script, or the folder of a model's file. */
  folder: string
  /** The script or the model's file, relative to that folder, and the function that builds the model. */
  file: string
  builder: string
  scriptArgs?: string[] | undefined
  /** Returns the paths of the stored files that the user has edited or removed since. */
  changedFiles(): Promise<string[]>
}

/** Returns undefined if the PyTorch run in `run` has no code, or if this machine does not have the original. */
export async function codeOfRun(run: string, spec: EffectiveSettings, cwd: string): Promise<RunCode | undefined> {
  const packed = join(run, 'model', codeFileName(spec.model))
  if (isKerasFile(spec.model) || !existsSync(packed)) return undefined
  const { file, builder, origin, project, files } = await readSource(packed)
  const named = isAbsolute(spec.model) ? parseModuleName(spec.model)?.file : undefined
  // After an upload, the origin is a folder of the node. A project that has moved is usually the working directory.
  const candidates = [spec.project ?? (named && dirname(named)) ?? origin, cwd]
  const folder = candidates.find(place => existsSync(runsModule(file) ? place : join(place, file)))
  if (folder === undefined) return undefined
  const changedFiles = () =>
    project === undefined ? changedModules(files, folder) : changedInProject(join(run, 'model', PROJECT_FILE), folder)
  return { folder, file, builder, scriptArgs: spec.scriptArgs, changedFiles }
}

async function changedModules(files: [path: string, base64: string][], folder: string): Promise<string[]> {
  const changed: string[] = []
  for (const [path, content] of files) if (!(await holds(join(folder, path), Buffer.from(content, 'base64')))) changed.push(path)
  return changed
}

/** What a job has written is no change of the user's. Nor does a new file count, because no unchanged code refers to it by name. */
async function changedInProject(archive: string, folder: string): Promise<string[]> {
  // The submission reports a missing archive.
  if (!existsSync(archive)) return []
  const [{ entries, offsets }, bytes, delivered] = await Promise.all([
    readArchiveIndex(archive),
    readFile(archive),
    deliveredEntries(folder)
  ])
  const changed: string[] = []
  for (const [i, stored] of entries.entries()) {
    if (stored.type === 'folder') continue
    const present = entryAt(folder, stored.path)
    if (delivered.get(stored.path)?.some(result => present === undefined || isSameVersion(result, present))) continue
    const isAlike = present?.bytes === stored.bytes && present.target === stored.target
    const content = bytes.subarray(offsets[i], offsets[i] + stored.bytes)
    if (!isAlike || (stored.type === 'file' && !(await holds(join(folder, stored.path), content)))) changed.push(stored.path)
  }
  return changed
}

/** A file that cannot be read counts as changed. */
async function holds(path: string, content: Buffer): Promise<boolean> {
  return (await readFile(path).catch(() => undefined))?.equals(content) === true
}
