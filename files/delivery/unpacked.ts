/** Presents the content of a job's newest snapshot as files of the job, without unpacking it on a disk. */
import { buffer } from 'node:stream/consumers'
import type { JobFile } from '../job-files.ts'
import { readIndex } from '../projects/index.ts'
import { snapshotChain, snapshotOf } from '../snapshots/names.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import { extentsOf, type Stored } from '../snapshots/stored.ts'
import { RUN_FOLDERS } from './results.ts'

/** Yields a file of the job from an offset to its end. */
type Read = (name: string, offset: number) => AsyncIterable<Uint8Array>

export interface UnpackedFile extends JobFile {
  /** Yields the content from an offset. Only a file inside a snapshot has it. */
  read?(offset: number): AsyncIterable<Uint8Array>
}

/** Replaces the snapshots among a job's files with the script's regular files, which get the names that they have in a run's folder. */
export async function unpackedFiles(files: readonly JobFile[], read: Read): Promise<UnpackedFile[]> {
  const byName = new Map(files.map(file => [file.name, file]))
  const snapshot = await snapshotAmong(files, read)
  const unpacked: UnpackedFile[] = files.filter(({ name, isEdited }) => snapshotOf(name) === undefined && !isEdited)
  for (const top of ['project', 'output', 'outside'] as const) {
    for (const [path, stored] of snapshot.below(top)) {
      const { entry, file, offset } = stored
      const name = `${RUN_FOLDERS[top]}/${path}`
      // A file that the job offers under its own name is the later version.
      if (entry.type !== 'file' || byName.has(name) || byName.get(file)!.isEdited) continue
      const { bytes } = entry
      const cid = `${byName.get(file)!.cid}/${offset}`
      unpacked.push({ name, bytes, cid, read: start => readVersion(stored, start, read) })
    }
  }
  return unpacked
}

/** Reads only the indexes of the newest snapshot. */
export function snapshotAmong(files: readonly JobFile[], read: Read): Promise<Snapshot> {
  const byName = new Map(files.map(file => [file.name, file]))
  const indexOf = (name: string) => readIndex(byName.get(name)!.bytes, (start, bytes) => buffer(firstBytes(read(name, start), bytes)))
  return Snapshot.read(snapshotChain(byName.keys()), Snapshot.EMPTY, indexOf)
}

async function* readVersion(stored: Stored, start: number, read: Read): AsyncGenerator<Uint8Array> {
  for (const { file, offset, bytes } of extentsOf(stored, start)) yield* firstBytes(read(file, offset), bytes)
}

async function* firstBytes(source: AsyncIterable<Uint8Array>, bytes: number): AsyncGenerator<Uint8Array> {
  let left = bytes
  if (left === 0) return
  for await (const chunk of source) {
    yield chunk.subarray(0, left)
    left -= chunk.length
    if (left <= 0) return
  }
}
