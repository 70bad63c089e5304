import { createReadStream } from 'node:fs'
import { stat } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { archiveOf, type Entry, unreadable } from '../../files/projects/index.ts'
import { UPLOAD_PREFIX } from '../../node/service-types.ts'

/** Returns the name by which a specification refers to the uploaded copy of a file or a folder. @param path - an absolute path */
export function uploaded(path: string): string {
  return UPLOAD_PREFIX + path
}

/** The files that go to a node with one job. Each keeps its absolute path, so that files which name each other still find each other. */
export class UploadArchive {
  /** The entries by their absolute paths. A file has either its content or the path to read it from. */
  readonly #entries = new Map<string, { entry: Entry; source: string | Uint8Array }>()

  /** @param source - the file to read, if it is to appear under another path @throws InvalidParametersError */
  async addFile(path: string, source = path): Promise<void> {
    const found = await stat(source).catch(() => undefined)
    if (!found?.isFile()) throw new InvalidParametersError(`there is no file at ${source} to upload; check the path`)
    this.#add(path, { type: 'file', bytes: found.size, modified: found.mtimeMs }, source)
  }

  addContent(path: string, content: Uint8Array): void {
    this.#add(path, { type: 'file', bytes: content.length, modified: Date.now() }, content)
  }

  /** Adds a folder and some of its entries. */
  addFolder(folder: string, entries: readonly Entry[]): void {
    this.#add(folder, { type: 'folder', bytes: 0, modified: Date.now() }, folder)
    for (const { path, ...entry } of entries) this.#add(join(folder, path), entry, join(folder, path))
  }

  get isEmpty(): boolean {
    return this.#entries.size === 0
  }

  async *bytes(): AsyncGenerator<Uint8Array> {
    const entries = this.#entries
    async function* read({ path }: Entry): AsyncGenerator<Uint8Array> {
      const { source } = entries.get(`/${path}`)!
      try {
        yield* typeof source === 'string' ? createReadStream(source) : [source]
      } catch (error) {
        unreadable(error as NodeJS.ErrnoException)
      }
    }
    yield* archiveOf(
      Array.from(entries.values(), ({ entry }) => entry),
      read
    )
  }

  #add(path: string, entry: Omit<Entry, 'path'>, source: string | Uint8Array): void {
    const absolute = join(path).replace(/\/$/, '')
    if (absolute !== '') this.#entries.set(absolute, { entry: { ...entry, path: absolute.slice(1) }, source })
  }
}
