import { setMaxListeners } from 'node:events'
import {
  AbortedError,
  CrashedError,
  InvalidParametersError,
  NotDeliveredError,
  NotFoundError,
  OutcomeUnknownError,
  OverloadedError,
  UnreachableError
} from '../../common/index.ts'
import { type Callable, type CallOptions, type CallTable, createHandle, type Unary } from './handle.ts'
import { type MapWorker, MapWorkers } from './map-workers.ts'

export const MAX_MAP_CONCURRENCY = 4096
const DEFAULT_DEADLINE_MS = 600_000
/** An input that ends its worker's process would otherwise be tried forever. */
const MAX_EXECUTIONS = 5
/** While one input is slow, the others may run this many times the concurrency ahead of it. */
const LOOKAHEAD = 4

export interface MapOptions extends Pick<CallOptions, 'signal' | 'trace'> {
  /** The most calls in flight on all nodes together. @default 8 for each node, or one for each device if the actor needs devices */
  concurrency?: number
  /** Whether an input may safely be executed twice. If so, it goes to another actor when its node or process is lost. @default false */
  idempotent?: boolean
  /** Milliseconds until one call fails with `DeadlineError`. It never outlasts the deadline of the calling turn. @default 600000 */
  deadline?: number
}

/**
 * Calls a method once for each input, on all nodes that can run the actor, and yields the results in the order of the inputs. The calls
 * begin with the iteration, and ending it cancels them. An input must not change until its result has arrived.
 *
 * @throws the error of the first input that fails, after the results before it
 */
export type MapCalls = <Calls extends CallTable, Method extends Unary<Calls>>(
  type: { readonly name: string; readonly calls?: Calls },
  method: Method,
  inputs: Iterable<Parameters<Calls[Method]>[0]> | AsyncIterable<Parameters<Calls[Method]>[0]>,
  options?: MapOptions
) => AsyncIterable<Awaited<ReturnType<Calls[Method]>>>

interface MapInit {
  callable: Callable
  actor: string
  method: string
  options: MapOptions
  /** Returns the actors that can take calls now. */
  listWorkers(): Promise<MapWorker[]>
}

type Inputs = Iterable<unknown> | AsyncIterable<unknown>
type Outcome = { value: unknown } | { error: unknown }

/** Implements {@link MapCalls}. */
export async function* mapCalls(init: MapInit, inputs: Inputs): AsyncGenerator<any> {
  const { concurrency, signal } = init.options
  if (concurrency !== undefined && !(Number.isInteger(concurrency) && concurrency >= 1 && concurrency <= MAX_MAP_CONCURRENCY))
    throw new InvalidParametersError(`the concurrency of map must be a whole number from 1 to ${MAX_MAP_CONCURRENCY}, not ${concurrency}`)
  if (!(Symbol.iterator in Object(inputs) || Symbol.asyncIterator in Object(inputs)))
    throw new InvalidParametersError('the inputs of map must be an array or another iterable, as in map(type, method, inputs)')
  const ended = new AbortController()
  try {
    yield* new Mapping(init, signal === undefined ? ended.signal : AbortSignal.any([ended.signal, signal])).results(inputs)
  } catch (error) {
    throw signal?.aborted ? new AbortedError(`the map of ${init.actor}.${init.method} was cancelled`) : error
  } finally {
    ended.abort()
  }
}

class Mapping {
  readonly #init: MapInit
  readonly #signal: AbortSignal
  readonly #workers: MapWorkers
  /** The outcomes that have not been yielded, in the order of their inputs. */
  readonly #outcomes: Promise<Outcome>[] = []
  #hasFailed = false
  #hasStartedAll = false

  constructor(init: MapInit, signal: AbortSignal) {
    this.#init = init
    this.#signal = signal
    signal.throwIfAborted()
    setMaxListeners(0, signal)
    this.#workers = new MapWorkers(init.actor, init.listWorkers, init.options.concurrency ?? MAX_MAP_CONCURRENCY, signal)
  }

  async *results(inputs: Inputs): AsyncGenerator<unknown> {
    void this.#startAll(inputs)
    for (;;) {
      while (this.#outcomes.length === 0 && !this.#hasStartedAll) await this.#workers.nextChange()
      const outcome = await this.#outcomes.shift()
      this.#signal.throwIfAborted()
      if (outcome === undefined) return
      if ('error' in outcome) throw outcome.error
      this.#workers.changed()
      yield outcome.value
    }
  }

  /** Runs beside the reader, so that a slow source of inputs holds back no result. */
  async #startAll(inputs: Inputs): Promise<void> {
    const workers = this.#workers
    let index = 0
    try {
      for await (const input of inputs) {
        const worker = await workers.acquire()
        if (this.#hasFailed) return workers.release(worker)
        this.#outcomes.push(this.#execute(input, index++, worker))
        workers.changed()
        while (this.#outcomes.length >= LOOKAHEAD * workers.concurrency) await workers.nextChange()
      }
    } catch (error) {
      this.#outcomes.push(Promise.resolve({ error }))
    } finally {
      this.#hasStartedAll = true
      workers.changed()
    }
  }

  async #execute(input: unknown, index: number, worker: MapWorker): Promise<Outcome> {
    try {
      return { value: await this.#callUntilAnswered(input, worker) }
    } catch (error) {
      this.#hasFailed = true
      if (error instanceof Error && !this.#signal.aborted) error.message += ` (input ${index} of the map)`
      return { error }
    }
  }

  async #callUntilAnswered(input: unknown, first: MapWorker): Promise<unknown> {
    const { callable, actor, method, options } = this.#init
    const { deadline = DEFAULT_DEADLINE_MS, idempotent = false, trace } = options
    let executions = 0
    for (let worker = first; ; worker = await this.#workers.acquire()) {
      try {
        const handle = createHandle<any, any>(callable, { name: actor }, worker.key, { node: worker.node })
        const value = await handle.call(method, input, { deadline, trace, signal: this.#signal })
        this.#workers.release(worker)
        return value
      } catch (error) {
        this.#workers.rest(worker, error as Error)
        const isLost = error instanceof OutcomeUnknownError || error instanceof CrashedError
        if (!wasNotExecuted(error, actor) && !(idempotent && isLost && ++executions < MAX_EXECUTIONS)) throw error
      }
    }
  }
}

function wasNotExecuted(error: unknown, actor: string): boolean {
  // A node that has just joined may not know the deployment yet.
  if (error instanceof NotFoundError) return error.message.startsWith(`no actor is named ${actor}:`)
  return error instanceof UnreachableError || error instanceof NotDeliveredError || error instanceof OverloadedError
}
