/** Reads and writes the archives of a snapshot. names.ts says how they form a chain. */
import { createHash, randomBytes } from 'node:crypto'
import { createReadStream } from 'node:fs'
import { mkdir, open } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { MalformedError } from '../../common/index.ts'
import { writeAtomically } from '../../disk/index.ts'
import { MAX_FILE_BYTES } from '../job-files.ts'
import { type ArchiveIndex, archiveOf, type Entry, readArchiveIndex, totalBytes } from '../projects/index.ts'
import { countOf, snapshotFile, snapshotOf } from './names.ts'

/** This leaves room for the archive's header. */
export const MAX_SNAPSHOT_BYTES = MAX_FILE_BYTES - 2 ** 27
/** A node can offer only a few hundred files of a job. */
const MAX_CHAIN_LENGTH = 128
/** A new archive takes in those at the end of the chain while they hold less than this, so that logs do not lengthen the chain. */
const MAX_MERGED_BYTES = 2 ** 19
/** The number of a file's earlier versions that a snapshot remembers. */
const MAX_EARLIER_VERSIONS = 256
/** `writeFile` writes at most this much at once. */
const COPY_BYTES = 2 ** 19

/**
 * The first part of a path in a snapshot. Besides the script's two folders, a snapshot has its results `outside` those, the `earlier` results
 * that the original has read, and the names of the earlier files that the script has `deleted`.
 */
export type Top = 'project' | 'output' | 'outside' | 'earlier' | 'deleted'

/** A version of a file, a folder or a link. */
export interface Version extends Entry {
  /** A file's quick digest, and a random name that tells it from other versions of the same size and time. Release 0.6.0 has neither. */
  digest?: string | undefined
  revision?: string | undefined
  /** When the job's earlier versions were modified. A file with one of these times is not the user's work. */
  earlier?: number[]
  /** It is set if the job has only appended to the file. Its own bytes begin at `at`. With `isNew`, the script had found no content. */
  appended?: { at: number; isNew: boolean }
  /** It is set if an earlier job of the run has written this version. */
  isResumed?: true
  /** It is set for large data that the script has made before its first step, as it will again wherever that is missing. */
  isPrepared?: true
  /** It is set if a script on another machine than the user's has found nothing at this path, or in this folder only the `seen` names. */
  isUnseen?: true
  seen?: string[]
  /** It is set for an unseen file that the script has tried to read or update, so that it lacks whatever the user's has. */
  isPartial?: true
  /** It is set for a folder that an argument names. */
  isNamed?: true
  /** The absolute paths in a text that are valid only for its trainer, each with what the user's project gets in its place. */
  paths?: [string, string][]
  /** For a file that grows with the training: the step after which it was saved. */
  step?: number
}

/** A version, and where its content is. */
export interface Stored {
  entry: Version
  file: string
  offset: number
}

interface Link extends ArchiveIndex {
  file: string
}

export async function* readStored({ entry, file, offset }: Stored, start = 0, end = entry.bytes): AsyncGenerator<Uint8Array> {
  if (end > start) yield* createReadStream(file, { start: offset + start, end: offset + end - 1, highWaterMark: 2 ** 20 })
}

/**
 * Yields a version for `writeFile`. Each chunk is valid only until the next is requested, because with a new buffer for each, the garbage
 * collector takes longer than the copy.
 */
export async function* readForCopy({ entry: { bytes }, file, offset }: Stored): AsyncGenerator<Uint8Array> {
  if (bytes === 0) return
  const chunk = Buffer.allocUnsafe(Math.min(bytes, COPY_BYTES))
  const source = await open(file)
  try {
    for (let done = 0; done < bytes; ) {
      const { bytesRead } = await source.read(chunk, 0, Math.min(chunk.length, bytes - done), offset + done)
      if (bytesRead === 0) throw new MalformedError(`${file} changed while it was copied; try again`)
      done += bytesRead
      yield chunk.subarray(0, bytesRead)
    }
  } finally {
    await source.close()
  }
}

export function isWorking(path: string): boolean {
  return !/^(outside|earlier|deleted)\//.test(path)
}

export async function digestOf(content: AsyncIterable<Uint8Array>): Promise<string> {
  const hash = createHash('sha256')
  for await (const chunk of content) hash.update(chunk)
  return hash.digest('hex')
}

/** Everything that a script had written at one time. */
export class Snapshot {
  static readonly EMPTY = new Snapshot([])
  readonly files = new Map<string, Stored>()
  /** Those of the files that belong in the project or in `job.output_dir`. */
  readonly working: Map<string, Stored>
  readonly #chain: Link[]

  private constructor(chain: Link[]) {
    this.#chain = chain
    for (const { file, entries, removed, offsets } of chain) {
      for (const path of removed) this.files.delete(path)
      for (const [i, entry] of entries.entries()) this.files.set(entry.path, { entry, file, offset: offsets[i]! })
    }
    this.working = new Map([...this.files].filter(([path]) => isWorking(path)))
  }

