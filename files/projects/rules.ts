/** Applies a project's `.gitignore` and `.meshignore` files. */
import { existsSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { dirname, join, relative } from 'node:path'
import ignore, { type Ignore } from 'ignore'
import { decodeText } from '../../common/index.ts'

/** It has Git's syntax, is for rules that are not to apply to Git, and takes precedence. */
export const MESH_IGNORE = '.meshignore'

/** The `.gitignore` of a run folder. It is meant only for Git, because a script may need the model of a run that is in its project. */
export const RUN_GITIGNORE = '# gradmesh has made this run folder.\n*\n'

export class IgnoreRules {
  readonly #files: string[]
  /** The rules of each folder, from the outermost inwards. */
  readonly #rules = new Map<string, Ignore>()

  constructor(files = ['.gitignore', MESH_IGNORE]) {
    this.#files = files
  }

  /** Reads the rules of a project's own folder, and those above it in its Git repository. */
  static async ofProject(folder: string): Promise<IgnoreRules> {
    const rules = new IgnoreRules()
    for (const parent of parentsInRepository(folder)) await rules.read(parent)
    // The repository's rules would leave out every file of a folder that it ignores as a whole.
    if (rules.ignores(folder, true)) rules.#rules.clear()
    // The results of earlier jobs go to `runs`.
    await rules.read(folder, '/runs/')
    return rules
  }

  /** Adds the rules of a folder. Call it after it has been called for the folders above. */
  async read(folder: string, ...defaults: string[]): Promise<void> {
    if (this.#rules.has(folder)) return
    const paths = this.#files.map(name => join(folder, name)).filter(existsSync)
    const found = await Promise.all(paths.map(path => readFile(path).then(decodeText)))
    const texts = [...defaults, ...found.filter(text => text !== RUN_GITIGNORE)]
    if (texts.length > 0) this.#rules.set(folder, ignore({ ignorecase: false }).add(texts.flatMap(linesOf)))
  }

  /** @param path - an absolute path */
  ignores(path: string, isFolder: boolean): boolean {
    let ignored = false
    for (const [parent, own] of this.#rules) {
      if (!path.startsWith(join(parent, '/'))) continue
      const result = own.test(relative(parent, path) + (isFolder ? '/' : ''))
      ignored = result.ignored || (ignored && !result.unignored)
    }
    return ignored
  }
}

/** A carriage return ends a line only in a file without line feeds, because macOS has a file `Icon\r` that rules often name. */
function linesOf(text: string): string[] {
  return text.split(text.includes('\n') ? /\r?\n/ : '\r')
}

/** Returns the folders from the root of the Git repository down to the parent of `folder`. There are none outside a repository. */
function parentsInRepository(folder: string): string[] {
  const parents: string[] = []
  for (let at = folder; !existsSync(join(at, '.git')); parents.unshift(at)) {
    if (dirname(at) === at) return []
    at = dirname(at)
  }
  return parents
}
