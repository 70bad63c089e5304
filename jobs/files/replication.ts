// Keeps copies of a job's files on other nodes. A job is done when a second node has a copy of its model, or when none has tried to fetch
// it for 25 seconds. A script that has written 8 MiB or more of results on the submitting node does not wait for that copy. `mesh leave`
// and `mesh drain` wait for it instead, but a node that is stopped waits only five seconds.
import { readdir } from 'node:fs/promises'
import { setTimeout as sleep } from 'node:timers/promises'
import pLimit from 'p-limit'
import { NotFoundError, rendezvousOrder } from '../../common/index.ts'
import { snapshotChain, snapshotOf } from '../../files/snapshots/names.ts'
import type { MeshRecord, Priority } from '../../mesh/index.ts'
import { keptNames } from '../abandoned-checkpoints.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { checkpointOf, isSplitCheckpoint } from '../checkpoint-names.ts'
import type { Block } from '../records.ts'
import type { Fetcher } from './fetcher.ts'
import { partialFolderOf } from './file-store.ts'
import type { FilesInit, Holdings } from './holdings.ts'
import { keepersOf, mayKeep } from './keepers.ts'
import { heldFiles } from './listing.ts'
import type { Mirrors } from './mirrors.ts'
import { completeCheckpoints, liveOffers, offersOf, readOffer } from './offers.ts'
import { oldFileTest } from './old-versions.ts'

/** The number of nodes that keep a copy of each file. */
const COPIES = 3
/** How long to wait for a replica while no node is fetching the files. */
const REPLICA_IDLE_TIMEOUT_MS = 25_000
/** The shortest and longest interval at which a node looks for a replica. A script may be waiting, and small files arrive at once. */
const MIN_POLL_MS = 10
const MAX_POLL_MS = 200
/** The delay before an unfinished copy is tried again. It grows while the cause is not a missing holder, as on a full disk. */
const RETRY_DELAY_MS = 2000
const MAX_RETRY_DELAY_MS = 600_000
const PARALLEL_FILES = 32

/** Each group of a job's files is copied by itself, so that a result never waits for a large checkpoint. */
const GROUPS = ['results', 'snapshots', 'checkpoints', 'inputs'] as const
type Group = (typeof GROUPS)[number]

interface Progress {
  copying: Set<Group>
  /** The groups for which an offer has arrived since their last copy began. */
  outdated: Set<Group>
  /** The transfers in progress, each with its group. */
  transfers: Set<{ group: Group; cid: string; cancel: AbortController }>
  retry?: NodeJS.Timeout
  retryDelayMs: number
}

/**
 * Keeps replicas of the files that other nodes offer.
 *
 * A node finishes the version of a checkpoint or snapshot that it has begun, and then skips to the newest. So it gets whole versions even
 * if a script saves faster than the link copies. It skips at once if the job has ended, or if it has a mirror of the newest checkpoint.
 */
export class Replication {
  readonly #init: FilesInit
  readonly #holdings: Holdings
  readonly #fetcher: Fetcher
  readonly #mirrors: Mirrors
  readonly #progress = new WeakMap<LocalJob, Progress>()

  constructor(init: FilesInit, holdings: Holdings, fetcher: Fetcher, mirrors: Mirrors) {
    this.#init = init
    this.#holdings = holdings
    this.#fetcher = fetcher
    this.#mirrors = mirrors
  }

  onOffer({ key, payload, author }: MeshRecord): void {
    const { mesh, jobs, logger } = this.#init
    const job = jobs.get(key.slice(0, key.indexOf('/')))
    if (job === undefined || author === mesh.peer) return
    try {
      if (readOffer(payload, job.kind).length > 0 && this.replicates(job, author)) this.update(job)
    } catch (error) {
      logger.warn(`the files that node ${author} offers were not copied: ${(error as Error).message}`)
    }
  }

  /** Call it when a `job-control` record has arrived, which may be a job's result. */
  onControl(key: string): void {
    const job = this.#init.jobs.get(key.slice(0, key.indexOf('/')))
    if (job !== undefined) this.#cancelReplaced(job)
  }

