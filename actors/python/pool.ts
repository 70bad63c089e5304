import { OverloadedError, orAborted, UnreachableError } from '../../common/index.ts'
import type { Callable, TurnScope } from '../calls/index.ts'
import { outsideTurns } from '../calls/index.ts'
import { Frames, type Parts } from './frames.ts'
import { type Launch, type Setup, WorkerProcess } from './process.ts'

/** An idle process keeps its imports for this long, unless its program ends. */
const IDLE_MS = 300_000
const MAX_PROCESSES = 1024

/** Whose code a process runs. Two owners never share one, because code can change its interpreter in any way. */
export interface Owner {
  kind: 'program' | 'task' | 'deployment'
  /** A program, the program that has started a task, or a deployed version. */
  id: string
}

/** The turn on whose behalf a process makes calls. */
export interface CallingTurn {
  callable: Callable
  scope: TurnScope
  /** Is called when the code begins to wait for a task. */
  onWait(): void
}

/** Serves the calls that the code of a process makes. */
export interface Requests {
  turn: CallingTurn | undefined
  receive(header: any, values: Parts[]): void
  close(): void
}

export interface Worker {
  process: WorkerProcess
  requests: Requests
  owner: Owner
  /** Equal for processes that can stand in for each other. */
  key: string
  idleTimer?: NodeJS.Timeout
}

export interface PoolInit {
  launch: Launch
  host(): string
  serve(frames: Frames, owner: Owner): Requests
}

/** Holds the Python processes of this node. A function borrows one for each turn, so a program's functions share their imports. */
export class Pool {
  readonly #init: PoolInit
  readonly #all = new Set<Worker>()
  readonly #closed = new AbortController()
  #idle: Worker[] = []

  constructor(init: PoolInit) {
    this.#init = init
  }

  /** Returns an idle process, preferably one that has the code, or else a new one. */
  async take(owner: Owner, setup: Setup, code: string, signal: AbortSignal): Promise<Worker> {
    const key = JSON.stringify([owner, setup])
    const suitable = this.#idle.filter(worker => worker.key === key && worker.process.isAlive)
    const worker = suitable.findLast(({ process }) => process.has(code)) ?? suitable.at(-1)
    if (worker !== undefined) {
      this.#wake(worker)
      return worker
    }
    if (this.#all.size >= MAX_PROCESSES) throw new OverloadedError(`${this.#init.host()} already runs ${MAX_PROCESSES} Python processes`)
    const starting = outsideTurns(() => this.#start(owner, setup, key))
    return await orAborted(starting, 'the start of Python', signal).catch(error => {
      // An installation goes on for the next call.
      starting.then(
        late => late.process.kill(),
        () => {}
      )
      throw error
    })
  }

  give(worker: Worker): void {
    if (!worker.process.isAlive) return
    worker.idleTimer = setTimeout(() => worker.process.kill(), IDLE_MS).unref()
    this.#idle.push(worker)
  }

  /** Ends the idle processes of the programs that have ended. */
  sweep(isLive: (program: string) => boolean): void {
    for (const { owner, process } of this.#idle) if (owner.kind !== 'deployment' && !isLive(owner.id)) process.kill()
  }

  async close(): Promise<void> {
    this.#closed.abort()
    for (const { process } of this.#all) process.kill()
    await Promise.all([...this.#all].map(({ process }) => process.ended))
  }

  #wake(worker: Worker): void {
    clearTimeout(worker.idleTimer)
    this.#idle = this.#idle.filter(other => other !== worker)
  }

  async #start(owner: Owner, setup: Setup, key: string): Promise<Worker> {
    const launched = await this.#init.launch(setup, this.#closed.signal)
    const frames = new Frames(launched.channel)
    const requests = this.#init.serve(frames, owner)
    const process = new WorkerProcess({ launched, frames, host: this.#init.host(), onRequest: (...frame) => requests.receive(...frame) })
    const worker: Worker = { process, requests, owner, key }
    this.#all.add(worker)
    void process.ended.then(() => {
      this.#all.delete(worker)
      this.#wake(worker)
      requests.close()
    })
    if (!this.#closed.signal.aborted) return worker
    process.kill()
    throw new UnreachableError('this node is stopping')
  }
}
