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
} from '../../common/index.ts'
import { address, formatAddress } from '../address.ts'
import { copyPayload, decodePayload, encodePayload, isolatePayload, type Payload } from '../payload.ts'
import type { SentPayload } from './array-transfers.ts'
import { callerName, localCall, type OutgoingCall, remaining, remoteCall, sessionName } from './build-call.ts'
import { type CallerEffect, callerStep, createCallers, MAX_CALLS, MAX_SESSION_CALLS, mayHaveRun, sessionIsIdle } from './caller-core.ts'
import { executionOf, MAX_DEADLINE_MS } from './execution.ts'
import { type Callable, type CallOptions, type CallTarget, DEFAULT_DEADLINE, type StreamOptions } from './handle.ts'
import { MAP_WORKERS, type WorkerQuery } from './map-workers.ts'
import { ActorCall } from './messages.ts'
import type { RouterInit } from './router-init.ts'
import { currentTurn } from './scope.ts'
import { SendOrder } from './send-order.ts'
import { Streams } from './streams.ts'
import { ACTOR_PROTOCOL, decodeReply, Elsewhere, Moved, Refused } from './wire.ts'

const ARRAYS_UNDER_WAY = 'large arrays were still on their way; pass a longer deadline'

/** A routed call that has not been answered yet. */
interface Outgoing extends OutgoingCall {
  id: number
  argument: Payload
  session: string
  /** Id of the call's input stream, or '' if it has none. */
  input: string
  deadlineAt: number
  resolve(value: unknown): void
  reject(error: unknown): void
  /** Why the last attempt failed. It is included in the timeout error. */
  reason: string
}

/** Delivers calls from this node to actors on any node. */
export class Router implements Callable {
  readonly streams: Streams
  readonly #init: RouterInit
  readonly #state = createCallers()
  readonly #calls = new Map<number, Outgoing>()
  readonly #order = new SendOrder()
  readonly #timers: Timers
  #sequence = 0
  #closed = false

  constructor(init: RouterInit) {
    this.#init = init
    this.streams = new Streams(init)
    this.#timers = new Timers(init.clock, id => this.#step({ type: 'timer', id }))
  }

