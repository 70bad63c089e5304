import { orTimeout } from '../../common/index.ts'
import { isFinal, type JobStatus } from '../../node/service-types.ts'
import type { JobValues, LoggedValue } from '../api-types.ts'
import type { Histories } from './histories.ts'

/** How long a request waits before it gets the jobs that have been read so far. */
const WAIT_MS = 1000
const RETRY_MS = 60_000

interface Entry {
  values?: LoggedValue[]
  /** The job's version and the live nodes when it was read. A node that returns may have events that were missing. */
  read?: { version: string; nodes: Set<string> }
  retryAt?: number
}

/** A run folder can be resumed or replaced under the same id. */
const versionOf = ({ step, finished }: JobStatus): string => `${step} ${finished}`

/** Finds the last values that scripts have logged. Finished jobs are read one at a time, and only those values are kept of them. */
export class LastValues {
  readonly #histories: Histories
  #entries = new Map<string, Entry>()
  #reading: Promise<void> | undefined

  constructor(histories: Histories) {
    this.#histories = histories
  }

  /**
   * @param jobs - all jobs, oldest first
   * @param nodes - the peer ids of the live nodes
   */
  async of(jobs: JobStatus[], nodes: Set<string>): Promise<JobValues[]> {
    const scripts = jobs.filter(({ spec }) => spec.scriptArgs !== undefined)
    this.#entries = new Map(scripts.map(({ job }) => [job, this.#entries.get(job) ?? {}]))
    this.#reading ??= this.#readFinished(scripts, nodes).finally(() => {
      this.#reading = undefined
    })
    const begun = scripts.filter(({ state, step }) => !isFinal(state) && (state !== 'waiting' || step > 0))
    // `Histories` logs why a job cannot be read, and that must not hide the other jobs.
    await orTimeout<unknown>(Promise.allSettled([this.#reading, ...begun.map(({ job }) => this.#readRunning(job))]), WAIT_MS, () => {})
    return [...this.#entries].flatMap(([job, { values }]) => (values === undefined ? [] : [{ job, values }]))
  }

  async #readRunning(job: string): Promise<void> {
    const { history, loading } = await this.#histories.get(job)
    if (!loading) this.#entries.set(job, { values: history.lastValues() })
  }

  async #readFinished(jobs: JobStatus[], nodes: Set<string>): Promise<void> {
    for (const job of jobs.filter(({ state }) => isFinal(state)).reverse()) {
      const entry = this.#entries.get(job.job)
      if (entry === undefined || Date.now() < (entry.retryAt ?? 0)) continue
      if (entry.read?.version === versionOf(job) && [...nodes].every(node => entry.read?.nodes.has(node))) continue
      try {
        entry.values = (await this.#histories.readOnce(job.job)).lastValues()
        entry.read = { version: versionOf(job), nodes }
      } catch {
        // `Histories` has logged the reason, or the server is closing.
        entry.retryAt = Date.now() + RETRY_MS
      }
    }
  }
}
