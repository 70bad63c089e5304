import { MessageChannel, receiveMessageOnPort } from 'node:worker_threads'
import { CrashedError, DeadlineError, fromWireError } from '../../common/index.ts'
import { ChildThread, type Message } from '../../system/ipc/index.ts'
import type { OpenOptions } from '../types.ts'
import type { LoaderParent, LoaderThread, ThreadData } from './messages.ts'

/** The module that the loader's threads start from. */
export const THREAD_MODULE = new URL(import.meta.url.endsWith('.ts') ? './thread.ts' : './thread.js', import.meta.url)

/** A blocked caller cannot notice that the thread has died, so it gives up after this long. */
const BLOCKING_TIMEOUT_MS = 10 * 60_000

type Calls = LoaderThread['calls']

/** Starts one of the loader's threads and calls it. The thread keeps the process alive only while a call is pending. */
export class ThreadClient {
  readonly #thread: ChildThread<LoaderThread, LoaderParent>
  readonly #blocking = new MessageChannel()
  readonly #flag = new Int32Array(new SharedArrayBuffer(4))

  constructor(module: URL, onProgress?: OpenOptions['onProgress']) {
    const workerData: ThreadData = { port: this.#blocking.port2, flag: this.#flag, module: module.href }
    this.#thread = new ChildThread<LoaderThread, LoaderParent>(module, {
      name: "the data loader's thread",
      handlers: { notices: { progress: progress => onProgress?.(...progress) } },
      workerData,
      transferList: [workerData.port]
    })
    this.#thread.worker.unref()
  }

  /** The number of calls that have not been answered. */
  get pending(): number {
    return this.#thread.pending
  }

  readonly call: ChildThread<LoaderThread>['call'] = async (method, argument, options) => {
    const thread = this.#thread
    if (thread.failure !== undefined) throw thread.failure
    thread.worker.ref()
    try {
      return await thread.call(method, argument, { ...options, subject: 'reading the dataset' })
    } finally {
      // A thread that is being stopped keeps the process alive for the caller of `close`.
      if (thread.pending === 0 && thread.failure === undefined) thread.worker.unref()
    }
  }

  /** Reports that a batch was not ready when the trainer needed it. */
  starved(): void {
    this.#thread.notify('starved', undefined)
  }

  /** Makes a call and blocks this thread until the reply arrives. */
  callBlocking<Name extends 'open' | 'load'>(method: Name, argument: Parameters<Calls[Name]>[0]): ReturnType<Calls[Name]> {
    if (this.#thread.failure !== undefined) throw this.#thread.failure
    Atomics.store(this.#flag, 0, 0)
    this.#blocking.port1.postMessage({ type: 'call', id: 0, method, argument } satisfies Message)
    if (Atomics.wait(this.#flag, 0, 0, BLOCKING_TIMEOUT_MS) === 'timed-out') {
      this.#thread.close(new DeadlineError(`the data loader's thread did not answer within ${BLOCKING_TIMEOUT_MS / 1000} s`))
      throw this.#thread.failure
    }
    const reply = receiveMessageOnPort(this.#blocking.port1)!.message
    if (reply.type === 'failed') throw fromWireError(reply.error)
    return reply.value
  }

  /** Lets the thread close its files, and then stops it. */
  async close(): Promise<void> {
    await this.call('close', undefined).catch(() => {
      // The thread is stopped either way, which releases whatever it could not close.
    })
    this.#thread.close(new CrashedError('the dataset is closed'))
    this.#blocking.port1.close()
    await this.#thread.stop()
  }
}
