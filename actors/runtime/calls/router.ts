import {
  AbortedError,
  type Clock,
  CrashedError,
  DeadlineError,
  deadlines,
  type FencedError,
  GradmeshError,
  InvalidParametersError,
  NotDeliveredError,
  NotFoundError,
  OutcomeUnknownError,
  OverloadedError,
  type Rng,
  Timers,
  UnreachableError
} from '../../../common/index.ts'
import type { IncomingCall } from '../activation/index.ts'
import { type Address, address, formatAddress } from '../address.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { decodeValue, encodeValue, isolate } from '../values.ts'
import { type CallerEffect, callerStep, createCallers, laneIsIdle, MAX_CALLS, MAX_LANE } from './caller-core.ts'
import { callerName, incoming, laneName, remaining, wireOf } from './forms.ts'
import { type Callable, type CallOptions, type CallTarget, DEFAULT_DEADLINE, type StreamOptions } from './handle.ts'
import { currentTurn, type TurnScope } from './scope.ts'
import { Streams } from './streams.ts'
import { ACTOR_PROTOCOL, decodeReply, Elsewhere, encodeCall, Moved, Refused } from './wire.ts'

export interface RouterInit {
  mesh: RuntimeMesh
  clock: Clock
  random: Rng
  /** Tells this life of the node from its earlier ones. */
  life: string
  /** Choice number `choice` of an actor's placement. @throws NotFoundError when no member can take it */
  place(target: Address, choice: number): string
  /** Executes a call here. @throws Elsewhere, Refused, Moved */
  here(target: Address, call: IncomingCall, choice: number, pinned: boolean): Promise<unknown>
  /** Whether the actor is active here, so that a call needs no way to it. */
  isHere(name: string): boolean
  /** Why a turn may not call any more: its actor has a newer epoch elsewhere. */
  stale(scope: TurnScope | undefined): FencedError | undefined
  subscribeHere(target: Address, event: string, signal: AbortSignal, choice: number, pinned: boolean): Promise<AsyncIterable<Uint8Array>>
}

interface Outgoing {
  id: number
  to: Address
  method: string
  argument: unknown
  options: CallOptions
  scope: TurnScope | undefined
  /** Name of the stream that goes with it; '' for none. */
  input: string
  deadlineAt: number
  deadline: number
  resolve(value: unknown): void
  reject(error: unknown): void
  /** Why it was not executed the last time. */
  reason: string
}

