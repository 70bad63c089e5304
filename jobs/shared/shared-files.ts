// Takes the files of `--share` to the nodes, through the same content store as a job's other files:
//
// 1. The submitting node groups the files into packs, and hashes those whose files it has not seen with the same size, times and inode. The
//    job's record has only the content id of their manifest.
// 2. A node keeps a copy in `shared/ID` in its state folder. It makes hard links to the packs that an earlier version has, and fetches the
//    others. It unpacks each one, and then serves it from the unpacked files.
// 3. The node writes `shared.json` into the job's folder and starts the worker, which links the copy into the script's private folder.
//
// A check of sizes and times resumes an interrupted copy and finds a script's writes. It misses a program that restores both, but no other
// node accepts such a file.
import { DeadlineError, NotFoundError, pause, rendezvousOrder, repeat, UnreachableError } from '../../common/index.ts'
import { displayName } from '../../files/sharing/index.ts'
import type { AgentContext, LocalJob } from '../agent/local-job.ts'
import { nodesSupporting } from '../compatibility.ts'
import type { JobQueue } from '../queue/job-queue.ts'
import { serves } from '../queue/plan-core.ts'
import type { SharedPath } from '../records.ts'
import type { ContentStore } from '../store/content-store.ts'
import type { Copies } from './copies.ts'
import type { Copy } from './copy.ts'
import { inspect } from './inspect.ts'
import { receiveManifest, receivePacks } from './receive.ts'
import { placeCopies } from './submission.ts'

const MAINTENANCE_INTERVAL_MS = 1000
const RETRY_DELAY_MS = 2000

type SharedFilesInit = AgentContext & { copies: Copies; store: ContentStore; queue: JobQueue }

/** What this node does for the shared files of one job. */
interface Use {
  ended: AbortController
  providing?: Promise<void> | undefined
  /** Whether this node has begun to complete its copies. */
  hasBegun?: boolean
  /** Whether it has looked for copies that it could serve. */
  hasLooked?: boolean
  warnings: Set<string>
}

/** Gives this node the shared files of the jobs that it works for, and serves them to the other nodes until those jobs end. */
export class SharedFiles {
  readonly #init: SharedFilesInit
  readonly #uses = new WeakMap<LocalJob, Use>()

  constructor(init: SharedFilesInit) {
    this.#init = init
  }

  /** Starts to serve copies and to keep spare ones. Returns a function that ends that. */
  start(): () => void {
    const { clock, jobs, copies } = this.#init
    return repeat(clock, MAINTENANCE_INTERVAL_MS, () => {
      for (const job of jobs.values()) {
        if (job.result !== undefined || job.record.shared === undefined) continue
        this.#maintain(job).catch(error => job.result === undefined && this.warn(job, error.message))
      }
      for (const copy of copies.list()) if (!copies.isNeeded(copy)) copy.close()
    })
  }

  /**
   * Checks and completes this node's copies of a job's shared files. It waits for as long as no live node has them.
   *
   * @throws TooLargeError if the disk has no room, or any error once the job has ended
   */
  provide(job: LocalJob): Promise<void> {
    const use = this.#useOf(job)
    const provideAll = async (shared: SharedPath[]): Promise<void> => {
      for (const path of shared) await this.#provide(job, path, AbortSignal.any([use.ended.signal, this.#init.stopping]))
      await placeCopies(this.#init.copies, job.folder, shared)
    }
    use.hasBegun = true
    use.providing ??= provideAll(job.record.shared ?? []).finally(() => {
      use.providing = undefined
    })
    return use.providing
  }

  /** Ends the transfers of a job that has ended, and warns if its script has changed a copy. */
  async finish(job: LocalJob): Promise<void> {
    const use = this.#uses.get(job)
    use?.ended.abort()
    if (!use?.hasBegun || use.providing !== undefined) return
    await this.#forEachCopy(job, copy => this.#inspect(job, copy)).catch(error =>
      this.warn(job, `the shared files cannot be checked: ${error.message}`)
    )
  }

  /** Undoes {@link finish}. */
  reopen(job: LocalJob): void {
    this.#uses.delete(job)
  }

  async #maintain(job: LocalJob): Promise<void> {
    const use = this.#useOf(job)
    if (use.hasBegun) return
    if (this.#keepsSpareCopy(job)) return await this.provide(job)
    if (use.hasLooked) return
    use.hasLooked = true
    await this.#forEachCopy(job, copy => copy.check())
  }

  /** One node besides the submitter fetches the files even without a worker, so that a queued or small job survives the submitter. */
  #keepsSpareCopy({ record, scheduling }: LocalJob): boolean {
    const slots = this.#init.queue.slots().filter(slot => !slot.drained && serves(slot, { ...scheduling, requires: record.requires }))
    const others = new Set(slots.map(slot => slot.node).filter(node => node !== record.submitter))
    return rendezvousOrder(record.shared![0]!.path, [...others])[0] === this.#init.mesh.peer
  }

  async #provide(job: LocalJob, shared: SharedPath, signal: AbortSignal): Promise<void> {
    const { copies, store, mesh, clock } = this.#init
    const holders = () => nodesSupporting(mesh, job.record.requires, { withClients: true })
    const isBackground = () => [...this.#init.jobs.values()].some(other => other.result === undefined && other.group !== undefined)
    const reception = { store, holders, isBackground, signal }
    const log = (message: string) => job.add({ type: 'log', level: 'info', message, node: mesh.peer })
    for (;;) {
      try {
        return await copies.use(shared, job.record.owner, async copy => {
          await receiveManifest(copy, reception)
          await receivePacks(copies, copy, await this.#inspect(job, copy), reception, log)
        })
      } catch (error) {
        // A node that has lost power counts as alive for some seconds.
        if (signal.aborted || ![NotFoundError, UnreachableError, DeadlineError].some(type => error instanceof type)) throw error
        const remedy = `start one that had it, such as ${job.record.submitter}, or submit the job again with --share`
        this.warn(job, `waiting for ${displayName(shared.path)}, because no live node has all of it; ${remedy}`)
        await pause(clock, RETRY_DELAY_MS, signal)
      }
    }
  }

  /** Works on those of a job's copies that this node has. */
  async #forEachCopy({ record }: LocalJob, work: (copy: Copy) => Promise<unknown>): Promise<void> {
    const { copies } = this.#init
    await copies.loaded
    for (const shared of record.shared ?? []) if (copies.find(shared)?.hasManifest) await copies.use(shared, record.owner, work)
  }

  #inspect(job: LocalJob, copy: Copy) {
    return inspect(this.#init.copies, copy, job.folder, message => this.warn(job, message))
  }

  /** Adds a warning to a job's log, once. */
  warn(job: LocalJob, message: string): void {
    const { warnings } = this.#useOf(job)
    if (warnings.has(message) || this.#init.stopping.aborted) return
    warnings.add(message)
    job.add({ type: 'log', level: 'warn', message, node: this.#init.mesh.peer })
  }

  #useOf(job: LocalJob): Use {
    if (!this.#uses.has(job)) this.#uses.set(job, { ended: new AbortController(), warnings: new Set() })
    return this.#uses.get(job)!
  }
}
