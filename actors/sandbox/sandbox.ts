import { mkdirSync, mkdtempSync } from 'node:fs'
import { setPriority } from 'node:os'
import { join } from 'node:path'
import pLimit from 'p-limit'
import { type Clock, type Logger, NotFoundError, OverloadedError, orTimeout } from '../../common/index.ts'
import type { Handlers } from '../../system/ipc/index.ts'
import type { Effect, MeasuredProcess } from '../activation/index.ts'
import { type Address, formatAddress } from '../address.ts'
import { type Callable, checkTrace, inTurn, MAP_WORKERS, outsideTurns, RETRY_TASK, START_TASK, type TurnScope } from '../calls/index.ts'
import type { ProcessLoad } from '../map/growth-core.ts'
import { decodePayload, viewAsPayload } from '../payload.ts'
import { ProcessHost } from '../process/index.ts'
import {
  type CallRequest,
  checkCall,
  checkDescribed,
  checkEffect,
  checkGive,
  checkLoad,
  checkLog,
  type Described,
  type GiveRequest,
  type LogRequest
} from './checks.ts'
import { chooseEvictions, EVICT_ABOVE, type IdleActor } from './eviction-core.ts'
import { Offers, readOffer } from './iterables.ts'
import { launch } from './launch.ts'
import type { EffectRequest, SandboxInit, SandboxNode } from './messages.ts'
import { removeScratch } from './scratch.ts'
import { CHECK_INTERVAL_MS, defaultLimits, type Limits, type Usage, usageOf, Watchdog } from './watchdog.ts'

/** Sandbox processes have a lower CPU priority than the node. */
const NICE = 5
/** New activations wait at most this long for idle ones to leave. */
const EVICTION_WAIT_MS = 2000
/** Only a few states of this size are loaded at a time, so that earlier actors can answer and leave during a burst of calls. */
const LARGE_STATE_BYTES = 64 * 1024
const MAX_LARGE_LOADS = 4

/** The node's view of one activation in a sandbox process. */
export interface Guest {
  address: Address
  epoch(): number
  callable: Callable
  logger: Logger
  effect(effect: Effect, patch: Uint8Array | undefined): void
  /** The node refused an effect that the process assumes has succeeded. */
  refused(error: Error): void
  /** Passes a stream item to the turn's caller. @returns whether the caller wants another item */
  give(turn: number, item: Uint8Array | undefined): Promise<boolean>
  /** The handler of a turn with a time limit of its own has begun. */
  began(turn: number): void
  /** The process has exited. */
  lost(reason: string): void
  /** Returns undefined unless the actor may be passivated to free memory. */
  idle(): IdleActor | undefined
  /** Resolves when the activation has left the process. */
  passivate(): Promise<void>
}

export interface SandboxOptions {
  /** The bundle's name and version, for messages. */
  name: string
  /** The names under which the bundle's actors are deployed. */
  names?: string[]
  bundle: { url: string; read: string }
  assets: { entry: string; read: string }
  /** The parent of each process's scratch folder. */
  scratch: string
  /** Called each time the process starts. */
  limits(): Limits
  self: string
  clock: Clock
  logger: Logger
  /** @throws AdmissionError if deployed code may not call this actor */
  checkCall(to: Address): void
  onLine(address: Address | undefined, level: LogRequest['level'], text: string): void
}

