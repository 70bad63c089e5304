/** Finds the earlier files that a script has deleted from its private folder. A snapshot lists each as `deleted/PATH`. */
import { readdirSync, statSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import type { Journal } from '../projects/index.ts'
import { COARSE_TIME_MS } from '../projects/status.ts'
import type { Stored } from '../snapshots/stored.ts'

export function deletionOf(path: string): Stored {
  return { entry: { path: `deleted/${path}`, type: 'folder', bytes: 0, modified: 0 }, file: '', offset: 0 }
}

export class Deletions {
  readonly #journal: Journal
  readonly #cwd: string
  /** The names that the job was given in each folder, and the time of the folder at which all of them were there. */
  #folders: { path: string; names: string[]; wholeAt?: number }[] = []
  #records = -1
  #ignored = new Set<string>()

  constructor(journal: Journal, cwd: string) {
    this.#journal = journal
    this.#cwd = cwd
  }

  /** Returns paths in the project. The journal must have been read. */
  find(): string[] {
    return this.#missing().filter(path => !this.#ignored.has(path))
  }

  /** Leaves out what has been deleted so far. */
  ignoreAll(): void {
    this.#ignored = new Set(this.#missing())
  }

  ignore(path: string): void {
    this.#ignored.add(path)
  }

  /** Lets a path count again. */
  watch(path: string): void {
    this.#ignored.delete(path)
  }

  /** Like {@link find}, but with what was left out, which counts again from now on. */
  reset(): string[] {
    this.#ignored.clear()
    return this.find()
  }

  #missing(): string[] {
    const { given, borrowed, discarded } = this.#journal
    if (given.size + borrowed.size + discarded.size !== this.#records) {
      this.#records = given.size + borrowed.size + discarded.size
      const files = [...new Set([...given.keys(), ...borrowed.keys(), ...discarded.keys()])].filter(file =>
        file.startsWith(`${this.#cwd}/`)
      )
      this.#folders = Array.from(Map.groupBy(files, dirname), ([path, own]) => ({ path, names: own.map(file => basename(file)) }))
    }
    return this.#folders.flatMap(folder => {
      let missing = folder.names
      try {
        const { ctimeMs } = statSync(folder.path)
        if (ctimeMs === folder.wholeAt) return []
        const present = new Set(readdirSync(folder.path))
        missing = missing.filter(name => !present.has(name))
        if (missing.length === 0 && Date.now() - ctimeMs > COARSE_TIME_MS) folder.wholeAt = ctimeMs
      } catch (error) {
        if (!['ENOENT', 'ENOTDIR'].includes((error as NodeJS.ErrnoException).code ?? '')) return []
      }
      return missing.map(name => join(folder.path, name).slice(this.#cwd.length + 1))
    })
  }
}
