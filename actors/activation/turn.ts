import { AbortedError, DeadlineError, OutcomeUnknownError, UnreachableError } from '../../common/index.ts'
import { type IncomingCall, Moved, type TraceHeaders, withUsedFraction } from '../calls/index.ts'
import type { FiredTimer } from '../state/index.ts'
import { Outlet } from './outlet.ts'

/** A message as the actor's code receives it. */
export interface TurnInput {
  method: string
  argument: unknown
  from: string
  caller: string | undefined
  /** Creates the signal on first use. */
  signal(): AbortSignal
  deadline: number
  /** Set if the handler has a time limit of its own, in milliseconds. `begin` starts it, and returns the turn's new deadline. */
  execution?: { ms: number; begin(): number } | undefined
  /** The call chain, from the outermost turn to this one. */
  chain: readonly string[]
  trace: TraceHeaders | undefined
  input: AsyncIterable<unknown>
  reply: IncomingCall['reply']
  timer?: FiredTimer | undefined
  /**
   * Set if the caller expects a stream. It sends an encoded item together with the changes so far. The first call passes no item and
   * opens the stream.
   *
   * @returns whether the caller wants another item
   */
  give?: ((item?: Uint8Array) => Promise<boolean>) | undefined
}

/** Tracks one call inside an activation, from its arrival until its handler has ended. */
export class Turn {
  readonly id: number
  call: IncomingCall
  /** The actor and method, for use in error messages. */
  readonly what: string
  deadlineAt: number
  /** The reply. For a stream, it resolves when the stream opens. */
  readonly promise: Promise<unknown>
  /** Whether the caller has received its final result or error. */
  settled = false
  /** Whether the handler has ended. Its changes may not be durable yet. */
  executed = false
  /** Whether the caller has its reply, and the handler has ended or will never start. */
  over = false
  /** Set when the turn starts, and settles when it is over. */
  running: Promise<void> | undefined
  /** Whether the reply stays cached in case the request is resent. */
  kept: boolean
  readonly #resolve: (value: unknown) => void
  readonly #reject: (error: unknown) => void
  /** When the handler of a call with `execution` began. */
  #begunAt: number | undefined
  #outlet: Outlet | undefined
  #controller: AbortController | undefined
  #onAbort: (() => void) | undefined

  constructor(id: number, call: IncomingCall, what: string) {
    this.id = id
    this.call = call
    this.what = what
    this.kept = call.numbered?.request !== undefined
    this.deadlineAt = performance.now() + call.deadline
    const { promise, resolve, reject } = Promise.withResolvers<unknown>()
    this.promise = promise
    this.#resolve = resolve
    this.#reject = reject
  }

  /** Starts the handler's own time limit. @returns the turn's deadline */
  begin(): number {
    const { execution, onBegin } = this.call
    if (execution === undefined || this.#begunAt !== undefined) return this.deadlineAt
    this.#begunAt = performance.now()
    this.deadlineAt = Math.min(this.deadlineAt, this.#begunAt + execution.ms)
    onBegin?.()
    return this.deadlineAt
  }

  /** Calls back when the caller cancels. */
  onAbort(callback: () => void): void {
    const signal = this.call.signal?.()
    if (signal === undefined) return
    this.#onAbort = () => {
      if (!this.#isCancelled()) return
      this.#controller?.abort(signal.reason)
      callback()
    }
    if (signal.aborted) this.#onAbort()
    else signal.addEventListener('abort', this.#onAbort, { once: true })
  }

  /** Returns the handler's signal, which is created on first use. */
  signal(): AbortSignal {
    this.#controller ??= new AbortController()
    if (this.settled || this.#isCancelled()) this.#controller.abort()
    return this.#controller.signal
  }

  /** Sends a stream item to the caller. The first call opens the stream instead. @returns whether the caller wants another item */
  async give(item: Uint8Array | undefined): Promise<boolean> {
    if (this.settled) return false
    if (this.#outlet === undefined) {
      this.#outlet = new Outlet()
      this.#resolve({ stream: this.#outlet })
    } else if (item !== undefined) this.#outlet.give(item)
    return await this.#outlet.wanted()
  }

  resolve(value: unknown): void {
    if (!this.#settle()) return
    if (this.#outlet === undefined) this.#resolve(value)
    else this.#outlet.end()
  }

  reject(error: unknown): void {
    if (!this.#settle()) return
    // Signal a handler that is still running.
    this.#controller?.abort()
    const begunAt = this.#begunAt
    if (begunAt !== undefined) this.#reject(withUsedFraction(error, (performance.now() - begunAt) / (this.deadlineAt - begunAt)))
    else if (this.#outlet === undefined) this.#reject(error)
    else
      this.#outlet.end(
        error instanceof Moved ? new OutcomeUnknownError(`the stream of ${this.what} broke off: its actor has moved`) : error
      )
  }

  cancel(): void {
    this.reject(new AbortedError(`the call to ${this.what} was cancelled`))
  }

  timeOut(reason?: string): void {
    const { deadline, execution } = this.call
    const isOwnLimit = execution !== undefined && this.deadlineAt === this.#begunAt! + execution.ms
    const late = `${this.what} did not answer within ${Math.round(isOwnLimit ? execution.ms : deadline)} ms`
    const advice = isOwnLimit ? '; if it needs longer, raise the option deadline' : ''
    this.reject(new DeadlineError(`${late}${isOwnLimit ? ' of its start' : ''}${reason === undefined ? '' : `: ${reason}`}${advice}`))
  }

  /** Marks the turn as over and drops the call's argument, which may be large. Only the reply can be requested again. */
  end(): void {
    this.over = true
    const { method, from, deadline, reply } = this.call
    this.call = { method, argument: undefined, from, deadline, reply }
  }

  /** A lost connection is not a cancellation if the request has an id, because the caller will resend it to get the reply. */
  #isCancelled(): boolean {
    const { numbered } = this.call
    const signal = this.call.signal?.()
    return signal?.aborted === true && !(numbered?.request !== undefined && signal.reason instanceof UnreachableError)
  }

  #settle(): boolean {
    if (this.settled) return false
    this.settled = true
    if (this.#onAbort !== undefined) this.call.signal?.().removeEventListener('abort', this.#onAbort)
    this.#onAbort = undefined
    return true
  }
}
