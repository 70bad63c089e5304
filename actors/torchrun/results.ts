import { existsSync } from 'node:fs'
import { mkdir, readdir } from 'node:fs/promises'
import { dirname } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { createAtomically } from '../../disk/index.ts'
import { extractArchive, totalBytes } from '../projects/index.ts'
import type { NodeService } from '../training/service-types.ts'

/** @throws InvalidParametersError unless the path is free or an empty folder */
export async function checkOutputFolder(path: string): Promise<void> {
  if (!existsSync(path) || (await readdir(path).catch(() => undefined))?.length === 0) return
  throw new InvalidParametersError(`${path} exists and is not an empty folder; name another one with --out`)
}

/**
 * Writes the newest snapshot of a script's checkpoint folder to `out`.
 *
 * @returns the number and the size of its files, or undefined if the script has saved nothing
 */
export async function fetchSaved(
  service: Pick<NodeService, 'files' | 'file'>,
  job: string,
  out: string,
  { signal }: { signal?: AbortSignal } = {}
): Promise<{ files: number; bytes: number } | undefined> {
  await checkOutputFolder(out)
  const names = (await service.files(job, { signal })).map(file => file.name)
  const newest = names.findLast(name => /^checkpoints\/\d+\/state\.safetensors$/.test(name))
  if (newest === undefined) return undefined
  const saved = { files: 0, bytes: 0 }
  await mkdir(dirname(out), { recursive: true })
  await createAtomically(out, async temporary => {
    const entries = await extractArchive(service.file(job, newest, { signal }), temporary)
    Object.assign(saved, { files: entries.filter(entry => entry.type === 'file').length, bytes: totalBytes(entries) })
  })
  return saved
}
