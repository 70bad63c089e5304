import { type ChildProcess, fork } from 'node:child_process'
import { parentPort, Worker, type WorkerOptions } from 'node:worker_threads'
import { CrashedError } from '../../common/index.ts'
import { childArgs } from './child-args.ts'
import { saveCompiledCode } from './compiled-code.ts'
import { type Handlers, type Limits, Peer, type Port, type Side } from './peer.ts'
import { processPort, threadPort } from './ports.ts'

interface ChildOptions<Own extends Side> {
  /** Names the child in errors, such as "the engine's thread". */
  name: string
  handlers?: Handlers<Own>
}

/** A worker thread that calls {@link connectToParent}. When it ends, its calls fail with a CrashedError that says why. */
export class ChildThread<Remote extends Side, Own extends Side = Side> extends Peer<Remote, Own> {
  readonly worker: Worker
  /** Resolves with the error of its calls when the thread has ended. */
  readonly ended: Promise<Error>
  #stoppedWith: Error | undefined

  constructor(module: URL, { name, handlers, ...options }: ChildOptions<Own> & Pick<WorkerOptions, 'workerData' | 'transferList'>) {
    // A thread inherits the flags of its process, and one that starts from a file rejects those of `node --eval`.
    const inherits = !process.execArgv.some(flag => flag.startsWith('--input-type'))
    const worker = new Worker(module, { ...options, ...(!inherits && { execArgv: [] }) })
    super(threadPort(worker), handlers)
    this.worker = worker
    worker.on('error', cause => {
      this.close(new CrashedError(`${name} failed: ${cause instanceof Error ? cause.message : String(cause)}`, { cause }))
    })
    this.ended = new Promise(resolve => {
      worker.on('exit', code => {
        this.close(this.#stoppedWith ?? new CrashedError(`${name} exited with code ${code}`))
        resolve(this.failure!)
      })
    })
  }

  /** Ends the thread. Its pending calls fail with `error` only after that, because until then it may write to shared memory. */
  async stop(error?: Error): Promise<void> {
    this.#stoppedWith ??= error
    await this.worker.terminate()
  }
}

interface ForkOptions<Own extends Side> extends ChildOptions<Own> {
  /** It is added to the environment of this process. */
  env?: Record<string, string>
  /** @default 'ignore' */
  stderr?: 'ignore' | 'inherit' | 'pipe'
}

/** A Node.js process that calls {@link connectToParent}. When it ends, its calls fail with a CrashedError that says why. */
export class ForkedProcess<Remote extends Side, Own extends Side = Side> extends Peer<Remote, Own> {
  readonly process: ChildProcess
  /** How the process has ended, if it has. `text` is the signal's name, or "exit code" and the code. */
  exit: { code: number | null; signal: NodeJS.Signals | null; text: string } | undefined
  readonly #closed = Promise.withResolvers<void>()

  constructor(module: URL, { name, handlers, env, stderr = 'ignore' }: ForkOptions<Own>) {
    const child = fork(module, {
      execArgv: childArgs(),
      serialization: 'advanced',
      stdio: ['ignore', 'ignore', stderr, 'ipc'],
      env: { ...process.env, ...env }
    })
    super(processPort(child), handlers)
    this.process = child
    child.on('error', cause => this.close(new CrashedError(`${name} failed: ${cause.message}`, { cause })))
    child.on('close', (code, signal) => {
      this.exit = { code, signal, text: signal ?? `exit code ${code}` }
      this.close(new CrashedError(`${name} ended (${this.exit.text})`))
      this.#closed.resolve()
    })
  }

  /** Kills the process, and waits until it has ended. */
  async stop(): Promise<void> {
    if (this.process.kill('SIGKILL')) await this.#closed.promise
  }
}

/** Connects this worker thread or forked process to its parent. A process then ends within milliseconds of its parent. */
export function connectToParent<Parent extends Side, Own extends Side>(handlers?: Handlers<Own>, limits?: Limits): Peer<Parent, Own> {
  if (parentPort !== null) return new Peer(savingCode(threadPort(parentPort)), handlers, limits)
  // SIGKILL, because process.exit() waits for a thread inside a native call, which may take seconds.
  process.on('disconnect', () => process.kill(process.pid, 'SIGKILL'))
  return new Peer(savingCode(processPort(process as unknown as ChildProcess)), handlers, limits)
}

/** Saves the compiled code before the first reply, because the parent may end this child as soon as it has that. */
function savingCode(port: Port): Port {
  let hasReplied = false
  return {
    ...port,
    send(message, transfer) {
      if (!hasReplied && message.type === 'reply') {
        hasReplied = true
        saveCompiledCode()
      }
      port.send(message, transfer)
    }
  }
}

/** Ctrl-C, a closed terminal and a stopping service signal the whole process group. This leaves it to the parent to react. */
export function ignoreGroupSignals(): void {
  for (const signal of ['SIGINT', 'SIGHUP', 'SIGTERM'] as const) process.on(signal, () => {})
}
