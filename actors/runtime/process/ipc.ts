import type { ChildProcess } from 'node:child_process'
import {
  AbortedError,
  CrashedError,
  DeadlineError,
  fromWireError,
  MalformedError,
  OutcomeUnknownError,
  OverloadedError,
  toWireError,
  type WireError
} from '../../../common/index.ts'
import type { IncomingCall } from '../activation/index.ts'
import { type CallOptions, type CallTarget, DEFAULT_DEADLINE } from '../calls/index.ts'

/** The context that a turn passes on to the calls that it makes. */
export type Origin = Pick<IncomingCall, 'caller' | 'chain' | 'trace'>

/** A message between a node and an actor's process. */
export type IpcMessage =
  | { type: 'init'; actor: string; key: string; self: string; argument: unknown }
  | { type: 'ready' }
  /** An empty actor name means the receiving process's own actor. The receiver sets `size`, in bytes, if it does not trust the sender. */
  | {
      type: 'call'
      id: number
      to: CallTarget
      method: string
      argument: unknown
      from: string
      deadline: number
      origin?: Origin
      size?: number
    }
  | { type: 'cancel'; id: number }
  /** A notice has no reply, and is delivered even if the limit on calls in progress has been reached. */
  | { type: 'notice'; argument: unknown }
  | { type: 'reply'; id: number; value: unknown }
  | { type: 'failed'; id: number; error: WireError }

/** One end of the connection between a node and an actor's process. */
export interface IpcPort {
  readonly connected: boolean
  send(message: IpcMessage): void
  /** Calls back for each message from the other side. */
  listen(callback: (message: IpcMessage) => void): void
}

/** Wraps Node's IPC channel to a forked process. Pass `process` in the child and the `ChildProcess` in the parent. */
export function channelPort(end: Pick<ChildProcess, 'send' | 'on' | 'connected'>): IpcPort {
  return {
    get connected() {
      return end.connected
    },
    // A send fails only if the channel has closed, which both sides detect separately.
    send: message => void end.send(message, () => {}),
    listen: callback => void end.on('message', callback)
  }
}

/** The number of calls from one process that may be in progress. */
const MAX_SERVING = 8192
/** Their total size. Each call occupies this process's memory until it is answered. */
const MAX_SERVING_BYTES = 64 * 1024 * 1024

/** Makes and serves calls over one IPC port, with deadlines and cancellation. */
export class IpcPeer {
  readonly #port: IpcPort
  readonly #pending = new Map<number, { resolve(value: unknown): void; reject(error: unknown): void }>()
  readonly #serving = new Map<number, AbortController>()
  readonly #serve: (call: Extract<IpcMessage, { type: 'call' }>, signal: AbortSignal) => Promise<unknown>
  readonly #maxBytes: number
  #servingBytes = 0
  #sequence = 0
  #closed: Error | undefined

  /** @param maxBytes - the limit on the total size of the calls being served, counting only those whose size is known */
  constructor(
    port: IpcPort,
    serve: (call: Extract<IpcMessage, { type: 'call' }>, signal: AbortSignal) => Promise<unknown>,
    maxBytes = MAX_SERVING_BYTES
  ) {
    this.#port = port
    this.#serve = serve
    this.#maxBytes = maxBytes
  }

  send(message: IpcMessage): void {
    if (this.#port.connected) this.#port.send(message)
  }

  /** Handles a message from the other side. The caller must handle `init`, `ready` and `notice` itself. */
  receive(message: IpcMessage): void {
    if (message.type === 'call') void this.#answer(message)
    else if (message.type === 'cancel') this.#serving.get(message.id)?.abort()
    else if (message.type === 'reply') this.#take(message.id)?.resolve(message.value)
    else if (message.type === 'failed') this.#take(message.id)?.reject(fromWireError(message.error))
  }

  async call(to: CallTarget, method: string, argument: unknown, from: string, options: CallOptions = {}, origin?: Origin): Promise<any> {
    if (this.#closed !== undefined) throw this.#closed
    const id = ++this.#sequence
    const deadline = options.deadline ?? DEFAULT_DEADLINE
    const { signal } = options
    const { promise, resolve, reject } = Promise.withResolvers<unknown>()
    const giveUp = (error: Error) => {
      if (this.#take(id) === undefined) return
      this.send({ type: 'cancel', id })
      reject(error)
    }
    const abort = () => giveUp(new AbortedError(`the call of ${method} was aborted`))
    const late = () => giveUp(new DeadlineError(`${to.actor}/${to.key}.${method} did not answer within ${deadline} ms`))
    const timer = Number.isFinite(deadline) ? setTimeout(late, deadline) : undefined
    this.#pending.set(id, { resolve, reject })
    signal?.addEventListener('abort', abort, { once: true })
    try {
      if (signal?.aborted) abort()
      else this.send({ type: 'call', id, to, method, argument, from, deadline, ...(origin === undefined ? {} : { origin }) })
      return await promise
    } finally {
      this.#pending.delete(id)
      clearTimeout(timer)
      signal?.removeEventListener('abort', abort)
    }
  }

  /** Call this when the other process has exited. Calls in flight fail with OutcomeUnknownError, because they may have been executed. */
  close(reason: string): void {
    this.#closed = new CrashedError(reason)
    for (const pending of this.#pending.values()) pending.reject(new OutcomeUnknownError(reason))
    this.#pending.clear()
    for (const controller of this.#serving.values()) controller.abort()
    this.#serving.clear()
  }

  #take(id: number) {
    const pending = this.#pending.get(id)
    this.#pending.delete(id)
    return pending
  }

  async #answer(call: Extract<IpcMessage, { type: 'call' }>): Promise<void> {
    const { id, size = 0 } = call
    const refusal = this.#refusal(id, size)
    if (refusal !== undefined) return this.send({ type: 'failed', id, error: toWireError(refusal) })
    const controller = new AbortController()
    this.#serving.set(id, controller)
    this.#servingBytes += size
    try {
      const value = await this.#serve(call, controller.signal)
      this.send({ type: 'reply', id, value })
    } catch (error) {
      this.send({ type: 'failed', id, error: toWireError(error) })
    } finally {
      this.#serving.delete(id)
      this.#servingBytes -= size
    }
  }

  #refusal(id: number, size: number): Error | undefined {
    if (this.#serving.has(id)) return new MalformedError(`call ${id} is already in progress`)
    if (this.#serving.size >= MAX_SERVING) return new OverloadedError(`this process already has ${MAX_SERVING} calls in progress`)
    if (this.#servingBytes + size <= this.#maxBytes) return undefined
    return new OverloadedError(`this process already has ${this.#servingBytes} bytes of calls in progress`)
  }
}
