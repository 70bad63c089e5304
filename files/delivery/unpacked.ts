/** Presents the content of a job's newest snapshot as files of the job, without unpacking it on a disk. */
import { buffer } from 'node:stream/consumers'
import type { JobFile } from '../job-files.ts'
import { readIndex } from '../projects/index.ts'
import { snapshotChain, snapshotOf } from '../snapshots/names.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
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
  const indexOf = (name: string) => readIndex(byName.get(name)!.bytes, (start, bytes) => buffer(firstBytes(read(name, start), bytes)))
  const snapshot = await Snapshot.read(snapshotChain(byName.keys()), Snapshot.EMPTY, indexOf)
  const unpacked: UnpackedFile[] = files.filter(({ name }) => snapshotOf(name) === undefined)
  for (const top of ['project', 'output', 'outside'] as const) {
    for (const [path, { entry, file, offset }] of snapshot.below(top)) {
      const name = `${RUN_FOLDERS[top]}/${path}`
      // A file that the job offers under its own name is the later version.
      if (entry.type !== 'file' || byName.has(name)) continue
      const { bytes } = entry
      const cid = `${byName.get(file)!.cid}/${offset}`
      unpacked.push({ name, bytes, cid, read: start => firstBytes(read(file, offset + start), bytes - start) })
    }
  }
  return unpacked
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
