import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { Clock } from '../../common/index.ts'
import { snapshotOf } from '../../files/snapshots/names.ts'
import { hashNoteOf } from '../../system/disk/index.ts'
import { keptNames } from '../abandoned-checkpoints.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { TRUNK } from '../branch-lineage.ts'
import { checkpointFiles, checkpointOf, isSplitCheckpoint, STATE_FILE } from '../checkpoint-names.ts'
import type { ContentStore } from '../store/content-store.ts'
import { isTrainedPiece } from '../tensor-names.ts'
import { completeCheckpoints } from './offers.ts'

/** How many of a job's newest checkpoints a node offers while the job runs, and after it has ended. */
const OFFERED_CHECKPOINTS = 4
const OFFERED_CHECKPOINTS_ENDED = 1
/** How many complete checkpoints of a split model are offered while its job runs. They are large. */
const OFFERED_SPLIT_CHECKPOINTS = 2
/** A checkpoint is kept this long after it became old or was last read, because a client or trainer may be about to copy it. */
const GRACE_PERIOD_MS = 60_000
/** What is left of that time for the old files that a node finds at its start. */
const GRACE_AFTER_RESTART_MS = 10_000
/** A script's checkpoint or snapshot of this size is deleted soon after the next one is complete, because its state is on disk three times. */
export const LARGE_FILE_BYTES = 8 * 2 ** 20
/** Such a file is kept this long after it became old, for a node that has yet to hear of the next one. */
const LARGE_GRACE_PERIOD_MS = 2000
/** A worker that has been given the path of such a file has this long to start, and then reads at least this fast. */
const OPENING_MS = 5000
const MIN_READ_BYTES_PER_MS = 20_000

type Versions = Pick<LocalJob, 'files' | 'result' | 'oldestKept' | 'snapshotChain'> &
  Partial<Pick<LocalJob, 'outline' | 'branch' | 'isHeldElsewhere'>>

/**
 * Returns the oldest checkpoint that the job of a split model keeps. A node cannot tell that from its own files, because it may hold only
 * some parts, and the others may never be written. It also keeps the newest one that would survive the loss of a node.
 *
 * @param holdings - the names of the files on each live node
 */
export function oldestKept(holdings: readonly ReadonlySet<string>[], hasEnded: boolean): string | undefined {
  const all = new Set(holdings.flatMap(names => [...names]))
  const complete = completeCheckpoints(all)
  const isCopied = (name: string) => holdings.filter(names => names.has(name)).length > 1
  const newestCopied = complete.findIndex(checkpoint => checkpointFiles(checkpoint, all).every(isCopied))
  return complete[Math.max((hasEnded ? OFFERED_CHECKPOINTS_ENDED : OFFERED_SPLIT_CHECKPOINTS) - 1, newestCopied)]
}

/** Whether a file belongs to a checkpoint or a snapshot that is too old for this node to offer. */
export function isOld(job: Versions, name: string): boolean {
  return oldFileTest(job)(name)
}

/** Returns {@link isOld} for the job's present files. It reads their list once, so use it to test many names. */
export function oldFileTest(job: Versions): (name: string) => boolean {
  if (job.isHeldElsewhere && job.result?.state === 'done') return name => unitOf(name) !== undefined
  const { snapshotChain: chain = [] } = job
  // A manifest arrives long before its state, and must not displace the last checkpoint that can be used.
  const complete = completeCheckpoints(keptNames(job.files.values()))
  const offered = job.result === undefined ? OFFERED_CHECKPOINTS : OFFERED_CHECKPOINTS_ENDED
  const oldestOffered = complete.find((other, i) => i + 1 === offered || isShortLived(job, `checkpoints/${other}/${STATE_FILE}`))
  return name => {
    if (snapshotOf(name) !== undefined) return name < (chain.at(-1) ?? '') && !chain.includes(name)
    const checkpoint = checkpointOf(name)
    // After a return to an earlier step, a job's last checkpoint may not be the one with the highest step.
    const isLast = checkpoint === job.result?.checkpoint && (job.result?.branch ?? TRUNK) === (job.branch ?? TRUNK)
    if (checkpoint === undefined || isLast) return false
    return checkpoint < ((isSplitCheckpoint(checkpoint) ? job.oldestKept : oldestOffered) ?? '')
  }
}

