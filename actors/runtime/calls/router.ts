import {
  AbortedError,
  CrashedError,
  DeadlineError,
  deadlines,
  GradmeshError,
  InvalidParametersError,
  NotDeliveredError,
  NotFoundError,
  OutcomeUnknownError,
  OverloadedError,
  Timers,
  UnreachableError
} from '../../../common/index.ts'
import { type Address, address, formatAddress } from '../address.ts'
import { decodeValue, encodeValue, isolate } from '../values.ts'
import { callerName, localCall, remaining, remoteCall, sessionName } from './build-call.ts'
import { type CallerEffect, callerStep, createCallers, MAX_CALLS, MAX_SESSION_CALLS, sessionIsIdle } from './caller-core.ts'
import { type Callable, type CallOptions, type CallTarget, DEFAULT_DEADLINE, type StreamOptions } from './handle.ts'
import type { RouterInit } from './router-init.ts'
import { currentTurn, type TurnScope } from './scope.ts'
import { Streams } from './streams.ts'
import { ACTOR_PROTOCOL, decodeReply, Elsewhere, encodeCall, Moved, Refused } from './wire.ts'

interface Outgoing {
  id: number
  to: Address
  method: string
  argument: unknown
  options: CallOptions
  scope: TurnScope | undefined
  /** Id of the call's input stream, or '' if it has none. */
  input: string
  deadlineAt: number
  deadline: number
  resolve(value: unknown): void
  reject(error: unknown): void
  /** Why the last attempt failed. It is included in the timeout error. */
  reason: string
}

/** Delivers calls from this node to actors on any node. */
export class Router implements Callable {
  readonly #init: RouterInit
  readonly #state = createCallers()
  readonly #calls = new Map<number, Outgoing>()
  readonly #streams: Streams
  readonly #timers: Timers
  #sequence = 0
  #closed = false

  constructor(init: RouterInit) {
    this.#init = init
    this.#streams = new Streams(init)
    this.#timers = new Timers(init.clock, id => this.#step({ type: 'timer', id }))
  }

  call(to: CallTarget, method: string, argument: unknown, options: CallOptions = {}): Promise<unknown> {
    const scope = currentTurn()
    const deadline = remaining(options.deadline ?? DEFAULT_DEADLINE, scope)
    if (options.signal?.aborted) return Promise.reject(new AbortedError(`the call to ${formatAddress(to)}.${method} was cancelled`))
    if (options.input !== undefined && options.idempotent === true) {
      return Promise.reject(new InvalidParametersError('a call with an input stream cannot be idempotent: the input is read once'))
    }
    if (!(deadline > 0)) return Promise.reject(new DeadlineError(`the turn that calls ${formatAddress(to)}.${method} is past its deadline`))
    const stale = this.#init.stale(scope)
    if (stale !== undefined) return Promise.reject(stale)
    if (to.node !== undefined) return this.#callPinned(to, to.node, method, argument, options, scope, deadline)
    const name = formatAddress(to)
    const session = sessionName(name, scope)
    if (this.#init.isLocal(name) && sessionIsIdle(this.#state, session)) {
      return this.#callDirect(to, session, method, argument, options, scope, deadline)
    }
    return this.#callRouted(address(to.actor, to.key), session, method, argument, options, scope, deadline)
  }

  stream(to: CallTarget, method: string, argument: unknown, options: StreamOptions = {}): AsyncIterable<unknown> {
    return this.#streams.call(to, method, argument, options, currentTurn())
  }

  subscribe(to: CallTarget, event: string, options: { signal?: AbortSignal } = {}): Promise<AsyncIterable<unknown>> {
    return this.#streams.subscribe(to, event, options)
  }

  /** Serves the input stream of a call from this node to the node that runs the method. */
  input(id: string, from: string): AsyncIterable<Uint8Array> {
    return this.#streams.input(id, from)
  }

  /** Returns the input stream of a received call. It is fetched from the caller when the method reads it. */
  pull(from: string, id: string, signal: AbortSignal): AsyncIterable<unknown> {
    return this.#streams.pull(from, id, signal)
  }

  close(): void {
    this.#closed = true
    this.#timers.clear()
    for (const call of this.#calls.values()) call.reject(new UnreachableError('this node is stopping'))
    this.#calls.clear()
  }

  sweep(): boolean {
    this.#step({ type: 'tick' })
    return this.#calls.size > 0
  }

  /** The fast path for an actor in this process: the call goes directly to its mailbox. */
  async #callDirect(
    to: Address,
    session: string,
    method: string,
    argument: unknown,
    options: CallOptions,
    scope: TurnScope | undefined,
    deadline: number
  ): Promise<unknown> {
    const copy = isolate(argument, `argument of ${to.actor}.${method}`)
    const begun = performance.now()
    try {
      return await this.#init.callLocal(to, localCall(this.#init.mesh.peer, method, copy, options, scope, deadline, 'copy'), 0, false)
    } catch (error) {
      if (!(error instanceof Moved) && !(error instanceof Refused) && !shouldRetry(error, options)) throw error
      const left = deadline - (performance.now() - begun)
      return await this.#callRouted(address(to.actor, to.key), session, method, copy, options, scope, left)
    }
  }