/** Carries calls from this node to actors wherever they live. */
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
    if (options.signal?.aborted) return Promise.reject(new AbortedError(`the call of ${formatAddress(to)}.${method} was given up`))
    if (options.input !== undefined && options.idempotent === true) {
      return Promise.reject(new InvalidParametersError('an input is read once: a call with one cannot be idempotent'))
    }
    if (!(deadline > 0)) return Promise.reject(new DeadlineError(`the turn that calls ${formatAddress(to)}.${method} is past its deadline`))
    const stale = this.#init.stale(scope)
    if (stale !== undefined) return Promise.reject(stale)
    if (to.node !== undefined) return this.#pinned(to, to.node, method, argument, options, scope, deadline)
    const name = formatAddress(to)
    const lane = laneName(name, scope)
    if (this.#init.isHere(name) && laneIsIdle(this.#state, lane)) {
      return this.#short(to, lane, method, argument, options, scope, deadline)
    }
    return this.#long(address(to.actor, to.key), lane, method, argument, options, scope, deadline)
  }

  stream(to: CallTarget, method: string, argument: unknown, options: StreamOptions = {}): AsyncIterable<unknown> {
    return this.#streams.call(to, method, argument, options, currentTurn())
  }

  subscribe(to: CallTarget, event: string, options: { signal?: AbortSignal } = {}): Promise<AsyncIterable<unknown>> {
    return this.#streams.subscribe(to, event, options)
  }

  /** What a caller offers as a stream to a method, for the node that asks. */
  input(id: string, from: string): AsyncIterable<Uint8Array> {
    return this.#streams.input(id, from)
  }

  /** Input of a call that arrived, taken from its caller when the method reads it. */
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

  /** An actor of this process: the call goes straight to its mailbox. */
  async #short(
    to: Address,
    lane: string,
    method: string,
    argument: unknown,
    options: CallOptions,
    scope: TurnScope | undefined,
    deadline: number
  ): Promise<unknown> {
    const copy = isolate(argument, `argument of ${to.actor}.${method}`)
    const begun = performance.now()
    try {
      return await this.#init.here(to, incoming(this.#init.mesh.peer, method, copy, options, scope, deadline, 'copy'), 0, false)
    } catch (error) {
      if (!(error instanceof Moved) && !(error instanceof Refused) && !mayRepeat(error, options)) throw error
      const left = deadline - (performance.now() - begun)
      return await this.#long(address(to.actor, to.key), lane, method, copy, options, scope, left)
    }
  }

  /** A call to one node, whoever owns the actor: nobody else is asked. */
  async #pinned(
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
        const call = incoming(mesh.peer, method, isolate(argument, what), options, scope, deadline, 'copy')
        return await this.#init.here(address(to.actor, to.key), call, 0, true)
      }
      const encoded = encodeValue(argument, what)
      input = this.#streams.offer(to, options.input)
      const request = encodeCall({ ...wireOf(to, method, encoded, options, scope, input), pinned: true })
      const { signal } = options
      const reply = decodeReply(
        await mesh.request(node, ACTOR_PROTOCOL, request, signal === undefined ? { deadline } : { deadline, signal })
      )
      if (reply.type === 'value') return decodeValue(reply.value, `result of ${to.actor}.${method}`)
      if (reply.type === 'failed') throw reply.error
      if (reply.type === 'refused') throw new OverloadedError(reply.reason)
      throw new UnreachableError(`${formatAddress(to)} is not on ${mesh.hostName(node)}`)
    } catch (error) {
      if (error instanceof Refused) throw new OverloadedError(error.message)
      if (error instanceof Moved)
        throw new UnreachableError(error.message || `${formatAddress(to)} has ended here: call again and it is found where it lives now`)
      throw error
    } finally {
      this.#streams.withdraw(input)
    }
  }

  async #long(
    to: Address,
    lane: string,
    method: string,
    argument: unknown,
    options: CallOptions,
    scope: TurnScope | undefined,
    deadline: number
  ): Promise<unknown> {
    if (this.#closed) throw new UnreachableError('this node is stopping')
    const encoded = encodeValue(argument, `argument of ${to.actor}.${method}`)
    const input = this.#streams.offer(to, options.input)
    return await new Promise((resolve, reject) => {
      const id = ++this.#sequence
      const deadlineAt = performance.now() + deadline
      const call: Outgoing = {
        id,
        to,
        method,
        argument: encoded,
        options,
        scope,
        input,
        deadlineAt,
        deadline,
        resolve,
        reject,
        reason: ''
      }
      const { signal } = options
      if (signal !== undefined) {
        const onAbort = () => this.#end(call, new AbortedError(`the call of ${formatAddress(to)}.${method} was given up`))
        signal.addEventListener('abort', onAbort, { once: true })
        call.resolve = value => {
          signal.removeEventListener('abort', onAbort)
          resolve(value)
        }
        call.reject = error => {
          signal.removeEventListener('abort', onAbort)
          reject(error)
        }
      }
      this.#calls.set(id, call)
      if (this.#calls.size === 1) deadlines.watch(this)
      this.#step({ type: 'call', id, lane, idempotent: options.idempotent ?? false, deadline })
    })
  }

  /** Whoever takes a call ends it. @returns whether it was still there */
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
    for (const effect of callerStep(this.#state, event, { now: clock.now(), random })) this.#carryOut(effect)
  }

  #carryOut(effect: CallerEffect): void {
    if (effect.type === 'setTimer') {
      this.#timers.set(effect.id, effect.delay)
      return
    }
    if (effect.type === 'cancelTimer') {
      this.#timers.cancel(effect.id)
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
      placed = node !== mesh.peer || !again || this.#init.isHere(formatAddress(to))
      const deadline = Math.max(1, Math.ceil(call.deadlineAt - performance.now()))
      const caller = callerName(this.#init.life, generation, scope)
      if (node === mesh.peer) {
        // As any other node would see to it.
        const stale = this.#init.stale(scope)
        if (stale !== undefined) throw stale
        const base = incoming(mesh.peer, method, decodeValue(argument, 'argument'), options, scope, deadline, 'copy')
        const numbered = { caller: `${node}/${caller}`, sequence, request: undefined, again, activation }
        const value = await this.#init.here(to, { ...base, numbered }, choice, false)
        return this.#answered(call, { node, activation: '' }, () => call.resolve(value))
      }
      const request = encodeCall({
        ...wireOf(to, method, argument, options, scope, call.input),
        caller,
        sequence,
        again,
        activation,
        choice
      })
      const reply = decodeReply(
        await mesh.request(node, ACTOR_PROTOCOL, request, signal === undefined ? { deadline } : { deadline, signal })
      )
      if (reply.type === 'value') {
        const value = decodeValue(reply.value, `result of ${to.actor}.${method}`)
        this.#answered(call, { node, activation: reply.activation }, () => call.resolve(value))
      } else if (reply.type === 'failed') {
        if (mayRepeat(reply.error, options)) return this.#failed(call, reply.error, true)
        const location = reply.activation === '' ? undefined : { node, activation: reply.activation }
        this.#answered(call, location, () => call.reject(reply.error))
      } else if (reply.type === 'elsewhere') {
        this.#step(reply.node === undefined ? { type: 'redirected', id: call.id } : { type: 'redirected', id: call.id, node: reply.node })
      } else {
        call.reason = reply.reason
        this.#step({ type: 'refused', id: call.id })
      }
    } catch (error) {
      const found = placed || error instanceof Elsewhere || error instanceof Moved || error instanceof Refused
      if (found || !again || options.idempotent === true) return this.#failed(call, error, node === mesh.peer)
      // Who had it is gone, and nobody else could have it: that says nothing of what was executed.
      const why = `${formatAddress(to)} may have executed ${method} before its node was lost: ${(error as Error).message}`
      this.#end(call, new OutcomeUnknownError(why))
    }
  }

  #answered(call: Outgoing, location: { node: string; activation: string } | undefined, settle: () => void): void {
    if (this.#take(call)) settle()
    this.#step(location === undefined ? { type: 'answered', id: call.id } : { type: 'answered', id: call.id, location })
  }

  /** @param answered - by whoever has the actor, and not by the way there */
  #failed(call: Outgoing, error: unknown, answered: boolean): void {
    if (!this.#calls.has(call.id)) return
    const { id } = call
    if (error instanceof Elsewhere) {
      this.#step(error.node === undefined ? { type: 'redirected', id } : { type: 'redirected', id, node: error.node })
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
    // What an actor itself does not find comes as its answer: a node that does not answer to this protocol is about to go.
    if (!answered && (error instanceof UnreachableError || error instanceof NotDeliveredError || error instanceof NotFoundError)) {
      call.reason = error.message
      this.#step({ type: 'undelivered', id })
      return
    }
    if (mayRepeat(error, call.options) || (!answered && error instanceof OutcomeUnknownError)) {
      call.reason = (error as Error).message
      this.#step({ type: 'lost', id, answered })
      return
    }
    // The call's own deadline ends it.
    if (!answered && error instanceof DeadlineError) return
    this.#answered(call, undefined, () => call.reject(error instanceof GradmeshError ? error : toError(error)))
  }
}

function failure({ to, method, deadline, reason }: Outgoing, why: Extract<CallerEffect, { type: 'fail' }>['reason']): GradmeshError {
  const name = formatAddress(to)
  switch (why) {
    case 'overloaded':
      return new OverloadedError(
        `${name} is not called: ${MAX_LANE} calls to it, or ${MAX_CALLS} of this node, wait for an answer: slow down`
      )
    case 'unknown':
      return new OutcomeUnknownError(`the connection was lost before ${name} answered ${method}: it may have been executed`)
    case 'late':
      return new DeadlineError(`${name}.${method} did not answer within ${Math.round(deadline)} ms${reason && ` (${reason})`}`)
  }
}

/** It may have been executed, or its actor is started again soon: a call that does no harm when it is executed twice is sent again. */
function mayRepeat(error: unknown, { idempotent }: CallOptions): boolean {
  return idempotent === true && (error instanceof OutcomeUnknownError || (error instanceof CrashedError && error.retryable))
}

function toError(error: unknown): Error {
  return error instanceof Error ? error : new GradmeshError(String(error))
}
