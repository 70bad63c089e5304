import { mkdirSync, mkdtempSync } from 'node:fs'
import { setPriority } from 'node:os'
import { join } from 'node:path'
import { type Clock, type Logger, MalformedError, NotFoundError } from '../../../common/index.ts'
import type { Effect } from '../activation/index.ts'
import { type Address, formatAddress } from '../address.ts'
import type { Callable } from '../calls/index.ts'
import { checkTrace, inTurn, outsideTurns, type TurnScope } from '../calls/index.ts'
import type { IpcMessage } from '../process/index.ts'
import { ProcessHost } from '../process/index.ts'
import { decodeValue, encodeValue } from '../values.ts'
import { checkCall, checkDescribed, checkEffect, checkGive, checkLog } from './checks.ts'
import { Offers, taken } from './iterables.ts'
import { launch } from './launch.ts'
import type { CallRequest, Described, EffectRequest, LogRequest, SandboxInit } from './messages.ts'
import { removeScratch } from './scratch.ts'
import { defaultLimits, type Limits, LOOK, type Usage, usageOf, Watch } from './watch.ts'

/** Nice value of the processes of actors: the node itself comes first. */
const NICE = 5

/** One activation as its process's supervisor knows it. */
export interface Guest {
  address: Address
  epoch(): number
  callable: Callable
  logger: Logger
  effect(effect: Effect, patch: Uint8Array | undefined): void
  /** An effect was not carried out, and its process takes it for done. */
  refused(error: Error): void
  /** @returns whether the caller of that turn wants another item */
  give(turn: number, item: Uint8Array | undefined): Promise<boolean>
  /** The process is gone. */
  lost(reason: string): void
}

export interface SandboxOptions {
  /** What it is called in messages: the bundle's name and version. */
  name: string
  /** The names under which the bundle's actors are deployed. */
  names?: string[]
  bundle: { url: string; read: string }
  assets: { entry: string; read: string }
  /** Each process has a folder of its own in this one. */
  scratch: string
  /** Asked for at each start. */
  limits(): Limits
  self: string
  clock: Clock
  logger: Logger
  /** @throws AdmissionError when what runs here may not call it */
  checkCall(to: Address): void
  onLine(address: Address | undefined, level: LogRequest['level'], text: string): void
}

/** One process of one bundle: its activations, what they ask for, and what it may use. */
export class Sandbox {
  readonly #options: SandboxOptions
  readonly #host: ProcessHost
  readonly #guests = new Map<number, Guest>()
  readonly #offers = new Offers()
  #watch = new Watch(defaultLimits)
  #usage: Usage = { rss: 0, cpu: 0 }
  #cancel: () => void = () => {}
  #sequence = 0
  /** The folder that its process may write. */
  #scratch = ''
  /** Settles when those of earlier ones are gone. */
  #cleared: Promise<unknown> = Promise.resolve()
  #onVacated: (() => void) | undefined
  /** `clock.now()` since which nobody has lived here. */
  emptySince: number | undefined