  /** Calls the actor on one specific node, regardless of placement, and follows no redirects. */
  async #callPinned(
    to: Address,
    node: string,
    method: string,
    argument: unknown,
    options: CallOptions,
    scope: TurnScope | undefined,
    deadline: number
  ): Promise<unknown> {
    const { mesh } = this.#init
    const what = `argument of ${to.actor}.${method}`
    let input = ''
    try {
      if (node === mesh.peer) {
        const call = localCall(mesh.peer, method, isolate(argument, what), options, scope, deadline, 'copy')
        return await this.#init.callLocal(address(to.actor, to.key), call, 0, true)
      }
      const encoded = encodeValue(argument, what)
      input = this.#streams.offer(to, options.input)
      const request = encodeCall({ ...remoteCall(to, method, encoded, options, scope, input), pinned: true })
      const { signal } = options
      const reply = decodeReply(await mesh.request(node, ACTOR_PROTOCOL, request, { deadline, signal }))
      if (reply.type === 'value') return decodeValue(reply.value, `result of ${to.actor}.${method}`)
      if (reply.type === 'failed') throw reply.error
      if (reply.type === 'refused') throw new OverloadedError(reply.reason)
      throw new UnreachableError(`${formatAddress(to)} is not on ${mesh.hostName(node)}`)
    } catch (error) {
      if (error instanceof Refused) throw new OverloadedError(error.message)
      if (error instanceof Moved)
        throw new UnreachableError(error.message || `${formatAddress(to)} has ended on this node: call again to reach its next activation`)
      throw error
    } finally {
      this.#streams.withdraw(input)
    }
  }

  async #callRouted(
    to: Address,
    session: string,
    method: string,
    argument: unknown,
    options: CallOptions,
    scope: TurnScope | undefined,
    deadline: number
  ): Promise<unknown> {
    if (this.#closed) throw new UnreachableError('this node is stopping')
    const encoded = encodeValue(argument, `argument of ${to.actor}.${method}`)
    const input = this.#streams.offer(to, options.input)
    const { promise, resolve, reject } = Promise.withResolvers<unknown>()
    const id = ++this.#sequence
    const deadlineAt = performance.now() + deadline
    const call: Outgoing = { id, to, method, argument: encoded, options, scope, input, deadlineAt, deadline, resolve, reject, reason: '' }
    const onAbort = () => this.#end(call, new AbortedError(`the call to ${formatAddress(to)}.${method} was cancelled`))
    options.signal?.addEventListener('abort', onAbort, { once: true })
    this.#calls.set(id, call)
    if (this.#calls.size === 1) deadlines.watch(this)
    this.#step({ type: 'call', id, session, idempotent: options.idempotent ?? false, deadline })
    try {
      return await promise
    } finally {
      options.signal?.removeEventListener('abort', onAbort)
    }
  }

  /** Removes a pending call. @returns whether it was still pending, in which case the caller must settle it */
  #take(call: Outgoing): boolean {
    this.#streams.withdraw(call.input)
    return this.#calls.delete(call.id)
  }

  #end(call: Outgoing, error: Error): void {
    if (!this.#take(call)) return
    call.reject(error)
    this.#step({ type: 'ended', id: call.id })
  }

  #step(event: Parameters<typeof callerStep>[1]): void {
    const { clock, random } = this.#init
    for (const effect of callerStep(this.#state, event, { now: clock.now(), random })) this.#applyEffect(effect)
  }

  #applyEffect(effect: CallerEffect): void {
    if (effect.type === 'setTimer' || effect.type === 'cancelTimer') {
      this.#timers.apply(effect)
      return
    }
    const call = this.#calls.get(effect.id)
    if (call === undefined) return
    if (effect.type === 'send') void this.#send(call, effect)
    else {
      this.#take(call)
      call.reject(failure(call, effect.reason))
    }
  }

  async #send(call: Outgoing, effect: Extract<CallerEffect, { type: 'send' }>): Promise<void> {
    const { mesh } = this.#init
    const { to, method, options, scope } = call
    const { signal } = options
    const { choice, generation, sequence, again, activation } = effect
    const argument = call.argument as Uint8Array<ArrayBuffer>
    let node = effect.node
    let placed = node !== undefined
    try {
      node ??= this.#init.place(to, choice)
      placed = node !== mesh.peer || !again || this.#init.isLocal(formatAddress(to))
      const deadline = Math.max(1, Math.ceil(call.deadlineAt - performance.now()))
      const caller = callerName(this.#init.bootId, generation, scope)
      if (node === mesh.peer) {
        // A remote node would make the same check when it receives the call.
        const stale = this.#init.stale(scope)
        if (stale !== undefined) throw stale
        const base = localCall(mesh.peer, method, decodeValue(argument, 'argument'), options, scope, deadline, 'copy')
        const numbered = { caller: `${node}/${caller}`, sequence, request: undefined, again, activation }
        const value = await this.#init.callLocal(to, { ...base, numbered }, choice, false)
        return this.#answered(call, { node, activation: '' }, () => call.resolve(value))
      }
      const request = encodeCall({
        ...remoteCall(to, method, argument, options, scope, call.input),
        caller,
        sequence,
        again,
        activation,
        choice
      })
      const reply = decodeReply(await mesh.request(node, ACTOR_PROTOCOL, request, { deadline, signal }))
      if (reply.type === 'value') {
        const value = decodeValue(reply.value, `result of ${to.actor}.${method}`)
        this.#answered(call, { node, activation: reply.activation }, () => call.resolve(value))
      } else if (reply.type === 'failed') {
        if (shouldRetry(reply.error, options)) return this.#failed(call, reply.error, true)
        const location = reply.activation === '' ? undefined : { node, activation: reply.activation }
        this.#answered(call, location, () => call.reject(reply.error))
      } else if (reply.type === 'elsewhere') {
        this.#step({ type: 'redirected', id: call.id, node: reply.node })
      } else {
        call.reason = reply.reason
        this.#step({ type: 'refused', id: call.id })
      }
    } catch (error) {
      const found = placed || error instanceof Moved || error instanceof Refused
      if (found || !again || options.idempotent === true) return this.#failed(call, error, node === mesh.peer)
      // The node that received the first attempt is gone and no other can host the actor, so the outcome remains unknown.
      const why = `${formatAddress(to)} may have executed ${method} before its node was lost: ${(error as Error).message}`
      this.#end(call, new OutcomeUnknownError(why))
    }
  }

  #answered(call: Outgoing, location: { node: string; activation: string } | undefined, settle: () => void): void {
    if (this.#take(call)) settle()
    this.#step({ type: 'answered', id: call.id, location })
  }

  /** @param answered - whether the error came from the actor's node, rather than from the transport */
  #failed(call: Outgoing, error: unknown, answered: boolean): void {
    if (!this.#calls.has(call.id)) return
    const { id } = call
    if (error instanceof Elsewhere) {
      this.#step({ type: 'redirected', id, node: error.node })
      return
    }
    if (error instanceof Moved) {
      call.reason = error.message
      this.#step({ type: 'redirected', id })
      return
    }
    if (error instanceof Refused) {
      call.reason = error.message
      this.#step({ type: 'refused', id })
      return
    }
    // The actor's own NotFoundError arrives as a reply. From the transport, it means that the node is stopping.
    if (!answered && (error instanceof UnreachableError || error instanceof NotDeliveredError || error instanceof NotFoundError)) {
      call.reason = error.message
      this.#step({ type: 'undelivered', id })
      return
    }
    if (shouldRetry(error, call.options) || (!answered && error instanceof OutcomeUnknownError)) {
      call.reason = (error as Error).message
      this.#step({ type: 'lost', id, answered })
      return
    }
    // The call fails when its own deadline passes.
    if (!answered && error instanceof DeadlineError) return
    this.#answered(call, undefined, () => call.reject(error instanceof Error ? error : new GradmeshError(String(error))))
  }
}

function failure({ to, method, deadline, reason }: Outgoing, why: Extract<CallerEffect, { type: 'fail' }>['reason']): GradmeshError {
  const name = formatAddress(to)
  switch (why) {
    case 'overloaded':
      return new OverloadedError(
        `cannot call ${name}: too many calls are in flight (at most ${MAX_SESSION_CALLS} per actor, ${MAX_CALLS} per node); slow down`
      )
    case 'unknown':
      return new OutcomeUnknownError(`the connection was lost before ${name} answered ${method}: it may have been executed`)
    case 'late':
      return new DeadlineError(`${name}.${method} did not answer within ${Math.round(deadline)} ms${reason && ` (${reason})`}`)
  }
}

/** Whether to retry: an idempotent call is retried if its outcome is unknown, or if its actor crashed and will be restarted. */
function shouldRetry(error: unknown, { idempotent }: CallOptions): boolean {
  return idempotent === true && (error instanceof OutcomeUnknownError || (error instanceof CrashedError && error.retryable))
}