  /** @param files - the paths of a chain, oldest first @param known - a snapshot whose archives need not be read again */
  static async read(files: readonly string[], known = Snapshot.EMPTY, indexOf = readArchiveIndex): Promise<Snapshot> {
    const read = async (file: string) => known.#chain.find(link => link.file === file) ?? { file, ...(await indexOf(file)) }
    return new Snapshot(await Promise.all(files.map(read)))
  }

  /** It is empty for {@link EMPTY}. */
  get id(): string {
    return idOf(this.#chain.at(-1)) ?? ''
  }

  /** The names of its archives in a job's folder, with the bytes of their files. */
  get archives(): { name: string; bytes: number }[] {
    return this.#chain.map(({ file, entries }) => ({ name: `snapshots/${basename(file)}`, bytes: totalBytes(entries) }))
  }

  /** Whether it is the snapshot `id`, or a later one of the same generation of a synchronous job. */
  continues(id: string): boolean {
    const generation = id.slice(0, 8)
    return this.id >= id && this.id.startsWith(generation) && Number(generation) > 0
  }

  /** Returns the files of one part, by their paths there and in order. */
  below(top: Top): Map<string, Stored> {
    const paths = [...this.files.keys()].filter(path => path.startsWith(`${top}/`)).sort()
    return new Map(paths.map(path => [path.slice(top.length + 1), this.files.get(path)!]))
  }

  get bytes(): number {
    return totalBytes(Array.from(this.files.values(), ({ entry }) => entry))
  }

  /**
   * Writes the snapshot that follows this one into a job's folder.
   *
   * @param generation - the snapshots of a later generation sort after those of a worker that was cut off in an earlier one
   * @param verify - is called when the files have been copied, and throws to discard the archive
   * @returns the new snapshot, and the name of its file in the job's folder
   */
  async write(
    { folder, generation, keepsCount }: { folder: string; generation: number; keepsCount?: boolean },
    { changed, removed }: { changed: readonly Stored[]; removed: readonly string[] },
    verify?: () => Promise<void>
  ): Promise<{ snapshot: Snapshot; name: string }> {
    const files = new Map(this.files)
    for (const path of removed) files.delete(path)
    for (const stored of changed) files.set(stored.entry.path, { ...stored, entry: this.#withHistory(stored.entry) })
    const kept = this.#chain.slice(0, this.#lengthToKeep([...files.values()]))
    const keptFiles = new Set(kept.map(link => link.file))
    const own = [...files.keys()].sort().flatMap(path => (keptFiles.has(files.get(path)!.file) ? [] : files.get(path)!.entry))
    const gone = [...new Snapshot(kept).files.keys()].filter(path => !files.has(path))

    const order = Math.max(generation * 1e8 + (keepsCount ? countOf(this.id) : 0), Number(this.id.slice(0, 16))) + 1
    const name = snapshotFile(String(order).padStart(16, '0') + randomBytes(2).toString('hex'), idOf(kept.at(-1)))
    const file = join(folder, name)
    async function* content(): AsyncGenerator<Uint8Array> {
      yield* archiveOf(own, ({ path }) => readForCopy(files.get(path)!), gone)
      await verify?.()
    }
    await mkdir(dirname(file), { recursive: true })
    await writeAtomically(file, content(), { mode: 0o600 })
    return { snapshot: await Snapshot.read([...keptFiles, file], this), name }
  }

  #withHistory(entry: Entry): Version {
    const before = this.files.get(entry.path)?.entry
    if (before === undefined) return entry
    return { ...entry, earlier: [...(before.earlier ?? []), before.modified].slice(-MAX_EARLIER_VERSIONS) }
  }

  /** Returns how many archives the next chain keeps. It starts anew once half of what it stores has been replaced or deleted. */
  #lengthToKeep(files: readonly Stored[]): number {
    const byArchive = Map.groupBy(files, ({ file }) => file)
    const live = this.#chain.map(({ file }) => totalBytes((byArchive.get(file) ?? []).map(({ entry }) => entry)))
    let length = this.#chain.length
    for (let merged = 0; length > 0 && merged + live[length - 1]! <= MAX_MERGED_BYTES; length--) merged += live[length - 1]!
    const stored = totalBytes(this.#chain.slice(0, length).flatMap(link => link.entries))
    const needed = live.slice(0, length).reduce((sum, bytes) => sum + bytes, 0)
    return length >= MAX_CHAIN_LENGTH || stored > 2 * needed ? 0 : length
  }
}

function idOf(link: Link | undefined): string | undefined {
  return link && snapshotOf(`snapshots/${basename(link.file)}`)
}
