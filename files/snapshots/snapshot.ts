/** Reads and writes the archives of a snapshot. names.ts says how they form a chain. */
import { createHash, randomBytes } from 'node:crypto'
import { mkdir, rm } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { MalformedError } from '../../common/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { MAX_FILE_BYTES } from '../job-files.ts'
import { type ArchiveIndex, archiveOf, type Entry, readArchiveIndex, totalBytes } from '../projects/index.ts'
import { lengthToKeep, type Usage } from './chain-core.ts'
import { countOf, isObject, objectsOf, snapshotFile, snapshotOf } from './names.ts'
import { createObject, MAX_OBJECTS, type ObjectReference } from './objects.ts'
import { extentsOf, pendingPathOf, readForCopy, type Stored, type Version } from './stored.ts'

/** This leaves room for the archive's header. */
export const MAX_SNAPSHOT_BYTES = MAX_FILE_BYTES - 2 ** 27
/** The number of a file's earlier versions that a snapshot remembers. */
const MAX_EARLIER_VERSIONS = 256

/**
 * The first part of a path in a snapshot. Besides the script's two folders, a snapshot has its results `outside` those, the `earlier` results
 * that the original has read, and the names of the earlier files that the script has `deleted`. The records below `undo` serve
 * a return to a checkpoint.
 */
export type Top = 'project' | 'output' | 'outside' | 'earlier' | 'deleted' | 'undo'

/** An entry of an archive, whose `bytes` are only those that the archive has. */
interface Archived extends Version {
  /** It is set if those bytes follow the whole content that the file has in the archive's parent. */
  isTail?: true
  object?: ObjectReference
}

interface Link extends ArchiveIndex {
  entries: Archived[]
  file: string
}

export interface NewVersion extends Stored {
  /**
   * How a file may be stored outside the archive: as the `tail` of the last version, with which it begins, or as an object
   * that is a `copy`, a hard `link` until the node has copied it, or a `lasting-link` if the script has ended.
   */
  storage?: 'tail' | 'link' | 'lasting-link' | 'copy' | undefined
  /** It is set if the content is that of another path in the chain, so that the new archive needs a copy. */
  isCopy?: true
}

export interface WriteOptions {
  /** The job's folder. */
  folder: string
  /** The snapshots of a later generation sort after those of a worker that was cut off in an earlier one. */
  generation: number
  keepsCount?: boolean
  /** The objects that the new chain must not have. */
  damaged?: ReadonlySet<string>
}

export function isWorking(path: string): boolean {
  return !/^(outside|earlier|deleted|undo)\//.test(path)
}

export async function digestOf(content: AsyncIterable<Uint8Array>): Promise<string> {
  const hash = createHash('sha256')
  for await (const chunk of content) hash.update(chunk)
  return hash.digest('hex')
}

/** Everything that a script had written at one time. */
export class Snapshot {
  static #empty: Snapshot | undefined

  /** It is created on first use, because the compiled class can refer to itself only after its static fields have been set. */
  static get EMPTY(): Snapshot {
    Snapshot.#empty ??= new Snapshot([])
    return Snapshot.#empty
  }

  readonly files = new Map<string, Stored>()
  /** Those of the files that belong in the project or in `job.output_dir`. */
  readonly working: Map<string, Stored>
  readonly #chain: Link[]

  private constructor(chain: Link[]) {
    this.#chain = chain
    for (const { file, entries, removed, offsets } of chain) {
      for (const path of removed) this.files.delete(path)
      for (const [i, { isTail, object, ...entry }] of entries.entries()) {
        const stored: Stored = { entry, file, offset: offsets[i]! }
        const before = this.files.get(entry.path)
        if (isTail) {
          if (before === undefined) throw new MalformedError(`${file} continues ${entry.path}, which its parent lacks`)
          stored.head = extentsOf(before)
          entry.bytes += before.entry.bytes
        } else if (object !== undefined) {
          const path = objectPathsOf(file)[object.index]
          if (path === undefined) throw new MalformedError(`${file} has no object for ${entry.path}`)
          Object.assign(stored, { file: path, offset: 0, isScriptsFile: object.isLasting })
          entry.bytes = object.bytes
        }
        this.files.set(entry.path, stored)
      }
    }
    this.working = new Map([...this.files].filter(([path]) => isWorking(path)))
  }

  /** @param files - the paths of a chain, oldest first @param known - a snapshot whose archives need not be read again */
  static async read(files: readonly string[], known = Snapshot.EMPTY, indexOf = readArchiveIndex): Promise<Snapshot> {
    const read = async (file: string) => known.#chain.find(link => link.file === file) ?? { file, ...(await indexOf(file)) }
    return new Snapshot(await Promise.all(files.filter(file => !isObject(file)).map(read)))
  }

