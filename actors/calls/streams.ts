import { setTimeout as delay } from 'node:timers/promises'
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
} from '../../common/index.ts'
import { type Address, address, formatAddress } from '../address.ts'
import { decodePayload, encodePayload } from '../payload.ts'
import { decodeValue, encodeValue } from '../values.ts'
import { localCall, type OutgoingCall, remaining, remoteCall } from './build-call.ts'
import { type CallTarget, DEFAULT_DEADLINE } from './handle.ts'
import { ActorCall } from './messages.ts'
import { Queue } from './queue.ts'
import type { RouterInit } from './router-init.ts'
import { currentTurn } from './scope.ts'
import { decodeReply, Elsewhere, INPUT_PROTOCOL, Moved, Refused, STREAM_PROTOCOL } from './wire.ts'

/** The most input streams that callers on this node may offer at a time. */
const MAX_INPUTS = 1024
/** The longest delay between two attempts to find an actor. */
const MAX_RETRY_DELAY_MS = 500
/** The longest delay that Node.js timers support. */
const MAX_TIMEOUT_MS = 2 ** 31 - 1
/** The most unread events that a subscription may buffer. */
const MAX_UNREAD_EVENTS = 256

type Items = AsyncIterable<unknown>

/** Opens result streams, input streams and event subscriptions from this node to actors on any node. */
export class Streams {
  readonly #init: RouterInit
  readonly #inputs = new Map<string, { to: string; items: Items }>()
  #sequence = 0

  constructor(init: RouterInit) {
    this.#init = init
  }

