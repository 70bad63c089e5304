import { GradmeshError, OutcomeUnknownError, OverloadedError } from '../../common/index.ts'

/** Asks the caller's own node for the workers of a map. The argument is the concurrency, if the user has given one. */
export const MAP_WORKERS = '$map-workers'
const REFRESH_INTERVAL_MS = 250
/** A map fails when it has no call in flight, and none has succeeded since the first refusal this long ago. */
const PATIENCE_MS = 30_000

/** An actor that executes inputs of a map, one at a time. */
export interface MapWorker {
  key: string
  /** The node to which it is pinned, if any. */
  node?: string
}

/** Hands out the idle workers of one map, so that a faster node gets more inputs. It follows the nodes that come and go. */
export class MapWorkers {
  readonly #actor: string
  readonly #list: () => Promise<MapWorker[]>
  readonly #limit: number
  readonly #signal: AbortSignal
  readonly #busy = new Set<string>()
  #listed = new Set<string>()
  /** The worker that has been idle for longest comes first. */
  #idle: MapWorker[] = []
  #isOutdated = true
  #stalledSince: number | undefined
  #lastRefusal = 'no node that can run it is available'
  #change: PromiseWithResolvers<void> | undefined
  readonly #timer = setInterval(() => {
    this.#isOutdated = true
    this.changed()
  }, REFRESH_INTERVAL_MS).unref()

  /** @param signal - must be aborted when the map is over */
  constructor(actor: string, list: () => Promise<MapWorker[]>, limit: number, signal: AbortSignal) {
    this.#actor = actor
    this.#list = list
    this.#limit = limit
    this.#signal = signal
    signal.addEventListener('abort', () => {
      clearInterval(this.#timer)
      this.changed()
    })
  }

  get concurrency(): number {
    return Math.max(1, Math.min(this.#limit, this.#listed.size))
  }

  async acquire(): Promise<MapWorker> {
    for (; ; await this.nextChange()) {
      this.#signal.throwIfAborted()
      if (this.#isOutdated) await this.#refresh()
      if (this.#busy.size === 0) this.#checkProgress()
      const worker = this.#busy.size < this.#limit ? this.#idle.shift() : undefined
      if (worker === undefined) continue
      this.#busy.add(worker.key)
      return worker
    }
  }

  release(worker: MapWorker): void {
    this.#stalledSince = undefined
    this.#busy.delete(worker.key)
    if (this.#listed.has(worker.key)) this.#idle.push(worker)
    this.changed()
  }

  /** Releases a worker whose call has failed. It gets no input until the next refresh, and unless it is only full, nor does its node. */
  rest(worker: MapWorker, reason: Error): void {
    if (this.#stalledSince === undefined || reason instanceof OutcomeUnknownError) this.#stalledSince = performance.now()
    this.#lastRefusal = reason.message
    this.#busy.delete(worker.key)
    if (!(reason instanceof OverloadedError)) this.#idle = this.#idle.filter(({ node }) => node !== worker.node)
    this.changed()
  }

  /** Resolves at the next call of {@link changed}. @throws once the map is over */
  nextChange(): Promise<void> {
    this.#signal.throwIfAborted()
    this.#change ??= Promise.withResolvers()
    return this.#change.promise
  }

  changed(): void {
    this.#change?.resolve()
    this.#change = undefined
  }

  async #refresh(): Promise<void> {
    this.#isOutdated = false
    const workers = await this.#list()
    const known = new Set([...this.#busy, ...this.#idle.map(({ key }) => key)])
    this.#listed = new Set(workers.map(({ key }) => key))
    this.#idle = [...this.#idle.filter(({ key }) => this.#listed.has(key)), ...workers.filter(({ key }) => !known.has(key))]
    if (workers.length === 0) this.#stalledSince ??= performance.now()
    this.changed()
  }

  #checkProgress(): void {
    if (this.#stalledSince === undefined || performance.now() - this.#stalledSince < PATIENCE_MS) return
    throw new GradmeshError(`no actor named ${this.#actor} has taken a call for ${PATIENCE_MS / 1000} s: ${this.#lastRefusal}`)
  }
}
