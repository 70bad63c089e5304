/**
 * Lets a snapshot's small files pass its large ones. They are in the archives, which a node can fetch without their objects, so a script
 * gets them while the snapshot is still incomplete. They outlast their machine, too.
 */
import { merge } from '../merge/merge.ts'
import { isSameRevision } from '../merge/plan-core.ts'
import { isObject } from '../snapshots/names.ts'
import type { Snapshot } from '../snapshots/snapshot.ts'
import type { Stored } from '../snapshots/stored.ts'
import type { AwaitedFiles } from './awaited-files.ts'
import type { Checkout } from './checkout.ts'

export class SmallFiles {
  readonly #checkout: Checkout
  /** The newest snapshot of which only the archives are here. */
  #partial: Snapshot | undefined
  /** The paths that are ahead of the folders' snapshot, each with the id of its own. That is empty if it is no longer expected. */
  readonly #placed = new Map<string, string>()
  #isGivenUp = false

  constructor(checkout: Checkout) {
    this.#checkout = checkout
  }

  /** Ends the script's wait for the small files of a snapshot. */
  async place(partial: Snapshot, awaited: AwaitedFiles): Promise<void> {
    const { journal, snapshot } = this.#checkout
    if (partial.id <= snapshot.id) return
    this.#partial = partial
    this.#isGivenUp = false
    const due = awaited.list().flatMap(({ entry, file, snapshot: id }) => {
      const stored = id <= partial.id ? partial.working.get(entry.path) : undefined
      // If the rest is lost, only a snapshot can give a trainer that restarts the earlier version.
      const canReturn = snapshot.files.has(entry.path) || !(journal.given.has(file) || journal.borrowed.has(file))
      return stored !== undefined && isSmall(stored) && canReturn ? stored : []
    })
    await this.#merge(due)
    for (const { entry } of due) {
      this.#placed.set(entry.path, partial.id)
      awaited.release(this.#checkout.fileOf(entry.path))
    }
  }

  /** Whether a path has a later version than a snapshot. */
  isAhead(path: string, id: string): boolean {
    return (this.#placed.get(path) ?? '') > id
  }

  /** Returns the paths that must now follow a snapshot which has arrived, even if that has not changed them. */
  overtake(id: string): Set<string> {
    if (this.#isGivenUp || id >= (this.#partial?.id ?? '')) this.#partial = undefined
    const paths = new Set(this.#placed.keys().filter(path => !this.isAhead(path, id)))
    for (const path of paths) this.#placed.delete(path)
    return paths
  }

  /** Says that a snapshot will not arrive. The next main trainer may give its own a lower id. */
  giveUp(id: string): void {
    this.#isGivenUp ||= id >= (this.#partial?.id ?? '')
    for (const [path, own] of this.#placed) if (own <= id) this.#placed.set(path, '')
  }

  /** Makes the small files of a lost snapshot this script's own, so that the next one has them. */
  async salvage(): Promise<void> {
    const { snapshot, unsaved, fileOf } = this.#checkout
    const isNew = ({ entry }: Stored): boolean => !isSameRevision(entry, snapshot.working.get(entry.path)?.entry)
    const files = [...(this.#partial?.working.values() ?? [])].filter(stored => isSmall(stored) && isNew(stored))
    await this.#merge(files)
    for (const { entry } of files) unsaved.add(fileOf(entry.path))
    this.#partial = undefined
    this.#placed.clear()
  }

  #merge(files: readonly Stored[]): Promise<void> {
    return merge(this.#checkout, new Map(files.map(stored => [stored.entry.path, stored])), 'newer')
  }
}

function isSmall({ entry, file, head = [] }: Stored): boolean {
  return entry.type === 'file' && ![file, ...head.map(extent => extent.file)].some(isObject)
}