  async *call({ to, method, options, scope }: Omit<OutgoingCall, 'deadline'>, argument: unknown): AsyncGenerator<unknown> {
    const ended = new AbortController()
    const signal = options.signal === undefined ? ended.signal : AbortSignal.any([ended.signal, options.signal])
    const what = `${formatAddress(to)}.${method}`
    const deadline = remaining(options.deadline ?? Number.POSITIVE_INFINITY, scope)
    if (!(deadline > 0)) throw new DeadlineError(`the turn that calls ${what} is past its deadline`)
    const late = new DeadlineError(`the stream of ${what} did not end within ${deadline} ms`)
    const stale = this.#init.stale(scope)
    if (stale !== undefined) throw stale
    const encoded = encodePayload(argument, `argument of ${to.actor}.${method}`)
    const input = this.offer(to, options.input)
    const begun = performance.now()
    const timer = Number.isFinite(deadline) ? setTimeout(() => ended.abort(late), Math.min(deadline, MAX_TIMEOUT_MS)) : undefined
    try {
      const items = await this.#find(to, what, signal, async (node, choice) => {
        const pinned = to.node !== undefined
        const left = Math.max(1, deadline - (performance.now() - begun))
        const call: OutgoingCall = { to, method, options: { ...options, signal }, scope, deadline: left }
        if (node !== this.#init.mesh.peer) {
          const { body, arrays } = await this.#init.transfers.send(node, encoded, { what: `argument of ${what}`, deadline: left, signal })
          return await this.#open(node, { ...remoteCall(call, body, input), arrays, choice, pinned }, { signal, deadline: left }, what)
        }
        const local = localCall(node, call, decodePayload(encoded, 'argument'), 'as-is')
        const answer = this.#init.callLocal(to, { ...local, streams: true }, choice, pinned).catch(error => {
          throw error instanceof Moved || error instanceof Refused ? error : new Answered(error)
        })
        const { stream } = (await answer) as { stream: AsyncIterable<Uint8Array> }
        return decoded(stream, what)
      })
      // Cancellation must also work if the next item never arrives.
      yield* abortable(items, signal)
      if (signal.aborted) throw new AbortedError(`the stream of ${what} was cancelled`)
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
    const queue = new Queue<unknown>(MAX_UNREAD_EVENTS)
    signal.addEventListener('abort', () => queue.finish(), { once: true })
    const open = () => this.#find(to, what, signal, (node, choice) => this.#listen(to, event, node, choice, signal, what))
    let items = await open()
    void (async () => {
      for (;;) {
        try {
          for await (const item of items) {
            if (!queue.push(item))
              throw new OverloadedError(`${what} has ${MAX_UNREAD_EVENTS} unread values: read faster, then subscribe again`)
          }
          if (signal.aborted) return
        } catch (error) {
          if (signal.aborted) return
          if (!isConnectionLoss(error)) return void queue.close(error)
        }
        try {
          // The actor has moved or its node has failed, so the subscription follows it.
          items = await reopen(open, signal)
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

  /** Serves an offered input stream to the node `from`. Each stream can be read once. */
  async *input(id: string, from: string): AsyncGenerator<Uint8Array> {
    const input = this.#inputs.get(id)
    if (input === undefined)
      throw new NotFoundError(`${this.#init.mesh.hostName(from)} asked for an input stream that is no longer offered`)
    this.#inputs.delete(id)
    for await (const item of input.items) yield encodeValue(item, `item for ${input.to}`)
  }

  /** Fetches the input stream of a call from the calling node, when the method starts to read it. */
  async *pull(from: string, id: string, signal: AbortSignal): AsyncGenerator<unknown> {
    const request = new TextEncoder().encode(id)
    for await (const item of this.#init.mesh.stream(from, INPUT_PROTOCOL, request, { signal })) yield decodeValue(item, 'item of an input')
  }

  /** Makes a caller's input available to the node that runs the method. @returns its id, or '' without input @throws OverloadedError */
  offer(to: Address, items: AsyncIterable<unknown> | undefined): string {
    if (items === undefined) return ''
    if (this.#inputs.size >= MAX_INPUTS) throw new OverloadedError(`this node has reached its limit of ${MAX_INPUTS} input streams`)
    const id = `${this.#init.bootId}.${++this.#sequence}.${Math.floor(this.#init.random.float() * 2 ** 32).toString(36)}`
    this.#inputs.set(id, { to: formatAddress(to), items })
    return id
  }

  /** Removes an offered input stream once its call is over. */
  withdraw(input: string): void {
    if (input !== '') this.#inputs.delete(input)
  }

  async #listen(to: CallTarget, event: string, node: string, choice: number, signal: AbortSignal, what: string): Promise<Items> {
    const { mesh, subscribeLocal } = this.#init
    const pinned = to.node !== undefined
    if (node === mesh.peer) return decoded(await subscribeLocal(address(to.actor, to.key), event, signal, choice, pinned), what)
    const call = remoteCall({ to, method: '', options: {}, scope: currentTurn(), deadline: Infinity }, new Uint8Array(0), '')
    try {
      return await this.#open(node, { ...call, event, choice, pinned }, { signal }, what)
    } catch (error) {
      // Subscribing executes no method, so it is always safe to retry.
      throw error instanceof Answered ? error.error : error
    }
  }

  /** Opens a stream to `node`. The first frame says whether that node hosts the actor. */
  async #open(node: string, call: Partial<ActorCall>, options: { signal: AbortSignal; deadline?: number }, what: string): Promise<Items> {
    const iterator = this.#init.mesh.stream(node, STREAM_PROTOCOL, ActorCall.encode(call), options)[Symbol.asyncIterator]()
    const first = await iterator.next().catch(error => {
      // As with a call, NotFoundError from the transport means that the node is stopping.
      throw error instanceof NotFoundError ? new UnreachableError(error.message) : error
    })
    if (first.done === true) throw new MalformedError(`${this.#init.mesh.hostName(node)} closed the stream of ${what} without a reply`)
    try {
      const { error } = decodeReply(first.value)
      if (error !== undefined) throw new Answered(error)
    } catch (error) {
      await iterator.return?.()
      throw error
    }
    return decoded({ [Symbol.asyncIterator]: () => iterator }, what)
  }

  /** Tries nodes until one accepts the request. The nodes that decline it have executed nothing. */
  async #find(
    to: CallTarget,
    what: string,
    signal: AbortSignal,
    attempt: (node: string, choice: number) => Promise<Items>
  ): Promise<Items> {
    const end = performance.now() + DEFAULT_DEADLINE
    let node = to.node
    let choice = 0
    let reason = ''
    for (let tries = 0; performance.now() < end; tries++) {
      if (signal.aborted) throw new AbortedError(`${what} was cancelled`)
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
        if (node === undefined) await sleep(Math.min(MAX_RETRY_DELAY_MS, 20 * 2 ** tries), signal)
      }
    }
    throw new DeadlineError(`${what} was not found within ${DEFAULT_DEADLINE} ms (${reason})`)
  }
}

/** Wraps an error that came from the actor. Its method may have been executed, so the request must not be retried. */
class Answered {
  readonly error: unknown

  constructor(error: unknown) {
    this.error = error
  }
}

function isConnectionLoss(error: unknown): boolean {
  return error instanceof OutcomeUnknownError || error instanceof UnreachableError || error instanceof NotDeliveredError
}

/** Reopens a lost subscription. It retries for a while, because an actor that is moving may refuse at first. */
async function reopen(open: () => Promise<Items>, signal: AbortSignal): Promise<Items> {
  const end = performance.now() + DEFAULT_DEADLINE
  for (let pause = MAX_RETRY_DELAY_MS / 10; ; pause = MAX_RETRY_DELAY_MS) {
    await sleep(pause, signal)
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

/** Resolves after `ms`, or as soon as `signal` is aborted. */
async function sleep(ms: number, signal: AbortSignal): Promise<void> {
  // The only error is the abort, which the callers check for themselves.
  await delay(ms, undefined, { signal }).catch(() => {})
}