  call(to: CallTarget, method: string, argument: unknown, options: CallOptions = {}): Promise<unknown> {
    if (method === MAP_WORKERS) return this.#init.mapWorkers(to.actor, argument as WorkerQuery)
    const scope = currentTurn()
    const { mesh, usesOwnCopy } = this.#init
    if (to.node === undefined && scope !== undefined && usesOwnCopy(scope.actor, to.actor)) {
      // All workers of the node share the copy, so their wait for it must not count.
      const execution = executionOf(options.deadline ?? DEFAULT_DEADLINE)
      return this.call({ ...to, node: mesh.peer, execution }, method, argument, { ...options, deadline: MAX_DEADLINE_MS })
    }
    const deadline = remaining(options.deadline ?? DEFAULT_DEADLINE, scope)
    if (options.signal?.aborted) return Promise.reject(new AbortedError(`the call to ${formatAddress(to)}.${method} was cancelled`))
    if (options.input !== undefined && options.idempotent === true) {
      return Promise.reject(new InvalidParametersError('a call with an input stream cannot be idempotent: the input is read once'))
    }
    if (!(deadline > 0)) return Promise.reject(new DeadlineError(`the turn that calls ${formatAddress(to)}.${method} is past its deadline`))
    const stale = this.#init.stale(scope)
    if (stale !== undefined) return Promise.reject(stale)
    const call: OutgoingCall = { to, method, options, scope, deadline }
    if (to.node !== undefined) return this.#callPinned(call, argument, to.node)
    const name = formatAddress(to)
    const session = sessionName(name, scope)
    if (this.#init.isLocal(name) && sessionIsIdle(this.#state, session)) return this.#callDirect(call, argument, session)
    return this.#callRouted({ ...call, to: { ...address(to.actor, to.key), map: to.map, execution: to.execution } }, argument, session)
  }

  stream(to: CallTarget, method: string, argument: unknown, options: StreamOptions = {}): AsyncIterable<unknown> {
    return this.streams.call({ to, method, options, scope: currentTurn() }, argument)
  }

  subscribe(to: CallTarget, event: string, options: { signal?: AbortSignal } = {}): Promise<AsyncIterable<unknown>> {
    return this.streams.subscribe(to, event, options)
  }

  close(): void {
    this.#closed = true
    this.#timers.clear()
    for (const { id, to, method, options, reject } of this.#calls.values()) {
      // Callers take UnreachableError as permission to call again.
      if (options.idempotent === true || !mayHaveRun(this.#state, id)) reject(new UnreachableError('this node is stopping'))
      else reject(new OutcomeUnknownError(`this node stopped before ${formatAddress(to)} answered ${method}: it may have been executed`))
    }
    this.#calls.clear()
  }

  sweep(): boolean {
    this.#step({ type: 'tick' })
    return this.#calls.size > 0
  }

  /** The fast path for an actor in this process: the call goes directly to its mailbox. */
  async #callDirect(call: OutgoingCall, argument: unknown, session: string): Promise<unknown> {
    const { to, method, options, deadline } = call
    const copy = isolatePayload(argument, `argument of ${to.actor}.${method}`)
    const begun = performance.now()
    try {
      return await this.#init.callLocal(to, localCall(this.#init.mesh.peer, call, copy, 'copy'), 0, false)
    } catch (error) {
      if (!(error instanceof Moved) && !(error instanceof Refused) && !shouldRetry(error, options)) throw error
      return await this.#callRouted({ ...call, deadline: deadline - (performance.now() - begun) }, copy, session)
    }
  }

  /** Calls the actor on one specific node, regardless of placement, and follows no redirects. */
  async #callPinned(call: OutgoingCall, argument: unknown, node: string): Promise<unknown> {
    const { mesh, callLocal } = this.#init
    const { to, method, options, scope, deadline } = call
    const what = `argument of ${to.actor}.${method}`
    let input = ''
    try {
      if (node === mesh.peer)
        return await callLocal(address(to.actor, to.key), localCall(node, call, isolatePayload(argument, what), 'copy'), 0, true)
      const encoded = encodePayload(argument, what)
      input = this.streams.offer(to, options.input)
      const session = sessionName(`${node} ${formatAddress(to)}`, scope)
      const sent = { ...call, argument: encoded, input, session, deadlineAt: performance.now() + deadline, reason: '' }
      const reply = await this.#request(node, sent, { pinned: true }).then(decodeReply, error => {
        throw inCallersTerms(error, call, mesh.hostName(node))
      })
      if (reply.error !== undefined) throw reply.error
      this.#init.transfers.recycle(encoded)
      return this.#resultOf(node, call, reply)
    } catch (error) {
      if (error instanceof Refused) throw new OverloadedError(error.message)
      if (error instanceof Moved && node !== mesh.peer) throw new UnreachableError(`${formatAddress(to)} is not on ${mesh.hostName(node)}`)
      if (error instanceof Moved)
        throw new UnreachableError(error.message || `${formatAddress(to)} has ended on this node: call again to reach its next activation`)
      throw error
    } finally {
      this.streams.withdraw(input)
    }
  }

  async #callRouted({ to, method, options, scope, deadline }: OutgoingCall, argument: unknown, session: string): Promise<unknown> {
    if (this.#closed) throw new UnreachableError('this node is stopping')
    const encoded = encodePayload(argument, `argument of ${to.actor}.${method}`)
    const input = this.streams.offer(to, options.input)
    const { promise, resolve, reject } = Promise.withResolvers<unknown>()
    const id = ++this.#sequence
    const deadlineAt = performance.now() + deadline
    const call: Outgoing = {
      id,
      to,
      method,
      argument: encoded,
      session,
      options,
      scope,
      input,
      deadlineAt,
      deadline,
      resolve,
      reject,
      reason: ''
    }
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
    this.streams.withdraw(call.input)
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
    const { to, method, argument, options, scope } = call
    const { choice, generation, sequence, again, activation } = effect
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
        // The handler may change its arrays, and a second execution must not see that.
        const own = decodePayload(options.idempotent ? copyPayload(argument) : argument, 'argument')
        const base = localCall(mesh.peer, call, own, 'copy')
        const numbered = { caller: `${node}/${caller}`, sequence, request: undefined, again, activation }
        const value = await this.#init.callLocal(to, { ...base, deadline, numbered }, choice, false)
        return this.#answered(call, { node, activation: '' }, () => call.resolve(value))
      }
      const reply = decodeReply(await this.#request(node, call, { caller, sequence, again, activation, choice }))
      const location = { node, activation: reply.activation }
      if (reply.error === undefined) {
        const value = this.#resultOf(node, call, reply)
        this.#init.transfers.recycle(argument)
        this.#answered(call, location, () => call.resolve(value))
      } else if (shouldRetry(reply.error, options)) this.#failed(call, reply.error, true)
      else this.#answered(call, reply.activation === '' ? undefined : location, () => call.reject(reply.error))
    } catch (error) {
      const found = placed || error instanceof Moved || error instanceof Refused
      if (found || !again || options.idempotent === true) return this.#failed(call, error, node === mesh.peer)
      // The node that received the first attempt is gone and no other can host the actor, so the outcome remains unknown.
      const detail = error instanceof OutcomeUnknownError ? 'its reply is not known' : (error as Error).message
      this.#end(call, new OutcomeUnknownError(`${formatAddress(to)} may have executed ${method} before its node was lost: ${detail}`))
    }
  }

  /** Sends a call to another node, after the arrays of its argument. */
  #request(node: string, call: Omit<Outgoing, 'id' | 'resolve' | 'reject'>, routing: Partial<ActorCall>): Promise<Uint8Array> {
    const { mesh, transfers } = this.#init
    const { to, method, argument, input, session, deadlineAt } = call
    const limits = () => ({ deadline: Math.max(1, Math.ceil(deadlineAt - performance.now())), signal: call.options.signal })
    const send = ({ body, arrays }: SentPayload) =>
      mesh.request(node, ACTOR_PROTOCOL, ActorCall.encode({ ...remoteCall(call, body, input), arrays, ...routing }), limits())
    if (argument instanceof Uint8Array && this.#order.isIdle(session)) return send({ body: argument, arrays: '' })
    call.reason ||= ARRAYS_UNDER_WAY
    const sendArrays = async (): Promise<SentPayload> => {
      const sent = await transfers.send(node, argument, { what: `argument of ${to.actor}.${method}`, ...limits() })
      if (performance.now() >= deadlineAt) throw failure(call, 'late')
      call.reason = ''
      return sent
    }
    return this.#order.run(session, sendArrays, send)
  }

  #resultOf(node: string, { to, method }: OutgoingCall, { value, arrays }: { value: Uint8Array; arrays: string }): unknown {
    try {
      return decodePayload(this.#init.transfers.take(node, { body: value, arrays }), `result of ${to.actor}.${method}`)
    } catch (error) {
      if (!(error instanceof NotDeliveredError)) throw error
      throw new OutcomeUnknownError(`${formatAddress(to)} has executed ${method}, but ${error.message}`)
    }
  }

  #answered(call: Outgoing, location: { node: string; activation: string } | undefined, settle: () => void): void {
    if (this.#take(call)) settle()
    this.#step({ type: 'answered', id: call.id, location })
  }

  /** @param answered - whether the error came from the actor's node, rather than from the transport */
  #failed(call: Outgoing, error: unknown, answered: boolean): void {
    if (!this.#calls.has(call.id)) return
    // The call fails when its own deadline passes.
    if (!answered && error instanceof DeadlineError) return
    const { id } = call
    const retry = (type: 'redirected' | 'refused' | 'undelivered' | 'lost') => {
      call.reason = (error as Error).message
      this.#step({ type, id, answered })
    }
    // The actor's own NotFoundError arrives as a reply. From the transport, it means that the node is stopping.
    const undelivered = error instanceof UnreachableError || error instanceof NotDeliveredError || error instanceof NotFoundError
    if (error instanceof Elsewhere) this.#step({ type: 'redirected', id, node: error.node })
    else if (error instanceof Moved) retry('redirected')
    else if (error instanceof Refused) retry('refused')
    else if (!answered && undelivered) retry('undelivered')
    else if (shouldRetry(error, call.options) || (!answered && error instanceof OutcomeUnknownError)) retry('lost')
    else this.#answered(call, undefined, () => call.reject(error instanceof Error ? error : new GradmeshError(String(error))))
  }
}

/** Rewrites an error of the transport, which names a peer id and a protocol. */
function inCallersTerms(error: unknown, { to, method, deadline }: OutgoingCall, host: string): unknown {
  // This error means that nothing answers the protocol any more.
  if (error instanceof NotFoundError) return new UnreachableError(`${host} is stopping`)
  const what = `${to.map === undefined ? formatAddress(to) : to.actor}.${method}`
  if (error instanceof DeadlineError) return new DeadlineError(`${what} did not answer within ${Math.round(deadline)} ms on ${host}`)
  if (!(error instanceof OutcomeUnknownError)) return error
  return new OutcomeUnknownError(`the connection to ${host} was lost during ${what}, which may have been executed`, { cause: error })
}

function failure(
  { to, method, deadline, reason }: OutgoingCall & { reason: string },
  why: Extract<CallerEffect, { type: 'fail' }>['reason']
): GradmeshError {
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
