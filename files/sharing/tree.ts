import {
  closeSync,
  constants,
  fstatSync,
  futimesSync,
  linkSync,
  lstatSync,
  mkdirSync,
  openSync,
  readSync,
  rmSync,
  type Stats,
  writeFileSync
} from 'node:fs'
import { copyFile, open, readdir, rename, rm, unlink } from 'node:fs/promises'
import { NotFoundError } from '../../common/index.ts'
import { createPace } from '../../datasets/storage/shared/index.ts'
import { isLarge, type Manifest, type Pack, type SharedFile } from './manifest.ts'

/**
 * All trees take turns in one time slice. Small files are read and written with synchronous calls, because the thread pool costs several
 * times as much as those do.
 */
const pace = createPace('copying shared files')

/**
 * The files of a manifest in a folder. A file is read-only, and gets its modification time once it is complete. Any later write changes
 * that time, so one look tells whether a file is whole and untouched.
 */
export class FileTree<File extends SharedFile = SharedFile> {
  readonly #root: string

  constructor(root: string) {
    this.#root = root
  }

  pathOf(name: string): string {
    return `${this.#root}/${name}`
  }

  /** Returns the first of these files that is missing or has changed. */
  async findChanged(files: readonly File[]): Promise<File | undefined> {
    for (const file of files) {
      if (pace.due()) await pace.rest()
      const found = this.#look(file.name)
      if (!found?.isFile() || !this.isUnchanged(file, found)) return file
    }
    return undefined
  }

  /** Returns the names of the entries that the manifest does not have. */
  async findAdded({ folders, packs }: Manifest): Promise<string[]> {
    const known = new Set(folders)
    for (const { files } of packs) {
      if (pace.due()) await pace.rest()
      for (const { name } of files) known.add(name)
    }
    const added: string[] = []
    for (const prefix of ['', ...folders.map(folder => `${folder}/`)]) {
      for (const child of await readdir(this.pathOf(prefix))) {
        if (pace.due()) await pace.rest()
        if (!known.has(prefix + child)) added.push(prefix + child)
      }
    }
    return added
  }

  /** Makes the folders, also where something else has taken the place of one. Nothing is written through a link after that. */
  async makeFolders(folders: readonly string[]): Promise<void> {
    for (const name of ['', ...folders]) {
      if (pace.due()) await pace.rest()
      if (this.#look(name)?.isDirectory()) continue
      rmSync(this.pathOf(name), { force: true })
      mkdirSync(this.pathOf(name))
    }
  }

  /** Reads a range of a pack. @throws the error of {@link changed} */
  async read(pack: Omit<Pack<File>, 'cid'>, offset = 0, length = pack.bytes): Promise<Uint8Array> {
    const content = Buffer.allocUnsafeSlow(Math.min(length, pack.bytes - offset))
    if (isLarge(pack)) return await this.#readLarge(pack.files[0]!, content, offset)
    let position = offset
    let filled = 0
    for (const file of pack.files) {
      const wanted = Math.min(file.bytes - position, content.length - filled)
      if (wanted > 0) {
        if (pace.due()) await pace.rest()
        this.#readSmall(file, content.subarray(filled, filled + wanted), position)
        filled += wanted
      }
      position = Math.max(0, position - file.bytes)
    }
    return content
  }

  /** Writes the small files of a pack. */
  async unpack({ files }: Pack, content: Uint8Array): Promise<void> {
    let offset = 0
    for (const file of files) {
      if (pace.due()) await pace.rest()
      const descriptor = this.#create(file, path => openSync(path, 'wx', modeOf(file)))
      try {
        writeFileSync(descriptor, content.subarray(offset, offset + file.bytes))
        futimesSync(descriptor, file.modified, file.modified)
      } finally {
        closeSync(descriptor)
      }
      offset += file.bytes
    }
  }

  /** Moves a large file to its place. */
  async moveIn(file: SharedFile, from: string): Promise<void> {
    const handle = await open(from)
    try {
      await handle.chmod(modeOf(file))
      await handle.utimes(file.modified, file.modified)
      await handle.sync()
    } finally {
      await handle.close()
    }
    await rm(this.pathOf(file.name), { recursive: true, force: true })
    await rename(from, this.pathOf(file.name))
  }

  /** Copies a large file out of the tree. @throws the error of {@link changed} */
  async copyOut(file: File, to: string): Promise<void> {
    await rm(to, { force: true })
    await copyFile(this.pathOf(file.name), to, constants.COPYFILE_FICLONE)
    await this.#readLarge(file, new Uint8Array(), 0)
  }

  /** Makes the files of a pack hard links to those in another tree. It returns false if the file system has no such links. */
  async link({ files }: Pack, other: FileTree, theirs: Pack): Promise<boolean> {
    try {
      for (const [index, file] of files.entries()) {
        if (pace.due()) await pace.rest()
        this.#create(file, path => linkSync(other.pathOf(theirs.files[index]!.name), path))
      }
      return true
    } catch (error) {
      if (['EPERM', 'ENOTSUP', 'ENOSYS', 'EMLINK'].includes((error as NodeJS.ErrnoException).code ?? '')) return false
      throw error
    }
  }

  protected isUnchanged(file: File, found: Stats): boolean {
    return found.size === file.bytes && found.mtimeMs === file.modified * 1000
  }

  protected changed(file: File): Error {
    return new NotFoundError(`this node's copy of ${file.name} has changed`)
  }

  #look(name: string): Stats | undefined {
    return lstatSync(this.pathOf(name), { throwIfNoEntry: false })
  }

  /** An existing file is replaced and never overwritten, because another tree may have a link to it. */
  #create<T>({ name }: SharedFile, create: (path: string) => T): T {
    try {
      return create(this.pathOf(name))
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== 'EEXIST') throw error
      rmSync(this.pathOf(name), { recursive: true })
      return create(this.pathOf(name))
    }
  }

  #readSmall(file: File, into: Uint8Array, position: number): void {
    const descriptor = openSync(this.pathOf(file.name), 'r')
    try {
      const bytesRead = readSync(descriptor, into, { position })
      if (bytesRead < into.length || !this.isUnchanged(file, fstatSync(descriptor))) throw this.changed(file)
    } finally {
      closeSync(descriptor)
    }
  }

  async #readLarge(file: File, into: Uint8Array, position: number): Promise<Uint8Array> {
    const handle = await open(this.pathOf(file.name))
    try {
      const { bytesRead } = await handle.read(into, { position })
      if (bytesRead < into.length || !this.isUnchanged(file, await handle.stat())) throw this.changed(file)
      return into
    } finally {
      await handle.close()
    }
  }
}

function modeOf({ executable }: SharedFile): number {
  return executable ? 0o555 : 0o444
}

/** Deletes a folder. A recursive `rm` would queue all of its files at once, and every other user of the thread pool would wait. */
export async function removeTree(folder: string): Promise<void> {
  for (const entry of await readdir(folder, { withFileTypes: true }).catch(() => [])) {
    const path = `${folder}/${entry.name}`
    await (entry.isDirectory() ? removeTree(path) : unlink(path))
  }
  await rm(folder, { recursive: true, force: true })
}
