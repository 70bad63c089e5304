/** Lists the parts of a run folder that take much room. */
import { existsSync } from 'node:fs'
import { readdir } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { LARGE_FILE_BYTES } from '../../files/index.ts'
import { type Entry, entryAt, listFolder } from '../../files/projects/index.ts'
import { CHECKPOINT_NAME, MANIFEST_FILE } from '../../jobs/records.ts'
import { diskUsage } from '../../system/disk/index.ts'
import { newestCheckpoint } from '../checkpoints/newest.ts'
import { isHeld } from '../checkpoints/readers.ts'

/** A file or a folder, with its path in the run folder. */
export interface RunPart {
  path: string
  bytes: number
}

/** Returns `model.safetensors` and `pretrained`, as far as the run has them. */
export async function modelFilesOf(run: string): Promise<RunPart[]> {
  const parts = [
    { path: 'model.safetensors', bytes: entryAt(run, 'model.safetensors')?.bytes ?? 0 },
    { path: 'pretrained', bytes: await diskUsage(join(run, 'pretrained')) }
  ]
  return parts.filter(({ bytes }) => bytes > 0)
}

/** Returns the complete checkpoints besides the one that `--resume` takes, except those that are being read or have been renamed. */
export async function earlierCheckpointsOf(run: string): Promise<RunPart[]> {
  const newest = newestCheckpoint(run, checkpoint => CHECKPOINT_NAME.test(basename(checkpoint)))
  if (newest === undefined) return []
  const parts: RunPart[] = []
  for (const name of (await readdir(join(run, 'checkpoints'))).sort()) {
    const folder = join(run, 'checkpoints', name)
    if (!CHECKPOINT_NAME.test(name) || folder === newest || !existsSync(join(folder, MANIFEST_FILE)) || isHeld(folder)) continue
    parts.push({ path: join('checkpoints', name), bytes: await diskUsage(folder) })
  }
  return parts
}

/** Returns the large regular files below a folder, by their paths in it. It follows no link. */
export async function largeFilesIn(folder: string): Promise<Entry[]> {
  if (entryAt(folder, '')?.type !== 'folder') return []
  const entries = await listFolder(folder, undefined, Number.POSITIVE_INFINITY)
  return entries.filter(({ type, bytes }) => type === 'file' && bytes >= LARGE_FILE_BYTES)
}
