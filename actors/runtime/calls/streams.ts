import {
  AbortedError,
  abortable,
  DeadlineError,
  GradmeshError,
  MalformedError,
  NotDeliveredError,
  NotFoundError,
  OutcomeUnknownError,
  OverloadedError,
  UnreachableError
} from '../../../common/index.ts'
import { type Address, address, formatAddress } from '../address.ts'
import { decodeValue, encodeValue } from '../values.ts'
import { incoming, remaining, wireOf } from './forms.ts'
import { type CallTarget, DEFAULT_DEADLINE, type StreamOptions } from './handle.ts'
import { Queue } from './queue.ts'
import type { RouterInit } from './router.ts'
import { currentTurn, type TurnScope } from './scope.ts'
import { decodeReply, Elsewhere, encodeCall, INPUT_PROTOCOL, Moved, Refused, STREAM_PROTOCOL } from './wire.ts'

/** Streams that callers of this node offer at a time. */
const MAX_INPUTS = 1024
/** Longest wait between two attempts to find the actor, ms. */
const MAX_PAUSE = 500
/** Longest time that the platform's timers take, ms. */
const MAX_TIMER = 2 ** 31 - 1
/** Events that wait for whoever reads a subscription. */
const MAX_BEHIND = 256

interface Input {
  to: string
  items: AsyncIterable<unknown>
}

interface Opened {
  items: AsyncIterable<unknown>
}

/** Streams of results, of input and of events, from this node to actors wherever they live. */
export class Streams {
  readonly #init: RouterInit
  readonly #inputs = new Map<string, Input>()
  #sequence = 0

  constructor(init: RouterInit) {
    this.#init = init
  }

