import picomatch from 'picomatch'
import { InvalidParametersError, NotFoundError, TooLargeError } from '../../common/index.ts'
import { printable } from '../options.ts'
import type { FileEntry } from './types.ts'

/** The largest number of names that the braces of one pattern may stand for. */
const MAX_EXPANSIONS = 1_000_000
const BRACES = /\{(?:(\d+)\.\.(\d+)|([^{}]*,[^{}]*))\}/
const WILDCARD = /[*?]|\[.+\]/

/** Returns whether `text` contains a wildcard, a list such as `{a,b}` or a range such as `{000..009}`. */
export function isPattern(text: string): boolean {
  return WILDCARD.test(text) || BRACES.test(text)
}

/** Returns whether a file or folder with this name is left out of listings. */
export function isHidden(name: string): boolean {
  return name.startsWith('.') || name === '__MACOSX'
}

/** Orders files by name in UTF-16 code unit order. */
export function byName(a: FileEntry, b: FileEntry): number {
  return a.name < b.name ? -1 : a.name > b.name ? 1 : 0
}

/** A glob pattern that is relative to a folder. A pattern that matches a folder selects all files in it. */
export class Glob {
  /** The names that the pattern spells out without wildcards. Each of them must exist. */
  readonly literals: Set<string>
  /** The text that every matching name starts with. */
  readonly prefix: string
  /** For each alternative that has wildcards: the matcher of the whole name, and those of the parts before the first `**`. */
  private readonly wildcards: { whole: (name: string) => boolean; parts: ((part: string) => boolean)[] }[]
  private readonly literalFolders: Set<string>

  constructor(pattern: string) {
    const alternatives = expandBraces(pattern.replace(/\/+$/, ''))
    this.prefix = pattern.replace(/[*?[{\\].*/s, '')
    this.literals = new Set(alternatives.filter(text => !WILDCARD.test(text)))
    this.literalFolders = new Set([...this.literals].flatMap(name => prefixes(name).slice(0, -1)))
    this.wildcards = alternatives
      .filter(text => WILDCARD.test(text))
      .map(text => {
        const parts = text.split('/')
        return { whole: compile(text), parts: parts.slice(0, parts.includes('**') ? parts.indexOf('**') : undefined).map(compile) }
      })
  }

  get hasWildcards(): boolean {
    return this.wildcards.length > 0
  }

  matches(name: string): boolean {
    return prefixes(name).some(prefix => this.literals.has(prefix) || this.wildcards.some(({ whole }) => whole(prefix)))
  }

  /** Returns whether the folder may contain a file that matches. */
  reaches(folder: string): boolean {
    if (this.literalFolders.has(folder) || this.matches(folder)) return true
    const names = folder.split('/')
    return this.wildcards.some(({ parts }) => names.every((name, depth) => parts[depth]?.(name) ?? true))
  }

  /** @throws NotFoundError if no file was found, or if a name that the pattern spells out is missing, such as one shard of a range */
  checkFound(files: FileEntry[], displayName: string): void {
    if (files.length === 0) throw new NotFoundError(`no file matches '${displayName}'; check the pattern`)
    if (this.literals.size === 0) return
    const found = new Set(files.flatMap(file => prefixes(file.name)))
    const missing = [...this.literals].filter(name => !found.has(name))
    if (missing.length === 0) return
    const names = missing.slice(0, 5).map(printable).join(', ') + (missing.length > 5 ? ` and ${missing.length - 5} more` : '')
    throw new NotFoundError(`'${displayName}' names files that do not exist: ${names}; correct the pattern or add the files`)
  }
}

function compile(pattern: string): (name: string) => boolean {
  if (pattern === '') throw new InvalidParametersError('a glob pattern contains an empty folder name; remove the doubled slash')
  // Parentheses are common in file names, and picomatch would read them as a regular expression.
  return picomatch(pattern.replace(/[()|]/g, '\\$&'), { nobrace: true, noextglob: true, nonegate: true, posix: true })
}

/** Returns `a`, `a/b` and `a/b/c` for `a/b/c`. */
export function prefixes(name: string): string[] {
  const all: string[] = []
  for (let end = name.indexOf('/'); end !== -1; end = name.indexOf('/', end + 1)) all.push(name.slice(0, end))
  all.push(name)
  return all
}

/** Expands lists and ranges as a shell does. A bound with a leading zero pads all numbers to the same width. */
function expandBraces(pattern: string): string[] {
  const expanded: string[] = []
  const pending = [pattern]
  for (let text = pending.pop(); text !== undefined; text = pending.pop()) {
    const match = BRACES.exec(text)
    if (match === null) {
      expanded.push(text)
      continue
    }
    const [whole, from = '', to = '', list] = match
    const items = list?.split(',')
    const count = items?.length ?? Math.abs(Number(to) - Number(from)) + 1
    if (!(expanded.length + pending.length + count <= MAX_EXPANSIONS))
      throw new TooLargeError(`'${printable(pattern)}' stands for more than ${MAX_EXPANSIONS} names; use * or a smaller range`)
    const width = /^0\d/.test(from) || /^0\d/.test(to) ? Math.max(from.length, to.length) : 0
    for (let i = count - 1; i >= 0; i--) {
      const item = items?.[i] ?? String(Math.min(Number(from), Number(to)) + i).padStart(width, '0')
      pending.push(text.slice(0, match.index) + item + text.slice(match.index + whole.length))
    }
  }
  return expanded
}
