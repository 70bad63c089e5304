import { setTimeout as sleep } from 'node:timers/promises'
import { AbortedError, type Logger, NotFoundError } from '../../common/index.ts'
import { EventCursor } from '../../jobs/events/cursor.ts'
import { isFinal, type JobStatus, type NodeService } from '../../node/service-types.ts'
import { JobHistory } from './job-history.ts'

/**
 * Fills a history and keeps it current until `signal` aborts. It calls `loaded` once it has read the events of the past.
 *
 * @param resumes - the point of an earlier job up to which the history should begin with that job's events
 */
export type HistoryFeed = (job: string, history: JobHistory, loaded: () => void, signal: AbortSignal, resumes?: Resumes) => Promise<void>

type Resumes = JobStatus['resumes']

/** A history that no request has used for this long is dropped. */
const IDLE_MS = 5 * 60_000
/** How long a request waits for a history to load before it gets the part that has been read. */
const LOAD_WAIT_MS = 2000
const RETRY_MS = 500

interface Entry {
  history: JobHistory
  loading: boolean
  loaded: Promise<void>
  idle: NodeJS.Timeout
  stop: AbortController
}

/** Holds the histories of the jobs that clients are looking at, so that each job's events are read once and not for every request. */
export class Histories {
  readonly #feed: HistoryFeed
  readonly #logger: Logger | undefined
  readonly #entries = new Map<string, Entry>()
  #isClosed = false

  constructor(feed: HistoryFeed, logger?: Logger) {
    this.#feed = feed
    this.#logger = logger
  }

  /**
   * @param job - the job's complete id
   * @param resumes - set it to get the history of the whole run
   */
  async get(job: string, resumes?: Resumes): Promise<{ history: JobHistory; loading: boolean }> {
    const key = resumes === undefined ? job : `${job}/run`
    const entry = this.#entries.get(key) ?? this.#open(key, job, resumes)
    entry.idle.refresh()
    if (entry.loading) await Promise.race([entry.loaded, sleep(LOAD_WAIT_MS, undefined, { ref: false })])
    return entry
  }

  /** Reads all of a job's events so far, and does not keep them. Calls for one job must not overlap. */
  async readOnce(job: string): Promise<JobHistory> {
    if (this.#isClosed) throw new AbortedError('the server is closing')
    const key = `${job}/once`
    const { history, loaded, idle } = this.#open(key, job, undefined)
    clearTimeout(idle)
    await loaded.finally(() => this.#drop(key))
    return history
  }

  close(): void {
    this.#isClosed = true
    for (const key of this.#entries.keys()) this.#drop(key)
  }

  #open(key: string, job: string, resumes: Resumes): Entry {
    const { promise: loaded, resolve, reject } = Promise.withResolvers<void>()
    const idle = setTimeout(() => this.#drop(key), IDLE_MS).unref()
    const entry: Entry = { history: new JobHistory(), loading: true, loaded, idle, stop: new AbortController() }
    this.#entries.set(key, entry)
    const onLoaded = () => {
      entry.loading = false
      resolve()
    }
    this.#feed(job, entry.history, onLoaded, entry.stop.signal, resumes).catch(error => {
      reject(error)
      if (entry.stop.signal.aborted) return
      this.#logger?.warn(`cannot read the events of job ${job}: ${(error as Error).message}`)
      this.#drop(key)
    })
    return entry
  }

  #drop(key: string): void {
    const entry = this.#entries.get(key)
    entry?.stop.abort()
    clearTimeout(entry?.idle)
    this.#entries.delete(key)
  }
}

/**
 * Returns a feed that follows jobs on a mesh. If its node dies, it reads the job again from the node that `connect` returns next. The history
 * is not rebuilt then, because the mesh no longer has the events that the dead node recorded.
 */
export function meshFeed(connect: () => Promise<NodeService>): HistoryFeed {
  return async (job, history, loaded, signal, resumes) => {
    if (resumes !== undefined) await addEarlier(await connect(), history, resumes, signal)
    const cursor = new EventCursor()
    const read = async (live: boolean) => {
      const node = await connect()
      for await (const event of cursor.read(options => node.follow(job, { ...options, live, signal }))) history.add(event)
    }
    const hasEnded = () => history.state !== undefined && isFinal(history.state)
    await read(false)
    loaded()
    while (!hasEnded()) {
      await read(true).catch(error => {
        // Any other error means that no node answers now. Requests report that themselves.
        if (error instanceof NotFoundError) throw error
      })
      if (!hasEnded()) await sleep(RETRY_MS, undefined, { signal })
    }
  }
}

/** Adds the events of the jobs that a job continues, each up to the checkpoint from which it was resumed. */
async function addEarlier(node: NodeService, history: JobHistory, { job, step }: NonNullable<Resumes>, signal: AbortSignal): Promise<void> {
  // The mesh may have deleted the earlier job, or it ran on another mesh.
  const earlier = (await node.jobs({ signal })).find(status => status.job === job)
  if (earlier === undefined) return
  if (earlier.resumes !== undefined) await addEarlier(node, history, earlier.resumes, signal)
  let reached = 0
  for await (const event of node.follow(job, { live: false, signal, times: true })) {
    if (event.type === 'metrics') reached = event.step
    const isKept = event.type !== 'state' && event.type !== 'log' && ('step' in event ? event.step : reached) <= step
    if (isKept) history.add(event)
  }
}
