import { existsSync } from 'node:fs'
import { mkdir, mkdtemp, readdir, rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { extractArchive, REPLACED_FILES, totalBytes } from '../../files/projects/index.ts'
import type { JobService } from '../spec/index.ts'

/** @throws InvalidParametersError unless the path is free, or a folder that has only the files which a job has replaced */
export async function checkOutputFolder(path: string): Promise<void> {
  if (!existsSync(path) || (await readdir(path).catch(() => undefined))?.every(name => name === REPLACED_FILES)) return
  throw new InvalidParametersError(`${path} exists and is not an empty folder; name another one with --out`)
}

/**
 * Writes the newest snapshot of a script's checkpoint folder to `out`.
 *
 * @returns the number and the size of its files, or undefined if the script has saved nothing
 */
export async function fetchSaved(
  service: Pick<JobService, 'files' | 'file'>,
  job: string,
  out: string,
  { signal }: { signal?: AbortSignal } = {}
): Promise<{ files: number; bytes: number } | undefined> {
  await checkOutputFolder(out)
  const names = (await service.files(job, { signal })).map(file => file.name)
  const newest = names.findLast(name => /^checkpoints\/\d+\/state\.safetensors$/.test(name))
  if (newest === undefined) return undefined
  await mkdir(out, { recursive: true })
  const temporary = await mkdtemp(`${out}.part-`)
  try {
    const entries = await extractArchive(service.file(job, newest, { signal }), temporary)
    for (const name of await readdir(temporary)) await rename(join(temporary, name), join(out, name))
    return { files: entries.filter(entry => entry.type === 'file').length, bytes: totalBytes(entries) }
  } finally {
    await rm(temporary, { recursive: true, force: true })
  }
}
