import type { Duplex, Readable } from 'node:stream'
import { ActorError, InvalidParametersError, OutcomeUnknownError, toWireError } from '../../common/index.ts'
import { recycleSegments } from '../spare-segments.ts'
import type { Frames, Parts } from './frames.ts'
import type { Failure, Outcome, Printed } from './messages.ts'

/** All that decides how a process starts. */
export interface Setup {
  /** The ids of its GPUs. It sees no others. */
  devices: readonly string[]
  /** Whether the node runs such a process for each core, so that its libraries should use one thread. */
  isOneOfMany: boolean
  requirements: string[]
  memory: number | undefined
  env: Record<string, string>
}

/** A running python/gradmesh/_remote/worker.py. */
export interface LaunchedProcess {
  channel: Duplex
  stdout: Readable
  stderr: Readable
  mask: { text(text: string): string }
  ended: Promise<{ code: number | null; signal: string | null }>
  /** It is set if the process has exceeded its memory limit. */
  overLimit: string | undefined
  kill(signal: 'SIGKILL'): void
}

/** @throws InvalidParametersError if the requirements cannot be installed */
export type Launch = (setup: Setup, signal: AbortSignal) => Promise<LaunchedProcess>

/** What a node asks of a worker. Each is answered with a `done` frame for each input that was executed, or else with one. */
export type Order =
  | { type: 'load'; code: string; forget: string | undefined }
  | { type: 'open'; code: string; fields: string[] | undefined }
  | { type: 'run'; code: string; method: string; isPlain: boolean }
  | { type: 'close' }

/** Its values are the result or the exception, and then the new content of the fields in `changed`. */
interface Done {
  type: 'done'
  isLast: boolean
  raised?: { type: string; message: string; traceback: string }
  /** One line that says why the call or its result is impossible. */
  refused?: string
  /** It is present if the state has changed, and `fields` then lists all of them. */
  state?: { fields: string[]; changed: string[] }
}

export interface Observer {
  printed(printed: Printed): void
  changed(fields: string[], contents: Map<string, Uint8Array>): void
}

export interface WorkerProcessInit {
  launched: LaunchedProcess
  /** Those of its channel. */
  frames: Frames
  /** The name of this machine. */
  host: string
  /** Gets the frames with which the code makes calls of its own. */
  onRequest(header: any, values: Parts[]): void
}

/** A process remembers this many functions and classes. */
const MAX_CODES = 32
const MAX_STDERR_CHARACTERS = 300

/** One Python process. It executes one order at a time. If it dies, the input that it was computing fails, and no other does. */
export class WorkerProcess {
  readonly ended: Promise<void>
  /** Gets the output and the changes of state. It is that of the activation that has used the process last. */
  observer: Observer | undefined
  readonly #init: WorkerProcessInit
  /** The ids of its codes, from the least to the most recently used. */
  readonly #codes = new Set<string>()
  #order: { what: string; outcomes: Outcome[]; resolve(outcomes: Outcome[]): void } | undefined
  #death: ((what: string) => Error) | undefined
  #stderr = ''

  constructor(init: WorkerProcessInit) {
    this.#init = init
    const { launched, frames } = init
    frames.onFrame = (header: Done | { type: 'print'; printed: Printed }, values) => {
      if (header.type === 'done') this.#done(header, values)
      else if (header.type === 'print') this.observer?.printed([header.printed[0], launched.mask.text(header.printed[1])])
      else init.onRequest(header, values)
    }
    frames.socket.on('error', () => launched.kill('SIGKILL'))
    // Native code and child processes write to the descriptors.
    for (const stream of ['stdout', 'stderr'] as const) {
      launched[stream].setEncoding('utf8').on('data', (text: string) => {
        if (stream === 'stderr') this.#stderr = (this.#stderr + text).slice(-MAX_STDERR_CHARACTERS)
        this.observer?.printed([stream, text])
      })
    }
    this.ended = launched.ended.then(
      exit => this.#died(this.#causeOf(exit)),
      error => this.#died(`could not start: ${error.message}`)
    )
  }

  get isAlive(): boolean {
    return this.#death === undefined
  }

  has(code: string): boolean {
    return this.#codes.has(code)
  }

  /** Unpickles code unless the process has it. @returns the failure, if there is one */
  async load(what: string, code: string, fetch: () => Promise<Uint8Array>): Promise<Failure | undefined> {
    if (!this.#codes.delete(code)) {
      const pickle = await fetch()
      const [forget] = this.#codes.size < MAX_CODES ? [] : this.#codes
      if (forget !== undefined) this.#codes.delete(forget)
      const [outcome] = await this.ask(what, { type: 'load', code, forget }, [[pickle]])
      if (!Array.isArray(outcome)) return outcome
    }
    this.#codes.add(code)
    return undefined
  }

  /** Never rejects. The values of a `run` are given up. @param what - names the function or the method in errors */
  ask(what: string, order: Order, values: Parts[] = []): Promise<Outcome[]> {
    if (this.#death !== undefined) return Promise.resolve([{ error: toWireError(this.#death(what)) }])
    return new Promise(resolve => {
      this.#order = { what, outcomes: [], resolve }
      const written = order.type === 'run' ? () => recycleSegments(values.flat()) : undefined
      this.#init.frames.send({ ...order, what, host: this.#init.host }, values, written)
    })
  }

  /** @param error - what the input in progress fails with */
  kill(error?: Error): void {
    this.#death ??= what => error ?? new OutcomeUnknownError(`the process of ${what} on ${this.#init.host} was stopped`)
    this.#init.launched.kill('SIGKILL')
  }

  #done({ isLast, raised, refused, state }: Done, [parts = [], ...contents]: Parts[]): void {
    const order = this.#order
    if (order === undefined) return
    if (state !== undefined) this.observer?.changed(state.fields, new Map(state.changed.map((name, i) => [name, contents[i]![0]!])))
    const { mask } = this.#init.launched
    if (refused !== undefined) order.outcomes.push({ error: toWireError(new InvalidParametersError(refused)) })
    else if (raised === undefined) order.outcomes.push(parts)
    else {
      const error = toWireError(new ActorError(mask.text(`${order.what} raised ${raised.type}: ${raised.message}`)))
      order.outcomes.push({ error, raised: { type: raised.type, traceback: mask.text(raised.traceback), pickle: parts } })
    }
    this.#stderr = ''
    if (!isLast) return
    this.#order = undefined
    order.resolve(order.outcomes)
  }

  #causeOf({ code, signal }: Awaited<LaunchedProcess['ended']>): string {
    if (this.#init.launched.overLimit !== undefined) return 'used more than its memory and was killed; raise the option memory'
    if (signal === 'SIGKILL') return 'was killed, probably because the machine ran out of memory; lower the option concurrency'
    if (signal !== null) return `crashed with ${signal}`
    const lastLine = this.#stderr.trim().split('\n').at(-1)
    return `exited with code ${code}${lastLine ? `: ${lastLine}` : ''}`
  }

  #died(cause: string): void {
    this.#death ??= what => new OutcomeUnknownError(`the process of ${what} on ${this.#init.host} ${cause}`)
    const order = this.#order
    this.#order = undefined
    order?.resolve([...order.outcomes, { error: toWireError(this.#death(order.what)) }])
  }
}
