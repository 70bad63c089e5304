/**
 * Applies Git's ignore rules and a project's `.meshignore` files. Git names its rules, and this module evaluates them, because they also
 * hold in a folder without a repository, and `.meshignore` may take back a part of what they ignore.
 */
import { existsSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { dirname, join, relative } from 'node:path'
import ignore, { type Ignore } from 'ignore'
import { contains, decodeText } from '../../common/index.ts'
import { ignoreSettingsOf } from './git.ts'

/** It has Git's syntax, is for rules that are not to apply to Git, and takes precedence. */
export const MESH_IGNORE = '.meshignore'

/** The `.gitignore` of a run folder. It is meant only for Git, because a script may need the model of a run that is in its project. */
export const RUN_GITIGNORE = '# gradmesh has made this run folder.\n*\n'

export class IgnoreRules {
  /** The project's folder, if Git's rules count too. */
  #project: string | undefined
  /** The rules of each folder, from the outermost inwards. `own` has them without Git's. */
  readonly #rules = new Map<string, { all: Ignore; own: Ignore }>()
  /** What Git tracks in spite of its rules, with the folders on the way. */
  readonly #tracked = new Set<string>()
  #ignoresCase = false

  /** Reads the rules of a project's own folder, and those above it in its Git repository. Any other object reads only `.meshignore`. */
  static async ofProject(folder: string): Promise<IgnoreRules> {
    const rules = new IgnoreRules()
    rules.#project = folder
    for (const parent of [...parentsInRepository(folder), folder]) await rules.read(parent)
    return rules
  }

  /** Adds the rules of a folder. Call it after it has been called for the folders above. */
  async read(folder: string): Promise<void> {
    if (this.#rules.has(folder)) return
    const ofGit = this.#project === undefined ? [] : await linesIn([...(await this.#enterRepository(folder)), join(folder, '.gitignore')])
    // The results of earlier jobs go to `runs`.
    const defaults = folder === this.#project ? ['/runs/'] : []
    const own = await linesIn([join(folder, MESH_IGNORE)])
    if (defaults.length + ofGit.length + own.length === 0) return
    this.#rules.set(folder, {
      all: this.#compile(folder, [...defaults, ...ofGit, ...own]),
      own: this.#compile(folder, [...defaults, ...own])
    })
  }

  /** @param path - an absolute path */
  ignores(path: string, isFolder: boolean): boolean {
    let ignored = false
    for (const [parent, { all, own }] of this.#rules) {
      if (!path.startsWith(join(parent, '/'))) continue
      const result = (this.#tracked.has(path) ? own : all).test(relative(parent, path) + (isFolder ? '/' : ''))
      ignored = result.ignored || (ignored && !result.unignored)
    }
    return ignored
  }

  /** Returns the further files of rules that a folder has if it is the top of a repository. */
  async #enterRepository(folder: string): Promise<string[]> {
    if (!existsSync(join(folder, '.git'))) return []
    const { files, ignoresCase, tracked } = await ignoreSettingsOf(folder)
    this.#ignoresCase ||= ignoresCase
    for (const file of tracked) for (let path = file; path !== folder; path = dirname(path)) this.#tracked.add(path)
    return files
  }

  /** A rule that ignores the project as a whole would leave out every file, so it is dropped. */
  #compile(folder: string, lines: string[]): Ignore {
    const compile = (some: string[]): Ignore => ignore({ ignorecase: this.#ignoresCase }).add(some)
    const project = this.#project
    if (project === undefined || contains(project, folder)) return compile(lines)
    return compile(lines.filter(line => !compile([line]).ignores(`${relative(folder, project)}/`)))
  }
}

async function linesIn(files: string[]): Promise<string[]> {
  const texts = await Promise.all(files.filter(existsSync).map(path => readFile(path).then(decodeText)))
  return texts.filter(text => text !== RUN_GITIGNORE).flatMap(linesOf)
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
