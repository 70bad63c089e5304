import { GradmeshError, InvalidParametersError, NotFoundError, OverloadedError } from '../../common/index.ts'
import type { Callable } from './handle.ts'
import { MAX_MAP_CONCURRENCY } from './map-options.ts'

/** Asks the caller's own node for the workers of a map. The argument is a {@link WorkerQuery}. */
export const MAP_WORKERS = '$map-workers'
const REFRESH_INTERVAL_MS = 250
/** A map fails when it has no call in flight, and none has succeeded since the first refusal this long ago. */
const PATIENCE_MS = 30_000
/** A node that has given an input back or lost it gets no other for this long, unless it answers or that applies to all nodes. */
const AVOID_MS = 3000

/** The address for one call in flight. The queue of its node may give the input to any idle actor of the type instead. */
export interface MapWorker {
  key: string
  /** The node to which it is pinned, if any. */
  node?: string
  /** The actor that tries an input alone, if no queue chooses one. */
  isolatedKey?: string
}

export interface WorkerQuery {
  concurrency?: number | undefined
  /** The version that the map has used so far. It is undefined when the map begins. */
  version?: string | undefined
}

export interface WorkerList {
  workers: MapWorker[]
  /** The deployed version that the map must use, or '' for a registered type. */
  version: string
}

export type ListWorkers = (query: WorkerQuery) => Promise<WorkerList>

/** Makes the maps of a deployed actor begin with the version of its own module, if the mapped type was deployed with it. */
export function withVersionForMaps(callable: Callable, version: string): Callable {
  const withVersion = (query: WorkerQuery): WorkerQuery => ({ ...query, version: query.version ?? version })
  return {
    call: (to, method, argument, options) =>
      callable.call(to, method, method === MAP_WORKERS ? withVersion(argument as WorkerQuery) : argument, options),
    stream: (...request) => callable.stream(...request),
    subscribe: (...request) => callable.subscribe(...request)
  }
}

/** Hands out the idle workers of one map, so that a faster node gets more inputs. It follows the nodes that come and go. */
export class MapWorkers {
  readonly #actor: string
  readonly #list: ListWorkers
  readonly #query: WorkerQuery
  readonly #limit: number
  readonly #signal: AbortSignal
  readonly #busy = new Set<string>()
  /** When each node that is avoided gets inputs again. */
  readonly #avoided = new Map<string | undefined, number>()
  #nodes: (string | undefined)[] = []
  #listed = new Set<string>()
  /** The worker that has been idle for longest comes first. */
  #idle: MapWorker[] = []
  /** How many executions have ended. */
  answers = 0
  #isOutdated = true
  #stalledSince: number | undefined
  #lastRefusal = 'no node that can run it is available'
  #change: PromiseWithResolvers<void> | undefined
  readonly #timer = setInterval(() => {
    this.#isOutdated = true
    this.changed()
  }, REFRESH_INTERVAL_MS).unref()

  /** @param signal - must be aborted when the map is over */
  constructor(actor: string, list: ListWorkers, concurrency: number | undefined, signal: AbortSignal) {
    this.#actor = actor
    this.#list = list
    this.#query = { concurrency }
    this.#limit = concurrency ?? MAX_MAP_CONCURRENCY
    this.#signal = signal
    signal.addEventListener('abort', () => {
      clearInterval(this.#timer)
      this.changed()
    })
  }

  get concurrency(): number {
    return Math.max(1, Math.min(this.#limit, this.#listed.size))
  }

  get version(): string {
    return this.#query.version ?? ''
  }

  async acquire(): Promise<MapWorker> {
    for (; ; await this.nextChange()) {
      this.#signal.throwIfAborted()
      if (this.#isOutdated) await this.#refresh()
      if (this.#busy.size === 0) this.#checkProgress()
      const worker = this.#busy.size < this.#limit ? this.#takeIdle() : undefined
      if (worker === undefined) continue
      this.#busy.add(worker.key)
      return worker
    }
  }

  #takeIdle(): MapWorker | undefined {
    if (this.#nodes.every(node => this.#avoided.has(node))) return this.#idle.shift()
    const index = this.#idle.findIndex(({ node }) => !this.#avoided.has(node))
    return index < 0 ? undefined : this.#idle.splice(index, 1)[0]
  }

  release(worker: MapWorker): void {
    this.answers++
    this.#avoided.delete(worker.node)
    this.#putBack(worker)
  }

  /** Releases a worker, and prefers the other nodes for a while. */
  avoid(worker: MapWorker): void {
    this.#avoided.set(worker.node, performance.now() + AVOID_MS)
    this.#putBack(worker)
  }

  #putBack(worker: MapWorker): void {
    this.#stalledSince = undefined
    this.#busy.delete(worker.key)
    if (this.#listed.has(worker.key)) this.#idle.push(worker)
    this.changed()
  }

  /** Releases a worker that has refused a call. It gets no input until the next refresh, and unless it is only full, nor does its node. */
  rest(worker: MapWorker, reason: Error): void {
    this.#stalledSince ??= performance.now()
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
    const { workers, version } = await this.#list(this.#query).catch((error): WorkerList => {
      if (this.#query.version === undefined || !(error instanceof InvalidParametersError || error instanceof NotFoundError)) throw error
      // The only node that can run the actor may come back.
      this.#lastRefusal = error.message
      return { workers: [], version: this.version }
    })
    this.#query.version = version
    this.#nodes = [...new Set(workers.map(({ node }) => node))]
    for (const [node, until] of this.#avoided) if (until <= performance.now()) this.#avoided.delete(node)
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
