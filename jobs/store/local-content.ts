import type { Stats } from 'node:fs'
import { link, mkdir, open, stat } from 'node:fs/promises'
import { dirname, sep } from 'node:path'
import { NotFoundError } from '../../common/index.ts'
import { allocatePiece } from '../../mesh/index.ts'
import { copyDurably, createAtomically } from '../../system/disk/index.ts'
import { type Content, contentOf, type ReadRange } from './content.ts'

/** Smaller files are copied and not linked. A link would save little, and each of a job's secrets stays a file of its own. */
const MIN_LINKED_BYTES = 2 ** 20

interface Copy {
  cid: string
  path: string
  /** Tells whether the file has changed since it was added. */
  version: string
  isForeign: boolean
}

/**
 * Knows where on this node each content lies. Files with the same content are hard links to each other, and there is no further link in a
 * central folder. So the file system counts the references, and the space is free as soon as the last job has deleted its file.
 */
export class LocalContent {
  readonly #byPath = new Map<string, Copy>()
  readonly #sources = new Map<string, Set<Copy | ReadRange>>()

  /** Called when a file turns out to have changed. */
  onChanged: ((path: string) => void) | undefined

  /** Whether a file has been added, and has had the same size and time since. */
  async isUnchanged(path: string): Promise<boolean> {
    const stats = await stat(path).catch(() => undefined)
    return stats !== undefined && versionOf(stats) === this.#byPath.get(path)?.version
  }

  /** Returns all paths under which this node has the same file. */
  linksOf(path: string): string[] {
    const { cid = '', version } = this.#byPath.get(path) ?? {}
    return [...(this.#sources.get(cid) ?? [])].flatMap(other =>
      typeof other !== 'function' && other.version === version ? other.path : []
    )
  }

  /** Notes a file's content. If this node has that content already, the file becomes a link to it. */
  async add(content: Content, path: string, isForeign: boolean): Promise<void> {
    if (!isForeign) await this.#link(content, path, versionOf(await stat(path)))
    await this.#note(content, path, isForeign)
  }

  provide({ cid }: Content, read: ReadRange): () => void {
    this.#addSource(cid, read)
    return () => this.#removeSource(cid, read)
  }

  /** Forgets a file, or all files below a folder. */
  remove(path: string): void {
    const file = this.#byPath.get(path)
    for (const copy of file ? [file] : [...this.#byPath.values()].filter(copy => copy.path.startsWith(path + sep))) this.#forget(copy)
  }

  /** Creates a file from another one with the same content. @returns whether there is one */
  async place(content: Content, path: string): Promise<boolean> {
    const [source] = await this.#unchanged(content)
    if (source === undefined) return false
    await mkdir(dirname(path), { recursive: true })
    if (source.path !== path && !(await this.#link(content, path))) {
      try {
        await createAtomically(path, async temporary => {
          await copyDurably(source.path, temporary)
          await checkVersion(source.path, source.version)
        })
      } catch {
        // The source has just changed, or the disk is full. The download that follows mends the first and reports the second.
        return false
      }
    }
    await this.#note(content, path, false)
    return true
  }

  /** @throws NotFoundError if this node does not have these bytes */
  async read(cid: string, offset: number, length: number): Promise<Uint8Array> {
    let failure: unknown = new NotFoundError(`this node does not have ${cid}`)
    for (const source of this.#sources.get(cid) ?? []) {
      try {
        return await (typeof source === 'function' ? source(offset, length) : readCopy(source, offset, length))
      } catch (error) {
        if ((error as NodeJS.ErrnoException).code !== 'ENOENT') failure = error
        if (error instanceof NotFoundError && typeof source !== 'function') this.onChanged?.(source.path)
      }
    }
    throw failure
  }

  /** @param replaced - the version of the file at `path`, if there is one @returns whether `path` is now a link to the content */
  async #link(content: Content, path: string, replaced?: string): Promise<boolean> {
    if (content.bytes < MIN_LINKED_BYTES) return false
    const own = (await this.#unchanged(content)).filter(copy => !copy.isForeign)
    // A link that this node does not know may be a user's file, which could be rewritten in place.
    const source = own.find(({ version, links }) => links === own.filter(other => other.version === version).length)
    if (source === undefined) return false
    if (own.some(copy => copy.path === path && copy.version === source.version)) return true
    try {
      // Damage need not change a file's size or time, and the file that would be replaced is known to be good.
      if (replaced !== undefined && (await contentOf(source.path)).cid !== content.cid) {
        for (const copy of own) if (copy.version === source.version) this.remove(copy.path)
        return false
      }
      await createAtomically(path, async temporary => {
        await link(source.path, temporary)
        await checkVersion(temporary, source.version)
        if (replaced !== undefined) await checkVersion(path, replaced)
      })
      return true
    } catch {
      // The file system has no hard links, or a file has just changed. The content is then stored twice.
      return false
    }
  }

  /** Returns the files that still have a content, with their numbers of hard links, and forgets the others. */
  async #unchanged({ cid }: Content): Promise<(Copy & { links: number })[]> {
    const found = []
    for (const source of this.#sources.get(cid) ?? []) {
      if (typeof source === 'function') continue
      const stats = await stat(source.path).catch(() => undefined)
      if (stats !== undefined && versionOf(stats) === source.version) found.push({ ...source, links: stats.nlink })
      else {
        this.#forget(source)
        if (stats !== undefined) this.onChanged?.(source.path)
      }
    }
    return found
  }

  async #note({ cid }: Content, path: string, isForeign: boolean): Promise<void> {
    const copy = { cid, path, version: versionOf(await stat(path)), isForeign }
    const earlier = this.#byPath.get(path)
    if (earlier !== undefined) this.#forget(earlier)
    this.#byPath.set(path, copy)
    this.#addSource(cid, copy)
  }

  #forget(copy: Copy): void {
    if (this.#byPath.get(copy.path) === copy) this.#byPath.delete(copy.path)
    this.#removeSource(copy.cid, copy)
  }

  #addSource(cid: string, source: Copy | ReadRange): void {
    this.#sources.set(cid, (this.#sources.get(cid) ?? new Set<Copy | ReadRange>()).add(source))
  }

  #removeSource(cid: string, source: Copy | ReadRange): void {
    const sources = this.#sources.get(cid)
    if (sources?.delete(source) && sources.size === 0) this.#sources.delete(cid)
  }
}

function versionOf({ dev, ino, size, mtimeMs }: Stats): string {
  return `${dev} ${ino} ${size} ${mtimeMs}`
}

async function checkVersion(path: string, version: string): Promise<void> {
  if (versionOf(await stat(path)) !== version) throw new NotFoundError(`${path} has changed`)
}

async function readCopy({ cid, path, version }: Copy, offset: number, length: number): Promise<Uint8Array> {
  const file = await open(path)
  try {
    const { buffer, bytesRead } = await file.read(allocatePiece(length), 0, length, offset)
    if (bytesRead < length || versionOf(await file.stat()) !== version) throw new NotFoundError(`this node no longer has ${cid}`)
    return buffer
  } finally {
    await file.close()
  }
}
