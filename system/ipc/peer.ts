import {
  AbortedError,
  DeadlineError,
  fromWireError,
  MalformedError,
  OverloadedError,
  toWireError,
  type WireError
} from '../../common/index.ts'

/** A message between two peers. A port that does not trust the sender sets the `size` of a call, in bytes. */
export type Message =
  | { type: 'call'; id: number; method: string; argument: unknown; size?: number }
  | { type: 'cancel'; id: number }
  | { type: 'notice'; method: string; argument: unknown }
  | { type: 'reply'; id: number; value: unknown }
  | { type: 'failed'; id: number; error: WireError }

/** One end of a connection that delivers messages in order. It drops them once the other end has gone. */
export interface Port {
  /** @param transfer - the buffers that the port may move instead of copying them */
  send(message: Message, transfer?: ArrayBuffer[]): void
  listen(receive: (message: Message) => void): void
}

/** Declares what one side offers, as methods with one argument. A notice has no reply. */
export interface Side {
  calls?: object
  notices?: object
}

type ArgumentOf<Method> = Method extends (argument: infer Argument) => unknown ? Argument : never
type ResultOf<Method> = Method extends (argument: never) => infer Result ? Result : never
type CallHandler<Method> = (argument: ArgumentOf<Method>, call: IncomingCall) => ResultOf<Method> | Promise<ResultOf<Method>>
type CallHandlers<Calls> = { [Name in keyof Calls]: CallHandler<Calls[Name]> }

/** Implements a {@link Side}. Handlers start in the order in which their messages were sent. */
export type Handlers<Own extends Side> = { [Kind in keyof Own]: Kind extends 'calls' ? CallHandlers<Own[Kind]> : Own[Kind] }

/** A call that is being answered. Its signal aborts when the caller gives up or has gone. */
export class IncomingCall extends AbortController {
  /** A handler adds the buffers of its result that may be moved to the caller. */
  readonly transfer: ArrayBuffer[] = []
}

export interface CallOptions {
  signal?: AbortSignal | undefined
  /** @default no limit */
  timeoutMs?: number
  /** The buffers of the argument that may be moved to the other side. */
  transfer?: ArrayBuffer[] | undefined
  /** Names the call in the error for an abort or a timeout. */
  subject?: string
}

/** Bounds the number and the total size of the calls that are being answered. Notices are not limited. */
export interface Limits {
  calls: number
  bytes: number
}

const NO_LIMITS: Limits = { calls: Number.POSITIVE_INFINITY, bytes: Number.POSITIVE_INFINITY }

interface PendingCall extends PromiseWithResolvers<any> {
  /** Removes the call's timer and its abort listener. */
  release(): void
}

/** Calls the `Remote` side of a port, and answers for its `Own` side. An error of a gradmesh class keeps its class on the way. */
export class Peer<Remote extends Side, Own extends Side = Side> {
  readonly #port: Port
  // A name comes from the other side, and a map does not mistake one such as `constructor` for a handler.
  readonly #calls: Map<string, (argument: unknown, call: IncomingCall) => unknown>
  readonly #notices: Map<string, (argument: unknown) => void>
  readonly #limits: Limits
  readonly #pending = new Map<number, PendingCall>()
  readonly #incoming = new Map<number, IncomingCall>()
  #incomingBytes = 0
  #lastId = 0
  #failure: Error | undefined

