/**
 * Finds the files to which a job's shell commands append. No hook sees a shell open a file, and the content of a new one does not tell `>>`
 * from `>`, so this reads the commands. appended.ts then checks each such file's content, as it does for those that Python has opened.
 */
import { readFileSync } from 'node:fs'
import { basename } from 'node:path'
import type { Journal } from '../projects/index.ts'

const MAX_SCRIPT_BYTES = 100_000
const MAX_EXPANSIONS = 4
/** Matches a word of a shell with its quotes and substitutions. */
const WORD = /(?:"[^"\n]*"|'[^'\n]*'|\$\([^)\n]*\)|\$\{[^}\n]*\}|[^\s;&|()<>"'])+/g
const TARGET = new RegExp(`(?:>>|\\btee +(?:-i +)?(?:-i?ai?|--append) )[ \\t]*(${WORD.source})`, 'g')
const ASSIGNMENT = new RegExp(`\\b(\\w+)=(${WORD.source})`, 'g')
/** Captures the name of a variable, and its default value. */
const EXPANSION = /\$(\w+)|\$\{(\w+)(?::?[-=]([^}]*))?[^}]*\}|\$\([^)]*\)|`[^`]*`|\$[$@*]/
const SHELL_SCRIPT = /\.(sh|bash|sbatch|slurm)$/

export interface ShellCommand {
  /** The job's program and its arguments. */
  words: readonly string[]
  /** Returns the value of one of the job's variables. */
  variable?(name: string): string | undefined
}

export class ShellAppends {
  readonly #journal: Journal
  readonly #command: ShellCommand
  /** The commands and scripts that have been searched. */
  readonly #searched = new Set<string>()
  /** The patterns of the files' names, by their sources. A script may change its folder, so they have none. */
  readonly #names = new Map<string, RegExp>()
  /** The values that each variable may have. */
  readonly #values = new Map<string, Set<string>>()
  #knownCommands = -1

  constructor(journal: Journal, command: ShellCommand) {
    this.#journal = journal
    this.#command = command
  }

  has(file: string): boolean {
    const { commands } = this.#journal
    if (commands.size !== this.#knownCommands) {
      this.#knownCommands = commands.size
      for (const text of [this.#command.words.join(' '), ...commands.keys()]) this.#search(text)
    }
    return this.#names.values().some(pattern => pattern.test(basename(file)))
  }

  #search(command: string): void {
    const texts = this.#withScripts(command).map(text => text.replace(/^\s*#.*/gm, ''))
    for (const [, name, value] of texts.flatMap(text => [...text.matchAll(ASSIGNMENT)]))
      this.#values.set(name!, new Set(this.#values.get(name!)).add(value!))
    for (const [, target] of texts.flatMap(text => [...text.matchAll(TARGET)])) {
      for (const name of this.#expand(target!).map(path => basename(path))) {
        // A name of which nothing is known could be that of any file.
        if (/[^*]/.test(name)) this.#names.set(name, new RegExp(`^${name.split(/\*+/).map(RegExp.escape).join('.*')}$`))
      }
    }
  }

  /** Returns a text and the project's shell scripts that it names, without those that have been searched. */
  #withScripts(text: string): string[] {
    if (this.#searched.has(text)) return []
    this.#searched.add(text)
    const names = new Set(text.split(/[\s;&|()<>"'=]+/).map(word => basename(word)))
    const program = basename(this.#command.words[0] ?? '')
    const scripts = [...this.#journal.bases].flatMap(([file, { bytes }]) => {
      const name = basename(file)
      const isScript = SHELL_SCRIPT.test(name) || (name === program && !name.includes('.'))
      return isScript && names.has(name) && bytes <= MAX_SCRIPT_BYTES ? textOf(file) : []
    })
    return [text, ...scripts.flatMap(script => this.#withScripts(script))]
  }

  /** Returns what a word may stand for, with `*` for each part that only the running shell knows. */
  #expand(word: string, depth = 0): string[] {
    const match = EXPANSION.exec(word)
    if (match === null) return [word.replace(/["']/g, '')]
    const [whole, plain, braced, fallback] = match
    const name = plain ?? braced ?? ''
    const isWholeName = /(^|\/)["']?$/.test(word.slice(0, match.index)) && /^["']?$/.test(word.slice(match.index + whole.length))
    // A part of a name may differ between machines and between the turns of a loop.
    const values = isWholeName && depth < MAX_EXPANSIONS ? [...this.#valuesOf(name), ...(fallback ? [fallback] : [])] : ['*']
    return values.flatMap(value =>
      this.#expand(
        word.replace(whole, () => value),
        depth + Number(isWholeName)
      )
    )
  }

  #valuesOf(name: string): string[] {
    const given = /^\d+$/.test(name) ? this.#command.words[Number(name)] : this.#command.variable?.(name)
    return [...(this.#values.get(name) ?? []), ...(given === undefined ? [] : [given])]
  }
}

function textOf(file: string): string {
  try {
    return readFileSync(file, 'utf8')
  } catch {
    // The job has removed its script.
    return ''
  }
}
