import { InvalidParametersError } from '../../common/index.ts'
import { type Address, address } from '../address.ts'
import type { MapTicket } from '../map/ticket.ts'
import { type Subscription, subscription } from './events.ts'
import type { Execution } from './execution.ts'
import { recordCall, recordStream } from './nested-calls.ts'
import type { TraceHeaders } from './trace.ts'

/** The typed calls of an actor. A method takes one argument and optionally an input stream, and returns a value or a stream. */
export type CallTable = { [method: string]: (argument: any, input: AsyncIterable<any>) => any }

/** The typed events of an actor: the type of each event's value. */
export type EventTable = { [event: string]: unknown }

export interface CallOptions {
  signal?: AbortSignal
  /**
   * Milliseconds until the call fails with `DeadlineError`. It never outlasts the deadline of the calling turn. An actor's call fails up to
   * 250 ms early if it is still in the mailbox of an actor that waits for another, so that the error can name those calls in time.
   *
   * @default 10000
   */
  deadline?: number
  /**
   * Whether the call may safely be executed twice. If so, it is retried when its outcome is unknown. An activation caches up to 512 replies
   * or 8 MiB, so the call runs again only if that activation is gone or no longer has the reply.
   *
   * @default false
   */
  idempotent?: boolean
  /** W3C trace context, for programs that have no OpenTelemetry SDK to supply it. */
  trace?: TraceHeaders
  /** A stream that the method reads, with backpressure. It can be read only once, so the call cannot be idempotent. */
  input?: AsyncIterable<unknown>
}

export const DEFAULT_DEADLINE = 10_000

export interface HandleOptions {
  /** Sends calls to this node only. By default, placement decides where the actor is. */
  node?: string
}

/** An address, optionally pinned to a node. */
export interface CallTarget extends Address {
  node?: string
  map?: MapTicket
  execution?: Execution | undefined
}

/** Delivers calls to actors by address. */
export interface Callable {
  call(to: CallTarget, method: string, argument: unknown, options?: CallOptions): Promise<unknown>
  stream(to: CallTarget, method: string, argument: unknown, options?: StreamOptions): AsyncIterable<unknown>
  /** @returns the events in their wire form, not yet validated */
  subscribe(to: CallTarget, event: string, options?: { signal?: AbortSignal }): Promise<AsyncIterable<unknown>>
}

export interface StreamOptions extends Pick<CallOptions, 'signal' | 'trace' | 'input'> {
  /** Milliseconds until an unfinished stream fails with `DeadlineError`. @default the deadline of the calling turn, or none */
  deadline?: number
}

type Streams<T> = [T] extends [never] ? false : T extends AsyncIterable<any> ? true : false
export type Unary<Calls extends CallTable> = { [M in keyof Calls]: Streams<ReturnType<Calls[M]>> extends true ? never : M }[keyof Calls] &
  string
type Streaming<Calls extends CallTable> = {
  [M in keyof Calls]: Streams<ReturnType<Calls[M]>> extends true ? M : never
}[keyof Calls] &
  string
type Item<T> = T extends AsyncIterable<infer I> ? I : never
/** The argument is optional if the method takes none or accepts `undefined`. */
type Arguments<F extends (...args: any) => any, O> =
  Parameters<F> extends []
    ? [argument?: null, options?: O]
    : unknown extends Parameters<F>[0]
      ? [argument?: unknown, options?: O]
      : undefined extends Parameters<F>[0]
        ? [argument?: Parameters<F>[0], options?: O]
        : [argument: Parameters<F>[0], options?: O]
type Input<F extends (...args: any) => any> = Parameters<F>[1] extends AsyncIterable<infer I> ? AsyncIterable<I> : AsyncIterable<unknown>

type WithInput<O, F extends (...args: any) => any> = Omit<O, 'input'> & { input?: Input<F> }

/** A typed reference to an actor. Creating a handle starts nothing: the first call activates the actor. */
export interface Handle<Calls extends CallTable, Events extends EventTable = any> extends Address {
  call<M extends Unary<Calls>>(
    method: M,
    ...rest: Arguments<Calls[M], WithInput<CallOptions, Calls[M]>>
  ): Promise<Awaited<ReturnType<Calls[M]>>>
  /** Calls a method that returns a stream. Ending the iteration also ends the stream in the actor. */
  stream<M extends Streaming<Calls>>(
    method: M,
    ...rest: Arguments<Calls[M], WithInput<StreamOptions, Calls[M]>>
  ): AsyncIterable<Item<ReturnType<Calls[M]>>>
  /**
   * Receives the events that the actor emits after this promise resolves. The actor never waits for a subscriber: one that falls 256
   * events behind gets OverloadedError. When the actor moves, the subscription follows it but misses the events emitted in between.
   */
  subscribe<K extends keyof Events & string>(event: K, options?: { signal?: AbortSignal }): Promise<Subscription<Events[K]>>
}

export function createHandle<Calls extends CallTable, Events extends EventTable>(
  callable: Callable,
  type: { readonly name: string; readonly calls?: Calls; readonly events?: Events },
  key: string,
  options: HandleOptions = {}
): Handle<Calls, Events> {
  return new AddressHandle(callable, address(type.name, key), options.node) as unknown as Handle<Calls, Events>
}

/** Calls a method that a user has named. */
export function callMethod(callable: Callable, to: CallTarget, method: string, argument: unknown, options?: CallOptions): Promise<unknown> {
  if (method.startsWith('$'))
    return Promise.reject(new InvalidParametersError(`cannot call ${method}: names that begin with $ are reserved for the runtime`))
  return recordCall(callable.call(to, method, argument, options))
}

class AddressHandle implements Address {
  readonly actor: string
  readonly key: string
  readonly #target: CallTarget
  readonly #callable: Callable

  constructor(callable: Callable, target: Address, node: string | undefined) {
    this.actor = target.actor
    this.key = target.key
    this.#callable = callable
    this.#target = node === undefined ? target : { ...target, node }
  }

  call(method: string, argument?: unknown, options?: CallOptions): Promise<unknown> {
    return callMethod(this.#callable, this.#target, method, argument, options)
  }

  stream(method: string, argument?: unknown, options?: StreamOptions): AsyncIterable<unknown> {
    recordStream()
    return this.#callable.stream(this.#target, method, argument, options)
  }

  async subscribe(event: string, options?: { signal?: AbortSignal }): Promise<Subscription<unknown>> {
    return subscription(await recordCall(this.#callable.subscribe(this.#target, event, options)))
  }
}