/** Supervises the process of one bundle: tracks its activations, serves their requests and enforces its resource limits. */
export class Sandbox {
  readonly #options: SandboxOptions
  readonly #host: ProcessHost
  readonly #guests = new Map<number, Guest>()
  readonly #offers = new Offers()
  #watchdog = new Watchdog(defaultLimits)
  #usage: Usage = { rss: 0, cpu: 0 }
  #cancel: () => void = () => {}
  #sequence = 0
  /** The size of the arguments that the node holds for the process's calls. */
  #argumentBytes = 0
  /** The folder that the current process may write to. */
  #scratch = ''
  /** Settles when the scratch folders of earlier processes have been removed. */
  #cleared: Promise<unknown> = Promise.resolve()
  readonly #largeLoads = pLimit(MAX_LARGE_LOADS)
  #evicting: Promise<void> | undefined
  #onVacated: (() => void) | undefined
  /** The `clock.now()` since which the process has had no activations. Undefined while it has some. */
  emptySince: number | undefined
  /** Stands for the running process. A restarted one gets another object. */
  current: MeasuredProcess | undefined

  constructor(options: SandboxOptions) {
    this.#options = options
    const { name, bundle, assets, scratch, limits, clock, logger, self } = options
    this.emptySince = clock.now()
    this.#host = new ProcessHost({
      start: () => {
        this.#watchdog = new Watchdog(limits())
        mkdirSync(scratch, { recursive: true, mode: 0o700 })
        this.#scratch = mkdtempSync(join(scratch, 'process-'))
        const started = launch({
          entry: assets.entry,
          read: [assets.read, bundle.read],
          scratch: this.#scratch,
          memory: this.limits.memory,
          grants: this.limits,
          broken: reason => this.#host.crash(`it was killed: it sent a malformed message (${reason})`)
        })
        try {
          if (started.child.pid !== undefined) setPriority(started.child.pid, NICE)
        } catch {
          // The process has already exited, or the system forbids the change. The priority is only an optimization.
        }
        this.current = { measure: () => this.#measure(started.child.pid) }
        return started
      },
      actor: 'bundle',
      key: name,
      self,
      argument: (): SandboxInit => {
        const { memory, env = {} } = this.limits
        return { bundle: bundle.url, memory, env, names: options.names ?? [] }
      },
      clock,
      logger,
      handlers: {
        calls: this.#calls(),
        notices: {
          effect: (request: unknown) => this.#applyEffect(request),
          began: (request: unknown) => {
            const { id = 0, turn = 0 } = (request ?? {}) as Partial<GiveRequest>
            this.#guests.get(id)?.began(turn)
          },
          yielded: () => this.#watchdog.yielded(this.#usage.cpu, clock.now())
        }
      },
      onLine: text => options.onLine(undefined, 'info', text),
      onExit: reason => this.#exited(reason)
    })
    this.#checkUsage()
  }

  get pid(): number | undefined {
    return this.#host.pid
  }

  get phase(): string {
    return this.#host.phase
  }

  /** The limits of the current process. */
  get limits(): Limits {
    return this.#watchdog.limits
  }

  /** Only the processor limits take effect in a running process. */
  set limits(limits: Limits) {
    this.#watchdog.limits = limits
  }

  get usage(): Usage {
    return this.#usage
  }

  get guests(): Address[] {
    return [...this.#guests.values()].map(g => g.address)
  }

  /** Returns the actors that the bundle defines. @throws CrashedError if it cannot be loaded */
  async describe(): Promise<Described[]> {
    return checkDescribed(await this.ask('describe', null))
  }

  /** Runs `open` once the process has room for another activation. @param bytes - the size of its stored state */
  admit<T>(bytes: number, open: () => Promise<T>): Promise<T> {
    const whenRoom = async (): Promise<T> => {
      await this.#makeRoom()
      return await open()
    }
    return bytes < LARGE_STATE_BYTES ? whenRoom() : this.#largeLoads(whenRoom)
  }

  /** Passivates idle actors if the process is near its memory limit. The promise never rejects. */
  #makeRoom(usage = this.pid === undefined ? undefined : usageOf(this.pid)): Promise<void> | undefined {
    const { memory } = this.limits
    if (this.#evicting !== undefined || usage === undefined || usage.rss <= memory * EVICT_ABOVE) return this.#evicting
    const idle = [...this.#guests.values()].flatMap(guest => {
      const actor = guest.idle()
      return actor === undefined ? [] : { ...actor, guest }
    })
    const chosen = chooseEvictions(idle, usage.rss, memory)
    if (chosen.length === 0) return undefined
    const freed = Promise.all(chosen.map(({ guest }) => guest.passivate())).then(() => this.ask('collect', null))
    // If the process has exited, its activations report that.
    const over = (): void => {
      this.#evicting = undefined
    }
    this.#evicting = orTimeout(freed, EVICTION_WAIT_MS, () => {}).then(over, over)
    return this.#evicting
  }

  enter(guest: Guest): number {
    this.#guests.set(++this.#sequence, guest)
    this.emptySince = undefined
    return this.#sequence
  }

  leave(id: number): void {
    this.#offers.close(id)
    if (this.#guests.delete(id) && this.#guests.size === 0) this.#vacate()
  }

  /** Resolves when the last activation has left, or after `timeoutMs`. */
  async vacated(timeoutMs: number): Promise<void> {
    if (this.#guests.size === 0) return
    const { promise, resolve } = Promise.withResolvers<void>()
    const cancel = this.#options.clock.setTimer(timeoutMs, resolve)
    this.#onVacated = resolve
    await promise
    cancel()
  }

  #vacate(): void {
    this.emptySince = this.#options.clock.now()
    this.#onVacated?.()
  }

  ask(method: string, argument: unknown, deadline = Number.POSITIVE_INFINITY): Promise<unknown> {
    return this.#host.call(method, argument, this.#options.self, { deadline })
  }

  /** Lets the process read a stream. */
  offer(items: AsyncIterable<unknown>, guest: number): number {
    return this.#offers.add(items, guest)
  }

  /** Ends an offered stream, whether or not it was read. */
  withdraw(offer: number): void {
    this.#offers.withdraw(offer)
  }

  /** Kills the process permanently and removes its scratch folder. */
  async stop(): Promise<void> {
    this.#cancel()
    await this.#host.stop()
    this.#offers.close()
    this.#clear()
    await this.#cleared
  }

  #clear(): void {
    this.#cleared = Promise.all([this.#cleared, removeScratch(this.#scratch, this.#options.logger)])
  }

  async #measure(pid: number | undefined): Promise<ProcessLoad | undefined> {
    try {
      const { bytes, ...load } = checkLoad(await this.ask('load', null))
      if (pid === undefined || pid !== this.pid) return undefined
      return { ...load, peakBytes: usageOf(pid)?.peakRss || bytes, limitBytes: this.limits.memory, workers: this.#guests.size }
    } catch {
      // The process has ended, and its activations report that.
      return undefined
    }
  }

  #exited(cause: string): void {
    // V8 ends the process itself when its heap, which is a part of the limit, is full.
    const advice = `; the limit is ${Math.floor(this.limits.memory / 2 ** 20)} MiB, so raise it with mesh policy --memory`
    const reason = /out of memory/.test(cause) ? cause + advice : cause
    this.current = undefined
    const guests = [...this.#guests.values()]
    this.#guests.clear()
    this.#vacate()
    this.#offers.close()
    this.#clear()
    // A line without an address appears in the log of every actor of the bundle.
    this.#options.onLine(undefined, 'error', reason)
    for (const guest of guests) guest.lost(reason)
  }

  #applyEffect(argument: unknown): void {
    const guest = this.#guests.get((argument as EffectRequest | null)?.id ?? 0)
    if (guest === undefined) return
    try {
      const { effect, patch } = checkEffect(argument)
      guest.effect(effect, patch)
    } catch (error) {
      this.#options.onLine(guest.address, 'warn', (error as Error).message)
      guest.refused(error as Error)
    }
  }

  #calls(): Handlers<SandboxNode>['calls'] {
    return {
      give: async request => {
        const { id, turn, item } = checkGive(request)
        return (await this.#guests.get(id)?.give(turn, item)) ?? false
      },
      log: request => {
        const { id, level, text } = checkLog(request)
        this.#options.onLine(id === undefined ? undefined : this.#guests.get(id)?.address, level, text)
      },
      call: async (request, { signal }) => {
        const call = this.#checked(request)
        const { to, idempotent, deadline } = call
        const value = decodePayload(call.argument, 'argument')
        const options = { signal, deadline, idempotent, input: this.#inputOf(call) }
        const { byteLength } = call.argument
        if (this.#argumentBytes + byteLength > this.limits.memory)
          throw new OverloadedError(`this process already has ${this.#argumentBytes} bytes of calls in progress`)
        this.#argumentBytes += byteLength
        try {
          return viewAsPayload(await this.#onBehalfOf(call, callable => callable.call(to, call.method, value, options)), 'result')
        } finally {
          this.#argumentBytes -= byteLength
        }
      },
      stream: request => {
        const call = this.#checked(request)
        const { to, deadline } = call
        const value = decodePayload(call.argument, 'argument')
        const options = { deadline, input: this.#inputOf(call) }
        const items = this.#onBehalfOf(call, callable => callable.stream(to, call.method, value, options))
        return this.#offers.add(items, call.id, call.argument.byteLength)
      },
      subscribe: async (request, { signal }) => {
        const call = this.#checked(request)
        return this.#offers.add(await this.#onBehalfOf(call, callable => callable.subscribe(call.to, call.method, { signal })), call.id)
      },
      next: offer => this.#offers.next(offer),
      end: offer => this.#offers.end(offer)
    }
  }

  /** Returns the stream that the process offers as the input of a call, if there is one. */
  #inputOf({ input }: CallRequest): AsyncIterable<unknown> | undefined {
    return input === undefined ? undefined : readOffer(what => this.ask(what, input))
  }

  #checked(argument: unknown): CallRequest {
    const call = checkCall(argument)
    // Methods that start with `$` are internal to the runtime.
    if (call.method.startsWith('$') && ![MAP_WORKERS, START_TASK, RETRY_TASK].includes(call.method))
      throw new NotFoundError(`no actor has a method ${JSON.stringify(call.method.slice(0, 80))}`)
    this.#options.checkCall(call.to)
    return call
  }

  /** Runs a request on behalf of an activation. The caller's address and epoch come from the node, so the process cannot forge them. */
  #onBehalfOf<T>({ id, chain, turnDeadline, trace }: CallRequest, run: (callable: Callable) => T): T {
    const guest = this.#guests.get(id)
    if (guest === undefined) throw new NotFoundError('that activation has ended')
    if (chain === undefined) return outsideTurns(() => run(guest.callable))
    const scope: TurnScope = {
      actor: formatAddress(guest.address),
      epoch: guest.epoch(),
      chain,
      deadline: performance.now() + turnDeadline,
      trace: trace === undefined ? undefined : checkTrace(trace.traceparent, trace.tracestate ?? ''),
      ended: false
    }
    return inTurn(scope, () => run(guest.callable))
  }

  #checkUsage(): void {
    const { clock } = this.#options
    const { pid } = this.#host
    const usage = pid === undefined ? undefined : usageOf(pid)
    if (usage !== undefined) {
      this.#usage = usage
      const watchdog = this.#watchdog
      if (watchdog.shouldPing(usage, clock.now())) this.#ping(watchdog)
      const why = watchdog.reasonToKill(usage, clock.now())
      if (why !== undefined) this.#host.crash(why)
      else void this.#makeRoom(usage)
    }
    this.#cancel = clock.setTimer(CHECK_INTERVAL_MS, () => this.#checkUsage())
  }

  #ping(watchdog: Watchdog): void {
    const answered = () => watchdog.answered(this.#usage.cpu)
    // An OverloadedError also proves that the process is responsive.
    this.ask('ping', null).then(answered, answered)
  }
}
