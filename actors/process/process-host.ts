import type { ChildProcess } from 'node:child_process'
import { stripVTControlCharacters } from 'node:util'
import {
  type Clock,
  CrashedError,
  createRng,
  DeadlineError,
  type Logger,
  OutcomeUnknownError,
  orTimeout,
  Timers
} from '../../common/index.ts'
import { type Handlers, Peer, type Port, type Side } from '../../system/ipc/index.ts'
import {
  createSupervision,
  defaultRestart,
  type RestartPolicy,
  type SupervisionEffect,
  type SupervisionEvent,
  supervisionStep
} from '../activation/index.ts'
import { type CallOptions, DEFAULT_DEADLINE } from '../calls/index.ts'
import { type ActorProcess, CALL_LIMITS, callActor, type Origin } from './messages.ts'

/** A line that the process's own logger wrote. */
const LOG_LINE = /^(debug|info|warn|error) (.+)/
/**
 * A log line of ONNX Runtime. Lines about device discovery and session state appear on healthy machines, and the executor's lines repeat
 * an error that is also thrown, so these are left to the debug log.
 */
const ONNX_LOG_LINE = /\[([WEF]):onnxruntime:(?!.* (?:device_discovery|session_state|sequential_executor)\.cc)[^\]]*\] (.+)/
/** Output with which Node.js or the C++ runtime explains why it aborts. */
const FATAL = /FATAL ERROR|what\(\):|Assertion.*failed/

/** A newly started process with piped output, and its IPC port. */
export interface StartedProcess {
  child: ChildProcess
  port: Port
}

export interface ProcessHostInit {
  /** Starts the process. Called again for each restart. */
  start(): StartedProcess
  restart?: Partial<RestartPolicy> | undefined
  actor: string
  key: string
  /** Peer id of this node. */
  self: string
  builtIn?: boolean
  /** Returns the argument of the `init` notice. Called after each start. */
  argument(): unknown
  clock: Clock
  logger: Logger
  /** Answers the process's calls and takes its notices, apart from `ready`. */
  handlers?: Handlers<Side>
  /** Receives each line of output. By default, a line is logged at the level that it starts with, or else at debug level. */
  onLine?(line: string): void
  /** Called when the process exits without having been stopped. `final` is true if it will not be restarted. */
  onExit?(reason: string, final: boolean): void
}

/** Supervises the process of one actor: restarts it according to the restart policy, and kills it when it is stopped. */
export class ProcessHost {
  readonly #init: ProcessHostInit
  readonly #supervision
  readonly #random
  readonly #timers: Timers
  #child: ChildProcess | undefined
  #peer: Peer<ActorProcess> | undefined
  #up = false
  #why: string | undefined
  #ready: PromiseWithResolvers<void> = Promise.withResolvers()
  #exited: PromiseWithResolvers<void> = Promise.withResolvers()

  constructor(init: ProcessHostInit) {
    this.#init = init
    this.#supervision = createSupervision({ ...defaultRestart, ...init.restart })
    this.#random = createRng(`${init.actor}/${init.key}`)
    this.#timers = new Timers(init.clock, id => this.#step({ type: 'timer', id }))
    this.#start()
  }

  get pid(): number | undefined {
    return this.#child?.pid
  }

  /** Whether the process is up and answers calls. */
  get ready(): boolean {
    return this.#up
  }

  get phase(): string {
    return this.#supervision.phase
  }