/** Whether a local file is deleted within seconds once it is old. */
export function isShortLived(job: Versions, name: string): boolean {
  return job.outline?.runsScript === true && (job.files.get(name)?.bytes ?? 0) >= LARGE_FILE_BYTES
}

interface Use {
  readers: number
  readAt: number
  oldSince?: number
}

/** Returns what is deleted as a whole if a file is old: the folder of its checkpoint, or the file of a snapshot or of a model's piece. */
function unitOf(name: string): string | undefined {
  const checkpoint = checkpointOf(name)
  if (checkpoint !== undefined) return `checkpoints/${checkpoint}`
  return snapshotOf(name) !== undefined || isTrainedPiece(name) ? name : undefined
}

/** Deletes the checkpoints and snapshots that this node no longer offers, except while they are being read. */
export class OldVersions {
  readonly #store: Pick<ContentStore, 'isBeingRead' | 'remove'>
  readonly #clock: Clock
  readonly #uses = new WeakMap<LocalJob, Map<string, Use>>()

  constructor(clock: Clock, store: Pick<ContentStore, 'isBeingRead' | 'remove'>) {
    this.#store = store
    this.#clock = clock
  }

  /** Protects the checkpoint or snapshot that contains the file `name` from deletion. Returns a function that ends the protection. */
  hold(job: LocalJob, name: string): () => void {
    const unit = unitOf(name)
    if (unit === undefined) return () => {}
    const use = this.#use(job, unit)
    use.readers++
    return () => {
      use.readers--
      use.readAt = this.#clock.now()
    }
  }

  /** Call it when a node has found a job's files at its start. One that restarts every minute would otherwise never delete any. */
  noteRestart(job: LocalJob): void {
    const oldSince = this.#clock.now() - GRACE_PERIOD_MS + GRACE_AFTER_RESTART_MS
    const old = Map.groupBy([...job.files.keys()].filter(oldFileTest(job)), name => unitOf(name)!)
    for (const [unit, names] of old) if (!names.some(name => isShortLived(job, name))) this.#use(job, unit).oldSince ??= oldSince
  }

  async remove(job: LocalJob): Promise<void> {
    const now = this.#clock.now()
    const old = [...job.files.keys()].filter(oldFileTest(job))
    for (const [unit, names] of Map.groupBy(old, name => unitOf(name)!)) {
      const use = this.#use(job, unit)
      use.oldSince ??= now
      const blocks = names.flatMap(name => job.files.get(name) ?? [])
      const readingMs = OPENING_MS + blocks.reduce((sum, block) => sum + block.bytes, 0) / MIN_READ_BYTES_PER_MS
      const keptUntil = names.some(name => isShortLived(job, name))
        ? Math.max(use.oldSince + LARGE_GRACE_PERIOD_MS, use.readAt + readingMs)
        : Math.max(use.oldSince, use.readAt) + GRACE_PERIOD_MS
      if (use.readers > 0 || now < keptUntil || blocks.some(block => this.#store.isBeingRead(block))) continue
      for (const name of names) {
        job.files.delete(name)
        this.#store.remove(join(job.folder, name))
      }
      this.#uses.get(job)?.delete(unit)
      await rm(join(job.folder, unit), { recursive: true, force: true })
      await rm(hashNoteOf(join(job.folder, unit)), { force: true })
    }
  }

  #use(job: LocalJob, unit: string): Use {
    const uses = this.#uses.get(job) ?? new Map<string, Use>()
    this.#uses.set(job, uses)
    const use = uses.get(unit) ?? { readers: 0, readAt: Number.NEGATIVE_INFINITY }
    uses.set(unit, use)
    return use
  }
}
