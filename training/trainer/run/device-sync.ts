import { invariant } from '../../../common/index.ts'
import type { TrainerArenas } from '../../engines/arenas.ts'
import type { Engine, ResidentArena, ResidentState, ResidentUpdate } from '../../engines/engine.ts'
import type { SchedulePosition } from '../../optimizers/index.ts'
import type { ResolvedSpec } from '../../spec/spec.ts'
import { strategyNamed } from '../../strategies/index.ts'
import type { Watchdog } from './watchdog.ts'

const RESIDENT_ARENAS = ['parameters', 'optimizer'] as const

/** What a script's code after a step gets from the training loop. `finish` is called when that code has ended. */
type UpdateSums = Pick<ResidentUpdate, 'ranks' | 'allreduceJob' | 'comparesCode' | 'endsRound'> & { finish(): Promise<void> }

/**
 * Tracks whether the host or the device has the newer parameters and optimizer state, and asks the engine to copy them. The copies are
 * asynchronous, so that they never block the trainer's connections. For an engine that keeps no state on a device, it does nothing.
 *
 * Await {@link toHost} before you access those two arenas, and call {@link changed} after you have written to them.
 */
export class DeviceSync {
  /** Whether no other rank needs this trainer's gradients. The training loop sets it for each generation. */
  localGradients = false
  /** Whether to use the host's optimizer even if the engine has one on its device. The training loop sets it for each generation. */
  updateOnHost = false
  /** Whether a script should print and log here. The training loop sets it on the trainer that will also export the model. */
  isMain: boolean | undefined
  /** Returns the sums that a script may ask for while it applies a step. The training loop sets it for each generation. */
  sumsAfter: ((step: number) => UpdateSums) | undefined
  readonly #resident: ResidentState | undefined
  readonly #canKeepGradients: boolean
  readonly #half: boolean
  readonly #watchdog: Watchdog | undefined
  readonly #activity: string
  /** The arenas that are out of date on the host, each with the download that will end that, if one has been requested. */
  readonly #stale = new Map<ResidentArena, { download?: Promise<void> }>()
  /** The work that the engine has not finished. After a failure it stays here, so that every later wait fails too. */
  #pending: Promise<unknown> | undefined
  #isBlank: boolean

  constructor({ device: { resident }, gradients, loop }: Engine, spec: ResolvedSpec, watchdog?: Watchdog) {
    this.#watchdog = watchdog
    this.#activity = loop.updateActivity
    this.#resident = resident
    this.#canKeepGradients = resident !== undefined && (gradients.accumulates || spec.accumulate === 1)
    // With other strategies, the codec applies to something else than the gradients.
    const { synchronous, rounds, localUpdates } = strategyNamed(spec.strategy)
    this.#half = synchronous && !rounds && ['fp16', 'bf16'].includes(String(spec.strategyOptions['codec']))
    this.#isBlank = resident !== undefined && localUpdates === true
  }

  /** Whether the optimizer runs on the device, through {@link update}. */
  get resident(): boolean {
    return this.#resident !== undefined && !this.updateOnHost
  }

  /** Whether the optimizer's state is known to be zeros on both sides, so that the host need not allocate it; see `localUpdates`. */
  get isBlank(): boolean {
    return this.#isBlank
  }