  #cancelReplaced(job: LocalJob): void {
    for (const [group, transfers] of Map.groupBy(this.#progress.get(job)?.transfers ?? [], ({ group }) => group)) {
      const mayCancel = group === 'checkpoints' || (group === 'snapshots' && job.result !== undefined)
      const wanted = mayCancel ? this.#wanted(job, group) : []
      if (!wanted.some(block => job.result !== undefined || this.#mirrors.has(job, block))) continue
      for (const { cid, cancel } of transfers) if (!wanted.some(block => block.cid === cid)) cancel.abort()
    }
  }

  /** Fetches a file, unless a newer version replaces it meanwhile. @throws NotFoundError if one does, or if no live node holds the file */
  async fetch(job: LocalJob, block: Block, priority: Priority): Promise<string> {
    const { transfers } = this.#progressOf(job)
    const transfer = { group: groupOf(job, block.name), cid: block.cid, cancel: new AbortController() }
    const { signal } = transfer.cancel
    transfers.add(transfer)
    try {
      await this.#mirrors.settled(job, block, signal)
      signal.throwIfAborted()
      return await this.#fetcher.fetch(job, block, { priority, signal })
    } catch (error) {
      throw signal.aborted ? new NotFoundError(`${block.name} has been replaced`) : error
    } finally {
      transfers.delete(transfer)
    }
  }

  /** Continues the copies that a restart or a failure has interrupted, and deletes the partial files that are no longer needed. */
  async resume(job: LocalJob): Promise<void> {
    const { mesh, store } = this.#init
    const folder = partialFolderOf(job.folder)
    if ((await readdir(folder).catch(() => [])).length === 0) return
    const offered = offersOf(mesh, job).flatMap(({ blocks }) => blocks)
    const isOld = oldFileTest(job)
    const missing = offered.filter(({ name }) => !job.files.has(name) && !isOld(name))
    await store.sweep(folder, cid => missing.some(block => block.cid === cid))
    this.#retryLater(job)
  }

  /**
   * Waits until one of `nodes` (by default, any other node) has all of these files or a later version. It gives up when no copy has been
   * under way for some time. Returns whether one has them.
   *
   * @param givesWay - whether the copy still gives way to other traffic
   */
  async copied(job: LocalJob, names: readonly string[], nodes?: readonly string[], givesWay = false): Promise<boolean> {
    const { mesh, store, closed } = this.#init
    // A node may first have to finish an earlier version.
    const groups = new Set(names.map(name => groupOf(job, name)))
    const awaited = [...job.files.values()].filter(({ name }) => groups.has(groupOf(job, name)))
    let activeAt = performance.now()
    for (let pollMs = MIN_POLL_MS; ; pollMs = Math.min(MAX_POLL_MS, pollMs + 1)) {
      const others = keepersOf(mesh, job).filter(peer => peer !== mesh.peer && job.isOnBranch(peer))
      const live = others.filter(peer => nodes?.includes(peer) ?? true)
      if (offersOf(mesh, job).some(({ holder, blocks }) => live.includes(holder) && covers(job, blocks, names))) return true
      for (const block of awaited.filter(block => store.isBeingRead(block))) {
        if (!givesWay) store.markAwaited(block)
        activeAt = performance.now()
      }
      if (closed.aborted || !live.some(peer => store.hasRoom(peer)) || performance.now() - activeAt > REPLICA_IDLE_TIMEOUT_MS) return false
      await sleep(pollMs)
    }
  }

  /** Whether rendezvous hashing selects this node to copy a holder's files. */
  replicates(job: LocalJob, holder: string): boolean {
    const { mesh } = this.#init
    const others = keepersOf(mesh, job).filter(peer => peer !== holder)
    const order = rendezvousOrder(`${job.record.job}/files`, others)
    return order.slice(0, COPIES - 1).includes(mesh.peer)
  }

  /** Copies what this node should hold and lacks. */
  update(job: LocalJob): void {
    this.#cancelReplaced(job)
    const { copying, outdated } = this.#progressOf(job)
    for (const group of GROUPS) {
      outdated.add(group)
      if (!copying.has(group)) void this.#keepUp(job, group)
    }
  }

  async #keepUp(job: LocalJob, group: Group): Promise<void> {
    const { copying, outdated } = this.#progressOf(job)
    copying.add(group)
    try {
      await this.#holdings.discovered(job)
      while (outdated.delete(group) && this.#isKnown(job)) await this.#copy(job, group)
    } catch (error) {
      this.#init.logger.warn(`the ${group} of job ${job.record.job} were not copied: ${(error as Error).message}`)
    } finally {
      copying.delete(group)
    }
  }

  async #copy(job: LocalJob, group: Group): Promise<void> {
    const { jobs, logger, closed } = this.#init
    const wanted = this.#wanted(job, group)
    if (wanted.length === 0) return
    const progress = this.#progressOf(job)
    const failures: Error[] = []
    // The files of one version start together, because a holder keeps an old file only while it is being read.
    await pLimit(PARALLEL_FILES).map(wanted, block =>
      this.fetch(job, block, 'background').catch(error => {
        logger.debug(`cannot copy ${block.name}: ${error.message}`)
        // The retry also deletes the partial file of a version that has been replaced.
        failures.push(error)
      })
    )
    if (closed.aborted) return
    const mayPersist = failures.some(error => !(error instanceof NotFoundError))
    progress.retryDelayMs = mayPersist ? Math.min(MAX_RETRY_DELAY_MS, 2 * progress.retryDelayMs) : RETRY_DELAY_MS
    if (failures.length > 0) this.#retryLater(job)
    // The job may have ended or been deleted during the transfer.
    if (job.result !== undefined) await this.#holdings.removeSecrets(job)
    if (!jobs.has(job.record.job)) return await this.#holdings.forget(job)
    if (failures.length === wanted.length) return
    this.#holdings.announce(job)
    this.#holdings.removeOld(job)
    await this.#mirrors.removeUsed(job)
  }

  /** Returns the files of a group that this node lacks, without superseded versions. */
  #wanted(job: LocalJob, group: Group): Block[] {
    const { mesh } = this.#init
    const offers = liveOffers(mesh, job)
    // A peer's offer never replaces a local file, and never brings back a file that this node has deleted.
    const isMissing = ({ name }: Block) => groupOf(job, name) === group && !job.files.has(name)
    const missing = offers.filter(o => o.blocks.some(isMissing) && this.replicates(job, o.holder)).flatMap(o => o.blocks.filter(isMissing))
    if (missing.length === 0) return []
    this.#holdings.updateOldestKept(job)
    const files = heldFiles(mesh, job)
    const held = [...files.keys()]
    const chain = snapshotChain(held)
    const [newest = ''] = completeCheckpoints(held)
    // Each part of a split model needs two copies of the same version, so a node also takes the one that another has completed.
    const completed = offers.map(({ blocks }) => completeCheckpoints(blocks.map(block => block.name))[0])
    const isCurrent = (name: string) => {
      const checkpoint = checkpointOf(name)
      if (checkpoint !== undefined) return checkpoint >= newest || (isSplitCheckpoint(checkpoint) && completed.includes(checkpoint))
      if (group === 'snapshots') return chain.includes(name)
      return job.result === undefined ? mayKeep(mesh, job, mesh.peer, name) : !job.kind.secretFiles?.includes(name)
    }
    const byName = new Map(missing.map(block => [block.name, checkpointOf(block.name) ? (files.get(block.name) ?? block) : block]))
    const isOld = oldFileTest(job)
    return [...byName.values()].filter(({ name }) => held.includes(name) && isCurrent(name) && !isOld(name))
  }

