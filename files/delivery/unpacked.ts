/** Presents the content of a job's newest snapshot as files of the job, without unpacking it on a disk. */
import { buffer } from 'node:stream/consumers'
import type { JobFile } from '../job-files.ts'
import { headerOf, readIndex, totalBytes } from '../projects/index.ts'
import { refersToOthers, snapshotChain, snapshotFile, snapshotOf } from '../snapshots/names.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import { extentsOf, type Stored } from '../snapshots/stored.ts'
import { RUN_FOLDERS } from './results.ts'

/** Yields a file of the job from an offset to its end. Only with `counts` is it then fetched. */
type Read = (name: string, offset: number, counts?: boolean) => AsyncIterable<Uint8Array>

export interface UnpackedFile extends JobFile {
  /** Yields the content from an offset. Only a file inside a snapshot has it. */
  read?(offset: number, counts?: boolean): AsyncIterable<Uint8Array>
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

/** Presents the newest snapshot as one archive if a client of release 0.6.0 could not read its chain. */
export async function withWholeSnapshot(listed: readonly JobFile[], read: Read): Promise<readonly UnpackedFile[]> {
  const files = listed.filter(({ isEdited }) => !isEdited)
  const names = snapshotChain(files.map(({ name }) => name))
  if (!names.some(refersToOthers)) return files
  const chain = names.map(name => files.find(file => file.name === name)!)
  const snapshot = await snapshotAmong(files, read)
  const versions = [...snapshot.files.keys()].sort().map(path => snapshot.files.get(path)!)
  const entries = versions.map(({ entry }) => entry)
  const header = headerOf(entries)
  async function* readWhole(offset: number, counts?: boolean): AsyncGenerator<Uint8Array> {
    if (offset < header.length) yield header.subarray(offset)
    let position = header.length
    for (const stored of versions) {
      yield* readVersion(stored, offset - position, read)
      position += stored.entry.bytes
    }
    // A node counts a file as fetched when it has sent its end.
    for (const { name, bytes } of counts ? chain : []) await buffer(read(name, bytes - 1, true))
  }
  const whole = { ...chain.at(-1)!, name: snapshotFile(snapshot.id), bytes: header.length + totalBytes(entries), read: readWhole }
  return [...files.filter(({ name }) => snapshotOf(name) === undefined), whole]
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
