/**
 * Recognizes a script's copies of the files that have not travelled, which must stay on their machine too. The journal notes each one, so
 * that the node can give it to the user when the job ends.
 *
 * All such files stay if they are in a copy or an archive of the project's code. A single copy stays only if the script has read the file,
 * and that is neither a model nor an earlier job's result, because the next main trainer may need a checkpoint that has become `best.pt`.
 */
import { existsSync, readdirSync, realpathSync } from 'node:fs'
import { basename, dirname, join } from 'node:path'
import { contains } from '../../common/index.ts'
import { DOWNLOADS, type Entry, entryOf, isSameTime, isSecretName, type Journal, type PrivateFolder } from '../projects/index.ts'
import { ifReachable } from '../projects/listing.ts'
import { quickDigestOf } from '../projects/status.ts'
import { startsWith } from '../snapshots/compare.ts'
import type { Stored } from '../snapshots/stored.ts'
import { isArchive, membersOf } from './secret-results.ts'

const MODEL_FILE = /\.(pt|pth|pth\.tar|ckpt|safetensors|keras|onnx|gguf)$|^tokenizer|(model|weights).*\.(bin|h5)$/i
const MODEL_WORD = /(?<![a-z])(checkpoint|ckpt|model|weights|best|last|latest)(?![a-z])/i
/** A shorter file may equal another by chance. */
const MIN_BYTES = 32
/** A file that is still being copied has at least this much, or nothing. */
const MIN_PARTIAL_BYTES = 4096
/** A copy of the project's code is recognized by this many of its files. */
const MAX_CODE_FILES = 100

export interface PrivateCopiesInit extends PrivateFolder {
  /** Whether this is the user's machine. Any other keeps only the copies of its secrets, because the user would never get the rest. */
  isHome: boolean
  /** Whether a path in the project is a result of an earlier job. */
  isResult(path: string): Promise<boolean>
}

/** Whether this version of a file has been recognized as such a copy. */
export function isWithheld(journal: Journal, file: string, entry = entryOf(file)): boolean {
  return entry?.type === 'file' && isSameTime(entry.modified, journal.withheld.get(file))
}

export class PrivateCopies {
  readonly #journal: Journal
  readonly #init: PrivateCopiesInit
  /** The private files that the script has read, by their sizes and by their names. The journal's first `#indexed` reads are among them. */
  readonly #read = new Map<number | string, Stored[]>()
  #indexed = 0
  /** For each file, the sources and the version of its last comparison. */
  readonly #compared = new Map<string, string>()
  #code: string[] | undefined

  constructor(journal: Journal, init: PrivateCopiesInit) {
    this.#journal = journal
    this.#init = init
  }