  constructor(port: Port, handlers?: Handlers<Own>, limits = NO_LIMITS) {
    const { calls = {}, notices = {} } = (handlers ?? {}) as Side
    this.#port = port
    this.#calls = new Map(Object.entries(calls))
    this.#notices = new Map(Object.entries(notices))
    this.#limits = limits
    port.listen(message => this.#receive(message))
  }

  /** The number of calls that wait for their reply. */
  get pending(): number {
    return this.#pending.size
  }

  /** The error with which this peer was closed, if it has been. */
  get failure(): Error | undefined {
    return this.#failure
  }

  /** @throws what the handler throws, AbortedError, DeadlineError, or the error with which this peer was closed */
  call<Name extends keyof Remote['calls'] & string>(
    method: Name,
    argument: ArgumentOf<Remote['calls'][Name]>,
    { signal, timeoutMs = Number.POSITIVE_INFINITY, transfer, subject = method }: CallOptions = {}
  ): Promise<ResultOf<Remote['calls'][Name]>> {
    const aborted = () => new AbortedError(`${subject} was aborted`, { cause: signal?.reason })
    if (this.#failure !== undefined) return Promise.reject(this.#failure)
    if (signal?.aborted) return Promise.reject(aborted())
    const id = ++this.#lastId
    const giveUp = (error: Error) => {
      this.#port.send({ type: 'cancel', id })
      this.#take(id)?.reject(error)
    }
    const onAbort = () => giveUp(aborted())
    const onTimeout = () => giveUp(new DeadlineError(`${subject} did not answer within ${timeoutMs} ms`))
    const timer = Number.isFinite(timeoutMs) ? setTimeout(onTimeout, timeoutMs) : undefined
    signal?.addEventListener('abort', onAbort)
    const release = () => {
      clearTimeout(timer)
      signal?.removeEventListener('abort', onAbort)
    }
    const { promise, resolve, reject } = Promise.withResolvers<any>()
    this.#pending.set(id, { promise, resolve, reject, release })
    try {
      this.#port.send({ type: 'call', id, method, argument }, transfer)
    } catch (error) {
      // The argument cannot be serialized.
      this.#take(id)?.reject(error)
    }
    return promise
  }

  notify<Name extends keyof Remote['notices'] & string>(method: Name, argument: ArgumentOf<Remote['notices'][Name]>): void {
    this.#port.send({ type: 'notice', method, argument })
  }

  /** Waits until the calls that are pending now have succeeded or failed. */
  async settled(): Promise<void> {
    await Promise.allSettled([...this.#pending.values()].map(({ promise }) => promise))
  }

  /** Aborts the signals of the calls that are being answered. Their callers still get the replies. */
  abortIncoming(): void {
    for (const call of this.#incoming.values()) call.abort()
  }

  /** Fails the pending calls and all later ones. If it is called again, the first error stays. */
  close(error: Error): void {
    this.#failure ??= error
    for (const id of this.#pending.keys()) this.#take(id)?.reject(this.#failure)
    this.abortIncoming()
  }

  #take(id: number): PendingCall | undefined {
    const call = this.#pending.get(id)
    this.#pending.delete(id)
    call?.release()
    return call
  }

  #receive(message: Message): void {
    if (message.type === 'call') void this.#answer(message)
    else if (message.type === 'cancel') this.#incoming.get(message.id)?.abort()
    else if (message.type === 'notice') this.#notices.get(message.method)?.(message.argument)
    else if (message.type === 'reply') this.#take(message.id)?.resolve(message.value)
    else if (message.type === 'failed') {
      // A malformed error throws here, and its call must stay pending so that closing the peer fails it.
      const error = fromWireError(message.error)
      this.#take(message.id)?.reject(error)
    }
  }

  async #answer({ id, method, argument, size = 0 }: Extract<Message, { type: 'call' }>): Promise<void> {
    const refusal = this.#refusal(id, size)
    if (refusal !== undefined) return this.#port.send({ type: 'failed', id, error: toWireError(refusal) })
    const call = new IncomingCall()
    this.#incoming.set(id, call)
    this.#incomingBytes += size
    try {
      const handler = this.#calls.get(method)
      if (handler === undefined) throw new MalformedError(`there is no call named ${String(method).slice(0, 80)}`)
      this.#port.send({ type: 'reply', id, value: await handler(argument, call) }, call.transfer)
    } catch (error) {
      this.#port.send({ type: 'failed', id, error: toWireError(error) })
    } finally {
      this.#incoming.delete(id)
      this.#incomingBytes -= size
    }
  }

  #refusal(id: number, size: number): Error | undefined {
    const { calls, bytes } = this.#limits
    if (this.#incoming.has(id)) return new MalformedError(`call ${id} is already in progress`)
    if (this.#incoming.size >= calls) return new OverloadedError(`this process already has ${calls} calls in progress`)
    if (this.#incomingBytes + size <= bytes) return undefined
    return new OverloadedError(`this process already has ${this.#incomingBytes} bytes of calls in progress`)
  }
}