  constructor(options: SandboxOptions) {
    this.#options = options
    const { name, bundle, assets, scratch, limits, clock, logger, self } = options
    this.emptySince = clock.now()
    this.#host = new ProcessHost({
      start: () => {
        this.#watch = new Watch(limits())
        mkdirSync(scratch, { recursive: true, mode: 0o700 })
        this.#scratch = mkdtempSync(join(scratch, 'process-'))
        const started = launch({
          entry: assets.entry,
          read: [assets.read, bundle.read],
          scratch: this.#scratch,
          memory: this.limits.memory,
          grants: this.limits,
          broken: reason => this.#host.crash(`it was killed: it said what is no message (${reason})`)
        })
        try {
          if (started.child.pid !== undefined) setPriority(started.child.pid, NICE)
        } catch {}
        return started
      },
      actor: 'bundle',
      key: name,
      self,
      argument: () => ({ bundle: bundle.url, network: this.limits.network, names: options.names ?? [] }) satisfies SandboxInit,
      clock,
      logger,
      route: (call, signal) => this.#serve(call, signal),
      onNotice: argument => this.#heard(argument),
      onLine: text => options.onLine(undefined, 'info', text),
      onExit: reason => this.#exited(reason)
    })
    this.#look()
  }

  get pid(): number | undefined {
    return this.#host.pid
  }

  get phase(): string {
    return this.#host.phase
  }

  /** What its process may use. */
  get limits(): Limits {
    return this.#watch.limits
  }

  /** Only the processor limits take effect in a running process. */
  set limits(limits: Limits) {
    this.#watch.limits = limits
  }

  get usage(): Usage {
    return this.#usage
  }

  get guests(): Address[] {
    return [...this.#guests.values()].map(g => g.address)
  }

  /** What the bundle defines. @throws CrashedError when it cannot be loaded */
  async describe(): Promise<Described[]> {
    return checkDescribed(await this.ask('describe', null))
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

  /** Takes an offer back, whether it was read or not. */
  withdraw(offer: number): void {
    this.#offers.end(offer).catch(() => {})
  }

  /** Kills the process for good and takes its scratch folder away. */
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

  #exited(reason: string): void {
    const guests = [...this.#guests.values()]
    this.#guests.clear()
    this.#vacate()
    this.#offers.close()
    this.#clear()
    // Whoever reads the lines of one of its actors sees this one, too.
    this.#options.onLine(undefined, 'error', reason)
    for (const guest of guests) guest.lost(reason)
  }

  /** What an activation wants done, in the order in which it wants it. */
  #heard(argument: unknown): void {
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

  async #serve({ method, argument }: Extract<IpcMessage, { type: 'call' }>, signal: AbortSignal): Promise<unknown> {
    switch (method) {
      case 'give': {
        const { id, turn, item } = checkGive(argument)
        return (await this.#guests.get(id)?.give(turn, item)) ?? false
      }
      case 'log': {
        const { id, level, text } = checkLog(argument)
        this.#options.onLine(id === undefined ? undefined : this.#guests.get(id)?.address, level, text)
        return null
      }
      case 'call': {
        const call = this.#checked(argument)
        const { to, idempotent, deadline } = call
        const value = decodeValue(call.argument, 'argument')
        const options = { signal, deadline, ...(idempotent === true ? { idempotent } : {}), ...this.#given(call) }
        return encodeValue(await this.#as(call, callable => callable.call(to, call.method, value, options)), 'result')
      }
      case 'stream': {
        const call = this.#checked(argument)
        const { to, deadline } = call
        const value = decodeValue(call.argument, 'argument')
        const options = { deadline, ...this.#given(call) }
        return this.#offers.add(
          this.#as(call, callable => callable.stream(to, call.method, value, options)),
          call.id,
          call.argument.byteLength
        )
      }
      case 'subscribe': {
        const call = this.#checked(argument)
        return this.#offers.add(await this.#as(call, callable => callable.subscribe(call.to, call.method, { signal })), call.id)
      }
      case 'next':
        return await this.#offers.next(argument)
      case 'end':
        return await this.#offers.end(argument)
      default:
        throw new MalformedError(`a deployed actor asks for ${method.slice(0, 80)}`)
    }
  }

  /** What the process lets a method read. */
  #given({ input }: CallRequest): { input?: AsyncIterable<unknown> } {
    return input === undefined ? {} : { input: taken(what => this.ask(what, input)) }
  }

  #checked(argument: unknown): CallRequest {
    const call = checkCall(argument)
    // Those are the runtime's own.
    if (call.method.startsWith('$')) throw new NotFoundError(`no actor has a method ${JSON.stringify(call.method.slice(0, 80))}`)
    this.#options.checkCall(call.to)
    return call
  }

  /** Runs what an activation asks for in its name, whatever it says that this is. */
  #as<T>({ id, chain, deadline, trace }: CallRequest, run: (callable: Callable) => T): T {
    const guest = this.#guests.get(id)
    if (guest === undefined) throw new NotFoundError('that activation has ended')
    if (chain === undefined) return outsideTurns(() => run(guest.callable))
    const scope: TurnScope = {
      actor: formatAddress(guest.address),
      epoch: guest.epoch(),
      chain,
      deadline: performance.now() + deadline,
      trace: trace === undefined ? undefined : checkTrace(trace.traceparent, trace.tracestate ?? ''),
      ended: false
    }
    return inTurn(scope, () => run(guest.callable))
  }

  #look(): void {
    const { clock } = this.#options
    const { pid } = this.#host
    const usage = pid === undefined ? undefined : usageOf(pid)
    if (usage !== undefined) {
      this.#usage = usage
      const watch = this.#watch
      if (watch.asks(usage, clock.now())) this.#ping(watch)
      const why = watch.verdict(usage, clock.now())
      if (why !== undefined) this.#host.crash(why)
    }
    this.#cancel = clock.setTimer(LOOK, () => this.#look())
  }

  #ping(watch: Watch): void {
    const answered = () => watch.answered(this.#usage.cpu)
    // One that is asked for too much to take this as well says so, and lives.
    this.ask('ping', null).then(answered, answered)
  }
}