  /** The options that tell the engine where the gradients of the next step have to go. */
  get stepOptions(): { keepGradients: boolean; half: boolean; isMain?: boolean } {
    const keepGradients = this.#canKeepGradients && this.localGradients && !this.updateOnHost
    return { keepGradients, half: this.#half, ...(this.isMain && { isMain: true }) }
  }

  /** Returns arenas that throw instead of handing out values that are out of date. */
  guard(host: TrainerArenas): TrainerArenas {
    if (this.#resident === undefined) return host
    return new Proxy(host, {
      get: (_, name: keyof TrainerArenas) => {
        invariant(!this.#stale.has(name as ResidentArena), `the ${name} arena is copied from the device before it is accessed`)
        if (name === 'optimizer') this.#isBlank = false
        return host[name]
      }
    })
  }

  /** Starts an optimizer step on the device. The `gradients` arena must not change until {@link idle} has resolved. */
  update(rate: number, denominator: number, progress?: SchedulePosition, gradientNorm?: number): void {
    this.#update({ rate, denominator, progress, gradientNorm }, progress && this.sumsAfter?.(progress.step + 1))
  }

  /** Lets a script that waits for the merge of a round run the rest of its update. */
  continueUpdate(progress: SchedulePosition, sums: UpdateSums): void {
    this.#update({ rate: 0, denominator: 0, progress }, sums)
  }

  #update(given: Pick<ResidentUpdate, 'rate' | 'denominator' | 'progress' | 'gradientNorm'>, sums: UpdateSums | undefined): void {
    const { rate, denominator, progress, gradientNorm } = given
    invariant(this.#resident !== undefined, 'only a resident engine updates its own parameters')
    this.#isBlank = false
    for (const arena of RESIDENT_ARENAS) this.#stale.set(arena, {})
    const { keepGradients, ...options } = this.stepOptions
    const gradients = keepGradients ? 'device' : 'host'
    const exempt = (waiting: Promise<void>) => this.#watchdog?.exempt(waiting) ?? waiting
    const ranks = sums?.ranks && {
      ...sums.ranks,
      allreduce: (values: Float32Array | Float64Array) => exempt(sums.ranks!.allreduce(values))
    }
    const update: ResidentUpdate = { rate, denominator, gradients, ...options, ...(progress && { progress }), ...(ranks && { ranks }) }
    if (sums?.comparesCode) update.comparesCode = true
    if (sums?.endsRound) update.endsRound = true
    if (sums?.allreduceJob) update.allreduceJob = values => exempt(sums.allreduceJob!(values))
    const updating = this.#resident.update(gradientNorm === undefined ? update : { ...update, gradientNorm })
    void this.#track(updating.then(() => sums && exempt(sums.finish())))
  }

  /** Resolves when the engine has finished all updates and copies, and rejects if one has failed. */
  async idle(): Promise<void> {
    await this.#pending
  }

  /** Lets {@link overwrite} succeed after an update or a copy has failed. */
  async forgetFailure(): Promise<void> {
    await this.#pending?.catch(() => {
      this.#pending = undefined
    })
  }

  /** Whether both arenas are up to date on the host. */
  get current(): boolean {
    return this.#stale.size === 0
  }

  /** Resolves when the arenas are up to date on the host. They stay so until the next update. */
  async toHost(arenas: readonly ResidentArena[] = RESIDENT_ARENAS): Promise<void> {
    // Another update can start while a download is in progress.
    while (!this.isOnHost(arenas)) await Promise.all(arenas.map(arena => this.#download(arena)))
  }

  /** Calls `access` at a moment when the arenas are up to date on the host, for a caller that does not keep steps from being applied. */
  async onHost<T>(arenas: readonly ResidentArena[], access: () => T | Promise<T>): Promise<T> {
    while (!this.isOnHost(arenas)) await this.toHost(arenas)
    return await access()
  }

  isOnHost(arenas: readonly ResidentArena[]): boolean {
    return !arenas.some(arena => this.#stale.has(arena))
  }

  /** Reports that the host has written to the arenas. */
  changed(arenas: readonly ResidentArena[] = RESIDENT_ARENAS): void {
    for (const arena of arenas) this.#resident?.invalidate(arena)
  }

  /**
   * Replaces both arenas, without copying their old values from the device. `write` runs at once, unless the engine is still using them. It
   * always ends before a later {@link toHost} resolves. If it returns a promise, it must have taken its views of the arenas by then.
   */
  overwrite(write: () => unknown): void {
    const finish = () => {
      this.#stale.clear()
      this.changed()
    }
    const holdUntil = (download: Promise<void>) => {
      for (const arena of RESIDENT_ARENAS) this.#stale.set(arena, { download })
      return download
    }
    const replace = () => {
      this.#stale.clear()
      const writing = write()
      return writing instanceof Promise ? holdUntil(writing.then(finish)) : void finish()
    }
    const replacing = this.#pending === undefined ? replace() : this.#pending.then(replace)
    if (replacing !== undefined) void holdUntil(this.#track(replacing))
  }

  /** Waits for the engine to write both arenas, and makes {@link toHost} wait for that too. */
  async replace(writing: Promise<void>): Promise<void> {
    const download = this.#track(writing).then(() => this.#stale.clear())
    for (const arena of this.#resident === undefined ? [] : RESIDENT_ARENAS) this.#stale.set(arena, { download })
    await download
  }

  #download(arena: ResidentArena): Promise<void> | undefined {
    const stale = this.#stale.get(arena)
    if (stale === undefined) return undefined
    // The download also waits for the update before it, whose failure would otherwise go unnoticed.
    stale.download ??= this.#track(this.#resident!.download(arena)).then(() => {
      if (this.#stale.get(arena) === stale) this.#stale.delete(arena)
    })
    return stale.download
  }

  /** Adds work to what is pending, and returns a promise for all of it. */
  #track(work: Promise<void>): Promise<void> {
    const watched = this.#watchdog?.watch(this.#activity, work) ?? work
    const all: Promise<void> = Promise.all([this.#pending, watched]).then(() => {
      if (this.#pending === all) this.#pending = undefined
    })
    // The next call that waits for the device rejects with this error.
    all.catch(() => {})
    this.#pending = all
    return all
  }
}