  /** The journal must have been read after the entry. */
  async has(file: string, entry: Entry): Promise<boolean> {
    if (entry.type !== 'file' || entry.bytes === 0 || this.#journal.borrowed.size === 0) return false
    if (isWithheld(this.#journal, file, entry)) return true
    this.#indexReads()
    const inCode = this.#sourcesOf(file).flatMap(([top, source]) => (this.#hasCode(path => existsSync(top + path)) ? source : []))
    const read = [entry.bytes, basename(file)].flatMap(key => this.#read.get(key) ?? [])
    const comparison = [entry.bytes, entry.modified, inCode.length, read.length].join()
    if ((inCode.length + read.length === 0 && !isArchive(file)) || this.#compared.get(file) === comparison) return false
    this.#compared.set(file, comparison)
    const isCopy = (await this.#isCopyOf(file, entry, inCode, read)) || (await this.#isPacked(file, entry))
    if (isCopy) this.#journal.add('withheld', file, entry.modified)
    return isCopy
  }

  async #isCopyOf(file: string, { bytes }: Entry, inCode: Stored[], read: Stored[]): Promise<boolean> {
    const digest = quickDigestOf(file, bytes)
    const isSame = async (source: Stored): Promise<boolean> => {
      if (source.entry.bytes !== bytes && bytes < MIN_PARTIAL_BYTES) return false
      // The samples of a data set often have one size.
      if (source.entry.bytes === bytes) source.entry.digest ??= quickDigestOf(source.file, bytes)
      if (source.entry.bytes === bytes && source.entry.digest !== digest) return false
      // The script or the user may have changed or removed the source since.
      return await startsWith(file, source, bytes).catch(() => false)
    }
    for (const source of inCode) if (await isSame(source)) return true
    for (const source of read) if (source.file !== file && (await isSame(source)) && !(await this.#mayFollow(source))) return true
    return false
  }

  async #isPacked(file: string, { bytes }: Entry): Promise<boolean> {
    const [paths, tops] = [new Set<string>(), new Set<string>()]
    const matches = (path: string): boolean => path.endsWith('.py') || this.#sourcesOf(`/${path}`).length > 0
    for await (const { path, size } of membersOf(file, bytes, matches)) {
      paths.add(join('/', path))
      for (const [top, source] of this.#sourcesOf(join('/', path))) {
        if (source.entry.bytes !== size || size === 0) continue
        tops.add(top)
        if (this.#read.get(size)?.some(({ file }) => file === source.file) && !(await this.#mayFollow(source))) return true
      }
    }
    return [...tops].some(top => this.#hasCode(path => paths.has(top + path)))
  }

  /** Returns the private files for which an absolute path would stand in a copy of the project, each after the folder of that copy. */
  #sourcesOf(file: string): [string, Stored][] {
    const { cwd } = this.#init
    const { given, borrowed } = this.#journal
    const start = file.startsWith(`${cwd}/`) ? cwd.length + 1 : 0
    return Array.from(file.matchAll(/\/[^/]+/g)).flatMap(({ index, 0: first }) => {
      const isKnown = index >= start && (given.has(cwd + first) || borrowed.has(cwd + first))
      const source = isKnown ? this.#privateFileAt(cwd + file.slice(index)) : undefined
      return source === undefined || source.file === file ? [] : [[file.slice(0, index), source] as [string, Stored]]
    })
  }

  /** Returns the file to which a path in the private folder leads, if that has not travelled. Its entry has the path in the project. */
  #privateFileAt(own: string): Stored | undefined {
    const { root, cwd, project, sharedCopies = [], isHome } = this.#init
    const file = existsSync(own) ? ifReachable(() => realpathSync.native(own)) : undefined
    const entry = file === undefined ? undefined : entryOf(file)
    if (file === undefined || entry?.type !== 'file') return undefined
    const isLent = this.#journal.borrowed.has(file) && isSameTime(entry.modified, this.#journal.given.get(file))
    // The folder above the root has the stand-in for the repository, and the files that are on their way.
    if (contains(dirname(root), file) && !isLent) return undefined
    const original = isLent ? file.slice(root.length) : file
    const paths = [own.slice(root.length), original]
    if (sharedCopies.some(({ path, local }) => paths.some(other => contains(join('/', path), other) || contains(local, other))))
      return undefined
    const path = contains(project, original) ? original.slice(project.length + 1) : own.slice(cwd.length + 1)
    return isHome || path.split('/').some(isSecretName) ? { entry: { ...entry, path }, file, offset: 0 } : undefined
  }

  #indexReads(): void {
    const { root, project } = this.#init
    const { opened } = this.#journal
    if (opened.size === this.#indexed) return
    for (const real of opened.keys().drop(this.#indexed)) {
      // A borrowed link leads into the user's project.
      const source = this.#privateFileAt(contains(project, real) && !contains(root, real) ? root + real : real)
      if (source === undefined) continue
      for (const key of [source.entry.bytes, basename(source.file)]) {
        if (!this.#read.has(key)) this.#read.set(key, [])
        this.#read.get(key)!.push(source)
      }
    }
    this.#indexed = opened.size
  }

  /** Whether a single copy of a file counts as a result. */
  async #mayFollow({ entry: { path, bytes }, file }: Stored): Promise<boolean> {
    if (path.split('/').some(isSecretName)) return false
    if (bytes < MIN_BYTES || MODEL_FILE.test(basename(path)) || MODEL_WORD.test(basename(path))) return true
    const isInOwnFolder = path.includes('/') && !DOWNLOADS.test(basename(dirname(path)))
    const siblings = (isInOwnFolder && ifReachable(() => readdirSync(dirname(file)))) || []
    return siblings.some(name => MODEL_FILE.test(name)) || (await this.#init.isResult(path))
  }

  /** @param has - gets the paths of submitted Python files, each with a leading slash */
  #hasCode(has: (path: string) => boolean): boolean {
    const { cwd } = this.#init
    const { given, borrowed } = this.#journal
    this.#code ??= [...given.keys()]
      .filter(file => file.endsWith('.py') && file.startsWith(`${cwd}/`) && !borrowed.has(file))
      .map(file => file.slice(cwd.length))
      .sort((a, b) => a.split('/').length - b.split('/').length)
      .slice(0, MAX_CODE_FILES)
    return this.#code.some(has)
  }
}
