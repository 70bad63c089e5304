import { InvalidParametersError } from '../../common/index.ts'
import type { CallOptions, CallTable, Unary } from './handle.ts'
import type { RetryPolicy } from './retries.ts'

export const MAX_MAP_CONCURRENCY = 4096

export interface MapOptions extends Pick<CallOptions, 'signal' | 'trace'> {
  /**
   * The most calls in flight on all nodes together, up to 4,096. The map reads at most four times as many inputs ahead of its results. A
   * process of a deployed type runs several at a time only while they fit into its memory and leave it idle.
   *
   * @default two for each core and at least 8 for each node, or one for each device if the actor needs devices
   */
  concurrency?: number
  /**
   * Whether an input may safely be executed twice. If so, it is repeated when a node or a process that it needs is lost.
   *
   * @default true if there are `retries`
   */
  idempotent?: boolean
  /**
   * Milliseconds from the start of an input's handler until it fails with `DeadlineError`. The wait for a worker does not count. It never
   * outlasts the deadline of the calling turn.
   *
   * @default 600000
   */
  deadline?: number
  /** How often an input is repeated after its method has thrown or timed out. @default 0 */
  retries?: number | RetryPolicy
  /** If false, the results are yielded as they finish. @default true */
  ordered?: boolean
  /** Called whenever an input has finished. */
  onProgress?(progress: MapProgress): void
}

/** Counts the inputs of a map. */
export interface MapProgress {
  succeeded: number
  failed: number
  /** The inputs that have been sent and have not finished. */
  running: number
  /** It is undefined until the inputs have ended, unless they are an array. */
  total: number | undefined
}

/** What has become of one input, as `Promise.allSettled` reports it. `index` is the input's position, from 0. */
export type MapOutcome<T> = { index: number } & ({ status: 'fulfilled'; value: T } | { status: 'rejected'; reason: Error })

/**
 * Calls a method once for each input, on all nodes that can run the actor, and yields the results in the order of the inputs. The calls
 * begin with the iteration, and ending it cancels them. An input must not change until its result has arrived. With `settled: true`, it
 * yields a {@link MapOutcome} for each input, and continues after one that fails.
 *
 * The map calls actors whose keys begin with `map/`, or the running actors of a type with `placement: 'each-device'`.
 *
 * @throws the error of the first input that fails, after the results before it. Its field `index` is the position of that input.
 */
export type MapCalls = <Calls extends CallTable, Method extends Unary<Calls>, Settled extends boolean = false>(
  type: { readonly name: string; readonly calls?: Calls },
  method: Method,
  inputs: Iterable<Parameters<Calls[Method]>[0]> | AsyncIterable<Parameters<Calls[Method]>[0]>,
  options?: MapOptions & { settled?: Settled }
) => AsyncIterable<Settled extends true ? MapOutcome<Awaited<ReturnType<Calls[Method]>>> : Awaited<ReturnType<Calls[Method]>>>

/** @throws InvalidParametersError */
export function checkMap(inputs: unknown, { concurrency, onProgress }: MapOptions): void {
  if (concurrency !== undefined && !(Number.isInteger(concurrency) && concurrency >= 1 && concurrency <= MAX_MAP_CONCURRENCY))
    throw new InvalidParametersError(`the concurrency of map must be a whole number from 1 to ${MAX_MAP_CONCURRENCY}, not ${concurrency}`)
  if (!(Symbol.iterator in Object(inputs) || Symbol.asyncIterator in Object(inputs)))
    throw new InvalidParametersError('the inputs of map must be an array or another iterable, as in map(type, method, inputs)')
  if (onProgress !== undefined && typeof onProgress !== 'function')
    throw new InvalidParametersError(`the onProgress of map must be a function, not ${typeof onProgress}`)
}