  /** It is empty for {@link EMPTY}. */
  get id(): string {
    return snapshotOf(nameOf(this.#chain.at(-1)?.file ?? '')) ?? ''
  }

  /** The names of its archives in a job's folder, with the bytes of their files. */
  get archives(): { name: string; bytes: number }[] {
    return this.#chain.map(link => ({ name: nameOf(link.file), bytes: storedBytesOf(link) }))
  }

  /** The paths of its archives' objects. */
  get objects(): string[] {
    return this.#chain.flatMap(({ file }) => objectPathsOf(file))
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
   * @param verify - is called when the files have been copied, and throws to discard the archive
   * @returns the new snapshot, and the name of its file in the job's folder
   */
  async write(
    { folder, generation, keepsCount, damaged = new Set() }: WriteOptions,
    { changed, removed }: { changed: readonly NewVersion[]; removed: readonly string[] },
    verify?: () => Promise<void>
  ): Promise<{ snapshot: Snapshot; name: string }> {
    const files = new Map<string, NewVersion>(this.files)
    for (const path of removed) files.delete(path)
    for (const version of changed) files.set(version.entry.path, this.#successor(version))
    const torn = [...files.values()].find(({ file }) => damaged.has(file))
    if (torn !== undefined) throw new MalformedError(`${torn.entry.path} is being overwritten, and its last saved version is lost`)
    const parent = this.#parentFor([...files.values()], damaged)
    const inParent = new Set([...parent.#chain.map(({ file }) => file), ...parent.objects])
    const isOwn = ({ file, isCopy }: NewVersion) => isCopy || !inParent.has(file)
    const own = [...files.keys()].sort().flatMap(path => (isOwn(files.get(path)!) ? files.get(path)! : []))
    const gone = [...parent.files.keys()].filter(path => !files.has(path))
    const objects = objectsAmong(own, MAX_OBJECTS - parent.objects.length)
    const entries = own.map(({ entry, head, isCopy }): Archived => {
      const isTail = !isCopy && head?.some(({ file }) => inParent.has(file))
      return isTail ? { ...entry, isTail, bytes: entry.bytes - parent.files.get(entry.path)!.entry.bytes } : { ...entry }
    })

    const order = Math.max(generation * 1e8 + (keepsCount ? countOf(this.id) : 0), Number(this.id.slice(0, 16))) + 1
    const id = String(order).padStart(16, '0') + randomBytes(2).toString('hex')
    const refersToOthers = objects.length > 0 || entries.some(({ isTail }) => isTail)
    const name = snapshotFile(id, parent.id || undefined, refersToOthers ? objects.length : undefined)
    const file = join(folder, name)
    async function* content(): AsyncGenerator<Uint8Array> {
      for (const [index, version] of objects.entries()) {
        const { entry, storage } = version
        const isScripts = await createObject(objectPathsOf(file)[index]!, version, storage !== 'copy')
        const object: ObjectReference = { index, bytes: entry.bytes }
        if (isScripts && storage !== 'lasting-link') object.linkedAt = entry.modified
        else if (isScripts || version.isScriptsFile) object.isLasting = true
        entries[own.indexOf(version)] = { ...entry, bytes: 0, object }
      }
      const read = ({ path, bytes }: Entry) => readForCopy(files.get(path)!, files.get(path)!.entry.bytes - bytes)
      yield* archiveOf(entries, read, { removed: gone, refersToOthers })
      await verify?.()
    }
    await mkdir(dirname(file), { recursive: true })
    await writeAtomically(file, content(), { mode: 0o600 }).catch(async error => {
      for (const object of objectPathsOf(file)) await rm(pendingPathOf(object), { force: true })
      throw error
    })
    return { snapshot: await Snapshot.read([...inParent, file], this), name }
  }

  #successor(version: NewVersion): NewVersion {
    const before = this.files.get(version.entry.path)
    if (before === undefined || (before.entry.type === 'folder' && version.entry.type === 'folder')) return version
    const { earlier = [], modified, bytes } = before.entry
    const entry = { ...version.entry, earlier: [...earlier, modified].slice(-MAX_EARLIER_VERSIONS) }
    return version.storage === 'tail' ? { entry, file: version.file, offset: bytes, head: extentsOf(before) } : { ...version, entry }
  }

  /** Returns the part of this chain on which a snapshot with these files builds. */
  #parentFor(files: readonly Stored[], damaged: ReadonlySet<string>): Snapshot {
    const needed = new Map<string, number>()
    for (const { file, bytes } of files.flatMap(stored => extentsOf(stored))) needed.set(file, (needed.get(file) ?? 0) + bytes)
    const usage: Usage[] = []
    for (const link of this.#chain) {
      const objects = objectPathsOf(link.file)
      if (objects.some(object => damaged.has(object))) break
      const liveBytes = needed.get(link.file) ?? 0
      const inObjects = objects.reduce((sum, object) => sum + (needed.get(object) ?? 0), 0)
      usage.push({ liveBytes, deadBytes: storedBytesOf(link) - liveBytes - inObjects, hasLiveObjects: inObjects > 0 })
    }
    return new Snapshot(this.#chain.slice(0, lengthToKeep(usage)))
  }
}

/** Those that are objects already come first, and then the largest. */
function objectsAmong(versions: readonly NewVersion[], most: number): NewVersion[] {
  const added = versions.filter(({ storage }) => storage !== undefined && storage !== 'tail').sort((a, b) => b.entry.bytes - a.entry.bytes)
  return [...versions.filter(({ file, storage, isCopy }) => storage === undefined && !isCopy && isObject(file)), ...added].slice(0, most)
}

function storedBytesOf({ entries }: Link): number {
  return entries.reduce((sum, { bytes, object }) => sum + (object?.bytes ?? bytes), 0)
}

function nameOf(archive: string): string {
  return `snapshots/${basename(archive)}`
}

function objectPathsOf(archive: string): string[] {
  return objectsOf(nameOf(archive)).map(name => join(dirname(archive), basename(name)))
}