  #retryLater(job: LocalJob): void {
    const progress = this.#progressOf(job)
    progress.retry ??= setTimeout(() => {
      progress.retry = undefined
      if (!this.#isKnown(job)) return
      this.update(job)
      this.resume(job).catch(error => this.#init.logger.warn(`cannot resume the copies of job ${job.record.job}: ${error.message}`))
    }, progress.retryDelayMs).unref()
  }

  #isKnown(job: LocalJob): boolean {
    return !this.#init.closed.aborted && !job.isChangingBranch && this.#init.jobs.get(job.record.job) === job
  }

  #progressOf(job: LocalJob): Progress {
    if (!this.#progress.has(job))
      this.#progress.set(job, { copying: new Set(), outdated: new Set(), transfers: new Set(), retryDelayMs: RETRY_DELAY_MS })
    return this.#progress.get(job)!
  }
}

function groupOf(job: LocalJob, name: string): Group {
  if (snapshotOf(name) !== undefined) return 'snapshots'
  if (checkpointOf(name) !== undefined) return 'checkpoints'
  return job.kind.resultFiles.test(name) ? 'results' : 'inputs'
}

/** Whether an offer has each of these files, or a complete later version of it. */
function covers(job: LocalJob, offer: readonly Block[], names: readonly string[]): boolean {
  const kept = new Set(keptNames([...job.files.values(), ...offer]))
  const offered = offer.map(block => block.name).filter(name => kept.has(name))
  const [newestCheckpoint = ''] = completeCheckpoints(offered)
  const newestSnapshot = snapshotChain(offered).at(-1) ?? ''
  return names.every(name => {
    if (snapshotOf(name) !== undefined) return newestSnapshot >= name
    const checkpoint = checkpointOf(name)
    return offered.includes(name) || (checkpoint !== undefined && newestCheckpoint > checkpoint)
  })
}
