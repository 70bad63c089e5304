import { MessageChannel, receiveMessageOnPort, Worker } from 'node:worker_threads'
import { CrashedError, DeadlineError, fromWireError, orAborted } from '../../common/index.ts'
import type { FromThread, ThreadData, ThreadRequest, ToThread } from './messages.ts'

/** The module that the loader's threads start from. */
export const THREAD_MODULE = new URL(import.meta.url.endsWith('.ts') ? './thread.ts' : './thread.js', import.meta.url)

/** A blocked caller cannot notice that the thread has died, so it gives up after this long. */
const BLOCKING_TIMEOUT_MS = 10 * 60_000

/** Starts one of the loader's threads and sends it requests. The thread keeps the process alive only while a request is pending. */
export class ThreadClient {
  onProgress: ((done: number, total: number) => void) | undefined
  readonly #worker: Worker
  readonly #blocking = new MessageChannel()
  readonly #flag = new Int32Array(new SharedArrayBuffer(4))
  readonly #pending = new Map<number, PromiseWithResolvers<unknown>>()
  #lastId = 0
  #failure: Error | undefined

  constructor(module: URL) {
    const workerData: ThreadData = { port: this.#blocking.port2, flag: this.#flag, module: module.href }
    // A thread inherits the flags of its process, and one that starts from a file rejects those of `node --eval`.
    const inherits = !process.execArgv.some(flag => flag.startsWith('--input-type'))
    this.#worker = new Worker(module, { workerData, transferList: [workerData.port], ...(!inherits && { execArgv: [] }) })
    this.#worker.on('message', (message: FromThread) => this.#receive(message))
    this.#worker.on('error', error => this.#fail(new CrashedError(`the data loader's thread failed: ${String(error)}`, { cause: error })))
    this.#worker.on('exit', code => this.#fail(new CrashedError(`the data loader's thread exited with code ${code}`)))
    this.#worker.unref()
  }

  /** The number of requests that have not been answered. */
  get pending(): number {
    return this.#pending.size
  }

  async call<T>(
    request: ThreadRequest,
    { signal, transfer }: { signal?: AbortSignal | undefined; transfer?: ArrayBuffer[] } = {}
  ): Promise<T> {
    if (this.#failure !== undefined) throw this.#failure
    const id = ++this.#lastId
    const reply = Promise.withResolvers<unknown>()
    this.#worker.postMessage({ id, request } satisfies ToThread, transfer)
    this.#pending.set(id, reply)
    this.#worker.ref()
    try {
      return (await orAborted(reply.promise, 'reading the dataset', signal)) as T
    } finally {
      if (this.#pending.has(id)) this.#worker.postMessage({ abort: id } satisfies ToThread)
    }
  }

  /** Sends a request and blocks this thread until the reply arrives. */
  callBlocking<T>(request: ThreadRequest): T {
    if (this.#failure !== undefined) throw this.#failure
    Atomics.store(this.#flag, 0, 0)
    this.#worker.postMessage({ id: ++this.#lastId, request, blocking: true } satisfies ToThread)
    if (Atomics.wait(this.#flag, 0, 0, BLOCKING_TIMEOUT_MS) === 'timed-out') {
      this.#fail(new DeadlineError(`the data loader's thread did not answer within ${BLOCKING_TIMEOUT_MS / 1000} s`))
      throw this.#failure
    }
    const { result, error } = receiveMessageOnPort(this.#blocking.port1)!.message as Extract<FromThread, { id: number }>
    if (error !== undefined) throw fromWireError(error)
    return result as T
  }

  /** Lets the thread close its files, and then stops it. */
  async close(): Promise<void> {
    if (this.#failure === undefined) {
      await this.call({ type: 'close' }).catch(() => {
        // The thread is stopped either way, which releases whatever it could not close.
      })
    }
    this.#fail(new CrashedError('the dataset is closed'))
    this.#blocking.port1.close()
    await this.#worker.terminate()
  }

  #receive(message: FromThread): void {
    if ('progress' in message) {
      this.onProgress?.(...message.progress)
      return
    }
    const reply = this.#pending.get(message.id)
    this.#pending.delete(message.id)
    if (this.#pending.size === 0) this.#worker.unref()
    if (message.error === undefined) reply?.resolve(message.result)
    else reply?.reject(fromWireError(message.error))
  }

  #fail(error: Error): void {
    this.#failure ??= error
    for (const reply of this.#pending.values()) reply.reject(this.#failure)
    this.#pending.clear()
  }
}