  async *call(
    to: CallTarget,
    method: string,
    argument: unknown,
    options: StreamOptions,
    scope: TurnScope | undefined
  ): AsyncGenerator<unknown> {
    const ended = new AbortController()
    const signal = options.signal === undefined ? ended.signal : AbortSignal.any([ended.signal, options.signal])
    const what = `${formatAddress(to)}.${method}`
    const deadline = remaining(options.deadline ?? Number.POSITIVE_INFINITY, scope)
    if (!(deadline > 0)) throw new DeadlineError(`the turn that calls ${what} is past its deadline`)
    const late = new DeadlineError(`the stream of ${what} did not end within ${deadline} ms`)
    const stale = this.#init.stale(scope)
    if (stale !== undefined) throw stale
    const encoded = encodeValue(argument, `argument of ${to.actor}.${method}`)
    const input = this.offer(to, options.input)
    const begun = performance.now()
    const timer = Number.isFinite(deadline) ? setTimeout(() => ended.abort(late), Math.min(deadline, MAX_TIMER)) : undefined
    try {
      const { items } = await this.#find(to, what, signal, async (node, choice) => {
        const pinned = to.node !== undefined
        const left = Math.max(1, deadline - (performance.now() - begun))
        if (node !== this.#init.mesh.peer) {
          const wire = { ...wireOf(to, method, encoded, options, scope, input), choice, pinned }
          return await this.#open(node, encodeCall(wire), { signal, deadline: left }, what)
        }
        const call = incoming(node, method, decodeValue(encoded, 'argument'), { ...options, signal }, scope, left, 'as-is')
        const answer = this.#init.here(to, { ...call, streams: true }, choice, pinned).catch(error => {
          throw error instanceof Elsewhere || error instanceof Moved || error instanceof Refused ? error : new Answered(error)
        })
        const { stream } = (await answer) as { stream: AsyncIterable<Uint8Array> }
        return { items: decoded(stream, what) }
      })
      // One that never gives its next item is given up, too.
      yield* abortable(items, signal)
      if (signal.aborted) throw new AbortedError(`the stream of ${what} was given up`)
    } catch (error) {
      throw ended.signal.reason === late ? late : error
    } finally {
      clearTimeout(timer)
      ended.abort()
      this.withdraw(input)
    }
  }

  async subscribe(to: CallTarget, event: string, options: { signal?: AbortSignal }): Promise<AsyncIterable<unknown>> {
    const stale = this.#init.stale(currentTurn())
    if (stale !== undefined) throw stale
    const ended = new AbortController()
    const signal = options.signal === undefined ? ended.signal : AbortSignal.any([ended.signal, options.signal])
    const what = `event ${event} of ${formatAddress(to)}`
    const queue = new Queue<unknown>(MAX_BEHIND)
    signal.addEventListener('abort', () => queue.finish(), { once: true })
    const open = () => this.#find(to, what, signal, (node, choice) => this.#listen(to, event, node, choice, signal, what))
    const first = await open()
    void (async () => {
      let opened = first
      for (;;) {
        try {
          for await (const item of opened.items) {
            if (!queue.push(item)) throw new OverloadedError(`${MAX_BEHIND} of ${what} wait to be read: read faster, then subscribe again`)
          }
          if (signal.aborted) return
        } catch (error) {
          if (signal.aborted) return
          if (!lost(error)) return void queue.close(error)
        }
        try {
          // The actor has moved, or its node is gone: the subscription follows it.
          opened = await found(open, signal)
        } catch (error) {
          queue.close(signal.aborted ? undefined : error)
          return
        }
      }
    })()
    return {
      [Symbol.asyncIterator]: () => ({
        next: () => queue.next(),
        return: async () => {
          ended.abort()
          queue.close()
          return { done: true as const, value: undefined }
        }
      })
    }
  }

  /** The items of an input that `from` may read, once. */
  async *input(id: string, from: string): AsyncGenerator<Uint8Array> {
    const input = this.#inputs.get(id)
    if (input === undefined)
      throw new NotFoundError(`${this.#init.mesh.hostName(from)} asked for an input stream that is no longer offered`)
    this.#inputs.delete(id)
    for await (const item of input.items) yield encodeValue(item, `item for ${input.to}`)
  }

  /** The input of a call that came from `from`, read when the method reads. */
  async *pull(from: string, id: string, signal: AbortSignal): AsyncGenerator<unknown> {
    const request = new TextEncoder().encode(id)
    for await (const item of this.#init.mesh.stream(from, INPUT_PROTOCOL, request, { signal })) yield decodeValue(item, 'item of an input')
  }

  /** Lets the node that runs a method read what its caller gives. @returns its name; '' for nothing @throws OverloadedError */
  offer(to: Address, items: AsyncIterable<unknown> | undefined): string {
    if (items === undefined) return ''
    if (this.#inputs.size >= MAX_INPUTS) throw new OverloadedError(`${MAX_INPUTS} input streams are offered here already`)
    const id = `${this.#init.life}.${++this.#sequence}.${Math.floor(this.#init.random.float() * 2 ** 32).toString(36)}`
    this.#inputs.set(id, { to: formatAddress(to), items })
    return id
  }

  /** Nobody will ask for it any more. */
  withdraw(input: string): void {
    if (input !== '') this.#inputs.delete(input)
  }

  async #listen(to: CallTarget, event: string, node: string, choice: number, signal: AbortSignal, what: string): Promise<Opened> {
    if (node === this.#init.mesh.peer) {
      const items = await this.#init.subscribeHere(address(to.actor, to.key), event, signal, choice, to.node !== undefined)
      return { items: decoded(items, what) }
    }
    const scope = currentTurn()
    const none = new Uint8Array(0)
    const wire = { ...wireOf(to, '', none, {}, scope, ''), event, choice, pinned: to.node !== undefined }
    try {
      return await this.#open(node, encodeCall(wire), { signal }, what)
    } catch (error) {
      // To subscribe executes nothing.
      throw error instanceof Answered ? error.error : error
    }
  }

  /** Asks `node`; its first frame says whether it is the right one. */
  async #open(node: string, request: Uint8Array, options: { signal: AbortSignal; deadline?: number }, what: string): Promise<Opened> {
    const iterator = this.#init.mesh.stream(node, STREAM_PROTOCOL, request, options)[Symbol.asyncIterator]()
    const first = await iterator.next().catch(error => {
      // As of a call: the node is about to go.
      throw error instanceof NotFoundError ? new UnreachableError(error.message) : error
    })
    if (first.done === true) throw new MalformedError(`${this.#init.mesh.hostName(node)} answered ${what} with nothing`)
    const reply = decodeReply(first.value)
    if (reply.type !== 'value') {
      await iterator.return?.()
      if (reply.type === 'elsewhere') throw new Elsewhere(reply.node)
      throw reply.type === 'refused' ? new Refused(reply.reason) : new Answered(reply.error)
    }
    return { items: decoded({ [Symbol.asyncIterator]: () => iterator }, what) }
  }

  /** Tries nodes until one takes it. Nothing has been executed by those that did not. */
  async #find(
    to: CallTarget,
    what: string,
    signal: AbortSignal,
    attempt: (node: string, choice: number) => Promise<Opened>
  ): Promise<Opened> {
    const end = performance.now() + DEFAULT_DEADLINE
    let node = to.node
    let choice = 0
    let reason = ''
    for (let tries = 0; performance.now() < end; tries++) {
      if (signal.aborted) throw new AbortedError(`${what} was given up`)
      try {
        return await attempt(node ?? this.#init.place(to, choice), choice)
      } catch (error) {
        if (to.node !== undefined && (error instanceof Moved || error instanceof Refused))
          throw new UnreachableError(`${what} is not on ${to.node}`)
        if (error instanceof Answered) throw error.error
        node = undefined
        if (error instanceof Elsewhere && error.node !== undefined && tries < 6) node = error.node
        else if (error instanceof Refused) {
          choice++
          reason = error.message
          continue
        } else if (!(error instanceof Moved) && !(error instanceof UnreachableError) && !(error instanceof NotDeliveredError)) throw error
        reason = error instanceof Moved ? 'it is moving' : (error as Error).message
        if (node === undefined) await paused(Math.min(MAX_PAUSE, 20 * 2 ** tries), signal)
      }
    }
    throw new DeadlineError(`${what} was not found within ${DEFAULT_DEADLINE} ms (${reason})`)
  }
}

/** What an actor has answered, whatever it is: its method may have been executed, and is not called again. */
class Answered {
  readonly error: unknown

  constructor(error: unknown) {
    this.error = error
  }
}

function lost(error: unknown): boolean {
  return error instanceof OutcomeUnknownError || error instanceof UnreachableError || error instanceof NotDeliveredError
}

/** Opens anew what was lost; an actor that is on its way to another node may refuse for a while. */
async function found(open: () => Promise<Opened>, signal: AbortSignal): Promise<Opened> {
  const end = performance.now() + DEFAULT_DEADLINE
  for (let pause = MAX_PAUSE / 10; ; pause = MAX_PAUSE) {
    await paused(pause, signal)
    try {
      return await open()
    } catch (error) {
      const again = error instanceof GradmeshError && error.retryable && performance.now() < end
      if (signal.aborted || !again) throw error
    }
  }
}

async function* decoded(items: AsyncIterable<Uint8Array>, what: string): AsyncGenerator<unknown> {
  for await (const item of items) yield decodeValue(item, `item of ${what}`)
}

async function paused(ms: number, signal: AbortSignal): Promise<void> {
  await new Promise<void>(resolve => {
    const timer = setTimeout(done, ms)
    function done() {
      clearTimeout(timer)
      signal.removeEventListener('abort', done)
      resolve()
    }
    signal.addEventListener('abort', done, { once: true })
  })
}
