import type { Callable, CallTarget } from '../../actors/client.ts'
import { decodeValue, encodeValue } from '../../actors/client.ts'
import type { CallOptions, Emitted, StreamOptions } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { stateFromJson } from '../actor-state-json.ts'
import { CBOR, JSON_LINES, MAX_RESPONSE_BYTES } from '../protocol.ts'
import type { Call, Transport } from './transport.ts'

const DEFAULT_DEADLINE_MS = 10_000
/** The node enforces a call's deadline. The client waits this much longer, in case the node itself has stopped answering. */
const GRACE_MS = 5000

/** Delivers the calls of handles through a node's HTTP routes. */
export class HttpCalls implements Callable {
  readonly #node: Transport
  readonly #closed: AbortSignal[]

  /** @param closed - aborts all calls and streams */
  constructor(node: Transport, closed?: AbortSignal) {
    this.#node = node
    this.#closed = closed === undefined ? [] : [closed]
  }

  async call(to: CallTarget, method: string, argument: unknown, options: CallOptions = {}): Promise<unknown> {
    const timeout = (options.deadline ?? DEFAULT_DEADLINE_MS) + GRACE_MS
    return decodeValue(await this.#node.body({ ...this.#request(to, method, argument, options, CBOR), timeout }), 'result')
  }

  async *stream(to: CallTarget, method: string, argument: unknown, options: StreamOptions = {}): AsyncGenerator<unknown> {
    const lines = this.#node.lines<Emitted>({ ...this.#request(to, method, argument, options, JSON_LINES), maxLine: MAX_RESPONSE_BYTES })
    for await (const { value } of lines) yield stateFromJson(value)
  }

  async subscribe(to: CallTarget, event: string, options: { signal?: AbortSignal } = {}): Promise<AsyncIterable<unknown>> {
    const path = `${pathOf(to)}/events/${encodeURIComponent(event)}`
    const call: Call = { method: 'GET', path, signal: this.#signal(options.signal), maxLine: MAX_RESPONSE_BYTES }
    // The response begins when the subscription is in place.
    const response = await this.#node.send({ ...call, timeout: DEFAULT_DEADLINE_MS + GRACE_MS })
    const lines = this.#node.linesOf<Emitted>(response, call)
    let ended = false
    // This is not a generator, because a generator's `return()` would wait for an event that may never arrive.
    const events: AsyncIterator<Emitted, undefined> = {
      async next() {
        try {
          const { done, value: line } = await lines.next()
          if (!done) return { done: false, value: { ...line, value: stateFromJson(line.value) } }
        } catch (error) {
          if (!ended) throw error
        }
        return { done: true, value: undefined }
      },
      async return() {
        ended = true
        response.destroy()
        return { done: true, value: undefined }
      }
    }
    return { [Symbol.asyncIterator]: () => events }
  }

  #request(to: CallTarget, method: string, argument: unknown, options: CallOptions, accept: string): Call {
    if (options.input !== undefined) throw new InvalidParametersError('a call over HTTP cannot have an input stream; use join() instead')
    const query = new URLSearchParams(options.idempotent ? { idempotent: 'true' } : {})
    if (options.deadline !== undefined) query.set('deadline', String(Math.ceil(options.deadline)))
    const { traceparent, tracestate } = options.trace ?? {}
    return {
      method: 'POST',
      path: `${pathOf(to)}/${encodeURIComponent(method)}?${query}`,
      headers: { accept, 'content-type': CBOR, ...(traceparent && { traceparent }), ...(tracestate && { tracestate }) },
      body: encodeValue(argument, 'argument'),
      signal: this.#signal(options.signal)
    }
  }

  #signal(signal: AbortSignal | undefined): AbortSignal {
    return AbortSignal.any(signal === undefined ? this.#closed : [signal, ...this.#closed])
  }
}

function pathOf({ actor, key }: CallTarget): string {
  if (key === '.' || key === '..') throw new InvalidParametersError(`the key '${key}' cannot be part of a URL; use another key`)
  return `/actors/${actor}/${encodeURIComponent(key)}`
}
