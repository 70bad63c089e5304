/** Notices when native code or another program writes through a borrowed link. */
import { existsSync, statSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { childrenOf, isBorrowed, isSameTime, type Journal } from '../projects/index.ts'
import { ifReachable, targetOf } from '../projects/listing.ts'

/** Every snapshot looks at this many links, and a thorough search at this many files, also in linked folders. */
const MAX_FILES = { quick: 2000, thorough: 100_000 }
/** Thorough searches may take this long together, and this share of the job's time. */
const SEARCH_TIME = { ms: 1000, share: 0.01 }

export class ChangedOriginals {
  readonly #journal: Journal
  readonly #since = Date.now()
  #spentMs = 0

  constructor(journal: Journal) {
    this.#journal = journal
  }

  /** Returns the paths in the private folder whose originals have changed since they were borrowed. The shallowest are looked at first. */
  async find(isThorough: boolean): Promise<string[]> {
    const started = Date.now()
    const leftMs = isThorough ? SEARCH_TIME.ms + SEARCH_TIME.share * (started - this.#since) - this.#spentMs : 0
    const changed: string[] = []
    const folders: string[] = []
    let count = 0
    const goesOn = (): boolean => ++count <= MAX_FILES.quick || (count <= MAX_FILES.thorough && Date.now() - started < leftMs)
    for (const [file, modified] of this.#journal.borrowed) {
      if (modified === 0 || this.#journal.given.has(file)) continue
      if (!goesOn()) break
      // The script may have removed the link, or the user the original.
      const found = ifReachable(() => statSync(file))
      if (found === undefined || !isBorrowed(targetOf(file))) continue
      if (!isSameTime(found.mtimeMs, modified)) changed.push(file)
      if (found.isDirectory() && isThorough) folders.push(file)
    }
    for (const folder of folders) {
      for (const child of goesOn() ? await childrenOf(folder, MAX_FILES.thorough) : []) {
        const file = join(folder, child.name)
        if (child.isDirectory()) folders.push(file)
        else if (goesOn() && (ifReachable(() => statSync(file))?.ctimeMs ?? 0) > this.#since) changed.push(file)
      }
    }
    if (isThorough) this.#spentMs += Date.now() - started
    return changed.filter(file => !isInRunFolder(file, dirname(this.#journal.path)))
  }
}

/** The command writes to its run's folder, which may be in a linked one. */
function isInRunFolder(path: string, work: string): boolean {
  const isRunFolder = ['config.json', 'metrics.jsonl', 'tensorboard'].every(name => existsSync(join(path, name)))
  return path.length > work.length && (isRunFolder || isInRunFolder(dirname(path), work))
}