  /** Calls the actor once its process is up. */
  async call(method: string, argument: unknown, from: string, options: CallOptions = {}, origin?: Origin): Promise<unknown> {
    if (this.#supervision.phase === 'failed' || this.#supervision.phase === 'stopped') {
      throw new CrashedError(`the process of ${this.#init.actor}/${this.#init.key} has ended and will not be restarted`)
    }
    const { deadline = DEFAULT_DEADLINE } = options
    await orTimeout(this.#ready.promise, deadline, () => {
      throw new DeadlineError(`the process of ${this.#init.actor}/${this.#init.key} did not start within ${deadline} ms`)
    })
    if (this.#peer === undefined) throw new CrashedError(`the process of ${this.#init.actor}/${this.#init.key} is down`)
    return callActor(this.#peer, { to: { actor: '', key: this.#init.key }, method, argument, from, origin }, options)
  }

  /** Kills the process permanently. Resolves once it has exited. */
  async stop(): Promise<void> {
    const child = this.#child
    this.#step({ type: 'stop' })
    if (child !== undefined) await this.#exited.promise
  }

  /** Kills the process as a crash would, so the restart policy applies. @param why - the reason that its callers receive */
  crash(why: string): void {
    this.#why ??= why
    this.#child?.kill('SIGKILL')
  }

  #start(): void {
    const { actor, key, self, logger, handlers, onLine } = this.#init
    this.#exited = Promise.withResolvers()
    this.#why = undefined
    const { child, port } = this.#init.start()
    this.#child = child
    const ready = () => {
      this.#up = true
      this.#ready.resolve()
    }
    const peer = new Peer<ActorProcess>(port, { ...handlers, notices: { ...handlers?.notices, ready } }, CALL_LIMITS)
    this.#peer = peer
    const tail: string[] = []
    const log = (data: Buffer) => {
      for (const line of data.toString().split('\n')) {
        if (line.trim() === '') continue
        tail.push(line)
        if (tail.length > 20) tail.shift()
        if (onLine !== undefined) onLine(line.slice(0, 2000))
        else {
          const [, severity, message] = ONNX_LOG_LINE.exec(stripVTControlCharacters(line)) ?? []
          const [, level = 'debug', text = line] =
            LOG_LINE.exec(line) ?? (severity ? ['', severity === 'W' ? 'warn' : 'error', message] : [])
          logger[level as 'debug' | 'info' | 'warn' | 'error'](text.slice(0, 2000))
        }
      }
    }
    child.stdout?.on('data', log)
    child.stderr?.on('data', log)
    child.on('error', error => logger.error(`cannot start a process: ${error.message}`))
    child.once('close', (code, signal) => {
      const cause = this.#why ?? causeOfExit(signal, tail)
      const reason = `the process of ${actor}/${key} ended (${signal ?? `exit code ${code}`})${cause === undefined ? '' : `: ${cause}`}`
      this.#child = undefined
      this.#up = false
      this.#peer = undefined
      // The calls in flight may have been executed.
      peer.close(new OutcomeUnknownError(reason))
      this.#exited.resolve()
      this.#ended(reason)
    })
    peer.notify('init', { actor, key, self, builtIn: this.#init.builtIn, argument: this.#init.argument() })
  }

  /** Rejects the calls that wait for the process to start, and applies the restart policy. */
  #ended(reason: string): void {
    // There may be no waiting call, and the rejection must not count as unhandled then.
    this.#ready.promise.catch(() => {})
    this.#ready.reject(new CrashedError(reason))
    this.#ready = Promise.withResolvers()
    this.#step({ type: 'exited', reason })
  }

  #step(event: SupervisionEvent): void {
    const wasRunning = event.type === 'exited' && this.#supervision.phase === 'running'
    const effects = supervisionStep(this.#supervision, event, { now: this.#init.clock.now(), random: this.#random })
    if (wasRunning && event.type === 'exited') this.#init.onExit?.(event.reason, this.#supervision.phase === 'failed')
    for (const effect of effects) this.#carryOut(effect)
  }

  #carryOut(effect: SupervisionEffect): void {
    switch (effect.type) {
      case 'start':
        try {
          this.#start()
        } catch (error) {
          // A full disk or a lack of file descriptors may be temporary, so this counts as an ordinary crash.
          const { actor, key } = this.#init
          this.#ended(`the process of ${actor}/${key} cannot be started: ${(error as Error).message}`)
        }
        break
      case 'kill':
        this.crash('it was stopped')
        break
      case 'giveUp':
        this.#init.logger.error(effect.reason)
        break
      case 'setTimer':
      case 'cancelTimer':
        this.#timers.apply(effect)
        break
    }
  }
}

/** Explains an exit that the supervisor did not cause. Ordinary log lines are never the cause, however recent they are. */
function causeOfExit(signal: NodeJS.Signals | null, output: readonly string[]): string | undefined {
  if (signal === 'SIGKILL') return 'it was killed from outside, for example by the kernel because memory ran out'
  if (signal !== null)
    return output
      .findLast(line => FATAL.test(line))
      ?.trim()
      .slice(0, 500)
  const lines = output.filter(line => (LOG_LINE.exec(line)?.[1] ?? 'error') === 'error')
  // Node.js prints a stack and its version after an uncaught error.
  return (lines.findLast(line => /error/i.test(line) && !/^\s+at /.test(line)) ?? lines.at(-1))?.slice(0, 500)
}
