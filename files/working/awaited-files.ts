/**
 * Marks the files that another trainer has saved, and that are still on their way to this node. A script that opens one waits for it (see
 * python/gradmesh_engine/files/awaited.py).
 *
 * Each has an empty marker, which is named after its path. The file's own place holds a link to the marker, so that the script finds the
 * name, and so that native code fails instead of reading an outdated version. A text that exists stays, because it may be an open log.
 */
import { createHash } from 'node:crypto'
import { existsSync, mkdirSync, readdirSync, readFileSync, renameSync, rmSync, symlinkSync, utimesSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { writeAtomicallySync } from '../../system/disk/index.ts'
import { borrow, type Entry, entryOf } from '../projects/index.ts'

/** A version of a file in a snapshot that has not arrived. */
export interface Awaited {
  entry: Entry
  /** Its place on this node. */
  file: string
  snapshot: string
}

/** All of its state is on disk, because the trainers of a node share it, and a restart must find it. */
export class AwaitedFiles {
  /** It has a description of each awaited file. */
  readonly #awaited: string
  readonly #markers: string

  /** @param work - the folder that has the journal */
  constructor(work: string) {
    this.#awaited = join(work, 'awaited')
    this.#markers = join(work, 'markers')
  }

  list(): Awaited[] {
    return (unlessGone(() => readdirSync(this.#awaited)) ?? []).flatMap(name => (name.includes('.') ? [] : (this.#read(name) ?? [])))
  }

  get(file: string): Awaited | undefined {
    return existsSync(this.#awaited) ? this.#read(nameOf(file)) : undefined
  }

  isPlaceholder(file: string): boolean {
    return entryOf(file)?.target?.endsWith(join(this.#markers, nameOf(file))) === true
  }

  /** @param present - what becomes of the version that the node has: it stays, is put aside, or is dropped because a snapshot has it */
  add(awaited: Awaited, present: 'stays' | 'aside' | 'dropped'): void {
    const { file, entry } = awaited
    const marker = join(this.#markers, nameOf(file))
    for (const folder of [this.#awaited, this.#markers, dirname(file)]) mkdirSync(folder, { recursive: true })
    writeAtomicallySync(join(this.#awaited, nameOf(file)), [JSON.stringify(awaited)], { flush: 'nothing' })
    if (present === 'stays') return
    replace(marker, temporary => {
      writeFileSync(temporary, '', { mode: 0o444 })
      utimesSync(temporary, entry.modified / 1000, entry.modified / 1000)
    })
    if (present === 'aside' && !this.isPlaceholder(file)) unlessGone(() => renameSync(file, `${marker}.before`))
    replace(file, temporary => borrow(marker, temporary))
  }

  /** Ends the wait for a file. If no version has taken its place, what was there before returns. */
  release(file: string): void {
    const marker = join(this.#markers, nameOf(file))
    if (this.isPlaceholder(file)) {
      rmSync(file, { force: true })
      unlessGone(() => renameSync(`${marker}.before`, file))
    }
    // The script may have resolved the link, and may open the marker's path at any later time.
    if (entryOf(marker) !== undefined) replace(marker, temporary => symlinkSync(file, temporary))
    for (const path of [`${marker}.before`, join(this.#awaited, nameOf(file))]) rmSync(path, { force: true })
  }

  #read(name: string): Awaited | undefined {
    const path = join(this.#awaited, name)
    const text = unlessGone(() => readFileSync(path, 'utf8'))
    // A power cut can leave it empty, and a script must not wait for it forever.
    if (text === '') rmSync(path, { force: true })
    return text ? JSON.parse(text) : undefined
  }
}

function nameOf(file: string): string {
  return createHash('sha256').update(file).digest('hex')
}

function replace(path: string, create: (temporary: string) => void): void {
  const temporary = join(dirname(path), `.gradmesh-${crypto.randomUUID()}.part`)
  create(temporary)
  renameSync(temporary, path)
}

/** Another trainer on this node may have been faster. */
function unlessGone<T>(act: () => T): T | undefined {
  try {
    return act()
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'ENOENT') throw error
    return undefined
  }
}
