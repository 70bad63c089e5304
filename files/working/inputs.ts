/** Knows the content of what a script was given: the submitted files, earlier results, and what is borrowed from this machine. */
import { realpathSync } from 'node:fs'
import { join, relative } from 'node:path'
import { borrowedTarget, isBorrowed, MAX_COPIED } from '../projects/borrowing.ts'
import type { Entry, Journal, PrivateFolder } from '../projects/index.ts'
import { entryOf, isSameTime } from '../projects/index.ts'
import { MAX_DIGESTED_BYTES, quickDigestOf, stampOf } from '../projects/status.ts'
import { startsWith } from '../snapshots/compare.ts'
import { Snapshot } from '../snapshots/snapshot.ts'
import type { Stored } from '../snapshots/stored.ts'

export class Inputs {
  readonly #journal: Journal
  readonly #folder: PrivateFolder
  readonly #snapshot: () => Snapshot
  #submitted: Promise<Snapshot> | undefined

  constructor(journal: Journal, folder: PrivateFolder, snapshot = () => Snapshot.EMPTY) {
    this.#journal = journal
    this.#folder = folder
    this.#snapshot = snapshot
  }

  /** Whether an entry is still as the script has found it. The files of a checkout may all have one time, which a copy or a move keeps. */
  async isUnchanged(file: string, { type, target, bytes, modified, mode }: Entry): Promise<boolean> {
    const { given, aliases, bases, modes } = this.#journal
    if (type === 'link' && (aliases.has(file) || isBorrowed(target))) return true
    if (mode !== undefined && mode !== (modes.get(file) ?? mode)) return false
    const base = bases.get(file)
    if (type === 'folder') return given.has(file) && (base === undefined || given.get(file) === 0)
    if (!isSameTime(modified, given.get(file))) return false
    if (type === 'link' || base === undefined) return true
    const stamp = stampOf(file) ?? ''
    if (stamp !== base.stamp && !(await this.isStartOf(file, bytes))) return false
    base.stamp = stamp
    return bytes === base.bytes
  }

  isShared(file: string): boolean {
    const { root, shared } = this.#folder
    return shared.some(path => `${file}/`.startsWith(join(root, path, '/')))
  }

  /** Returns the size that a file had when the script got it. It is undefined for a folder or a link. */
  bytesOf(file: string): number | undefined {
    return this.#journal.given.has(file) ? this.#journal.bases.get(file)?.bytes : 0
  }

  /** Whether the first `bytes` of a file are all that the script was given there. */
  async isStartOf(file: string, bytes: number): Promise<boolean> {
    if (bytes !== (this.bytesOf(file) ?? bytes)) return false
    if (bytes === 0) return true
    const { digest } = this.#journal.bases.get(file) ?? {}
    if (digest !== undefined && digest !== quickDigestOf(file, bytes)) return false
    if (digest !== undefined && bytes <= MAX_DIGESTED_BYTES) return true
    const source = (await this.#archived(file)) ?? this.#original(file)
    // If the user has rewritten the original meanwhile, only the digest is left of it.
    if (digest !== undefined && (source === undefined || (source.offset === 0 && quickDigestOf(source.file, bytes) !== digest))) return true
    return source?.entry.type === 'file' && (await startsWith(file, source, bytes))
  }

  /** Returns what to put at a path so that it is as the script has found it, or undefined if there was nothing. */
  async sourceOf(file: string): Promise<Stored | undefined> {
    const { given, borrowed } = this.#journal
    if (!given.has(file) && !borrowed.has(file)) return undefined
    const made = (entry: Pick<Entry, 'type'> & Partial<Entry>): Stored => ({
      entry: { path: '', bytes: 0, modified: 0, ...entry },
      file,
      offset: 0
    })
    const mode = this.#journal.modes.get(file)
    const archived = await this.#archived(file)
    const target = borrowed.has(file) ? archived?.entry.target : undefined
    if (archived !== undefined) return target === undefined ? archived : made({ type: 'link', target: borrowedTarget(target) })
    if (given.get(file) === 0) return made({ type: 'folder', mode })
    // The original may have got lines from this job meanwhile.
    const [local, bytes] = [entryOf(file), this.bytesOf(file)]
    if (local?.type === 'file' && bytes && (await this.isStartOf(file, bytes)))
      return made({ ...local, bytes, mode, modified: given.get(file)! })
    const original = this.#original(file)
    if (original === undefined) return undefined
    const isCopied = given.has(file) && original.entry.bytes <= MAX_COPIED.bytesOfOne
    return isCopied ? original : made({ type: 'link', target: borrowedTarget(original.file) })
  }

  async #archived(file: string): Promise<Stored | undefined> {
    const { cwd, archive } = this.#folder
    const path = relative(cwd, file)
    this.#submitted ??= Snapshot.read(archive === undefined ? [] : [archive])
    return this.#snapshot().files.get(`earlier/${path}`) ?? (await this.#submitted).files.get(path)
  }

  #original(own: string): Stored | undefined {
    const { root, sharedCopies = [], isUploaded } = this.#folder
    const path = own.slice(root.length)
    const shared = sharedCopies.find(copy => `${path}/`.startsWith(join('/', copy.path, '/')))
    if (shared === undefined && isUploaded) return undefined
    let file = shared === undefined ? path : join(shared.local, relative(join('/', shared.path), path))
    try {
      if (this.#journal.borrowed.has(own)) file = realpathSync(file)
      const entry = entryOf(file)
      return entry && { entry, file, offset: 0 }
    } catch {
      // The user has removed it.
      return undefined
    }
  }
}
