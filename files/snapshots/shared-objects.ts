/** Puts the objects of a snapshot into a folder as hard links, which take no room and no time. The node notices if one is then edited. */
import { statSync } from 'node:fs'
import { linkIfAlike } from '../../system/disk/index.ts'
import { usualModeOf } from '../projects/attributes.ts'
import { isSameVersion } from '../projects/entry.ts'
import { entryOf } from '../projects/listing.ts'
import { quickDigestOf } from '../projects/status.ts'
import { isObject } from './names.ts'
import type { Stored } from './stored.ts'

export class SharedObjects {
  readonly #hasEnded: boolean
  /** A node stores equal files as one. In the folder, an edit of one of them must not change the other. */
  readonly #usedInodes: Set<string>

  /**
   * @param hasEnded - whether the job has ended, so that its script writes no more
   * @param usedInodes - the `inode` of each of the job's files that the folder has already
   */
  constructor(hasEnded: boolean, usedInodes: Iterable<string> = []) {
    this.#hasEnded = hasEnded
    this.#usedInodes = new Set(usedInodes)
  }

  /** Makes `target` a further name of a version's object. Returns false if the caller has to make a copy. */
  async link({ entry, file, isScriptsFile }: Stored, target: string): Promise<boolean> {
    if (!isObject(file) || (isScriptsFile && !this.#hasEnded) || !isSameVersion(entryOf(file), entry)) return false
    const { dev, ino } = statSync(file, { bigint: true })
    const inode = `${dev}-${ino}`
    if (this.#usedInodes.has(inode) || quickDigestOf(file, entry.bytes) !== entry.digest) return false
    if (!(await linkIfAlike(file, target, entry.mode ?? usualModeOf(entry)))) return false
    this.#usedInodes.add(inode)
    return true
  }
}
