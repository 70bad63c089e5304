import type { ResidentArena } from '../../engines/engine.ts'
import { nextTurn } from '../../engines/sliced-work.ts'
import { type Slices, TURN_FLOATS } from '../../exchange/slices.ts'
import type { ExecutorEffect, Range } from '../../exchange/strategy.ts'
import { type Arenas, type ArithmeticEffect, isArithmetic } from '../../strategies/arithmetic.ts'
import { canFuse, floatsOf, fusedSlices } from '../../strategies/fusion.ts'
import type { DeviceSync } from '../run/device-sync.ts'
import { ArithmeticThread, needsThread } from './arithmetic-thread.ts'

/** An effect, or other work that must keep its place among the effects. */
export type Task = ExecutorEffect | { type: 'slices'; slices: Slices } | { type: 'call'; run(): void }

export interface EffectQueueInit {
  /** The memory that the strategy's ranges refer to. The trainer owns it. */
  arenas: Arenas
  /** Needed if the parameters and the optimizer state can be on a device. */
  device?: Pick<DeviceSync, 'current' | 'isOnHost' | 'toHost' | 'changed'>
  /** Whether the optimizer's state stays on the device unless an effect refers to it. Otherwise it is copied with the parameters. */
  leavesOptimizer?: boolean
}

interface Owner {
  execute(effect: Exclude<ExecutorEffect, ArithmeticEffect>): void
  beforeWrite(): void
  /** Returns a promise if {@link beforeWrite} would block until then. */
  writable(): Promise<void> | undefined
  failed(error: unknown): void
}

export const isResident = (arena: unknown): arena is ResidentArena => arena === 'parameters' || arena === 'optimizer'

/**
 * Runs a strategy's effects in order without blocking the event loop. An effect runs at once, unless it or an earlier one has to wait:
 *
 * - Large arithmetic takes several turns of the event loop. The state is half-written meanwhile, so all other access to it goes through
 *   {@link betweenEvents}, and sees what it would if the arithmetic had blocked.
 * - State on a device is copied first. A device may hang, so nothing waits for that, and {@link close} drops those effects.
 */
export class EffectQueue {
  readonly #init: EffectQueueInit
  readonly #owner: Owner
  readonly #tasks: Task[] = []
  readonly #waiting: (() => void)[] = []
  #phase: 'idle' | 'running' | 'downloading' | 'failed' = 'idle'
  #current: Slices | undefined
  /** The floats written since the present event or turn began. */
  #written = 0
  #thread: ArithmeticThread | undefined
  #isAdvancing = false
  #isClosed = false

  constructor(init: EffectQueueInit, owner: Owner) {
    this.#init = init
    this.#owner = owner
  }

  get isEmpty(): boolean {
    return this.#phase === 'idle'
  }

  /** Whether the state may be half-written. */
  get isRunning(): boolean {
    return this.#phase === 'running'
  }

  /** Calls `action` as soon as the state is whole, which is usually at once. Actions keep their order. */
  betweenEvents(action: () => void): void {
    if (this.isRunning) this.#waiting.push(action)
    else {
      this.#written = 0
      action()
    }
  }

  /** Whether an effect other than arithmetic would run at once. */
  isDue(effect: ExecutorEffect): boolean {
    return this.isEmpty && this.#missing(effect) === undefined
  }

  add(task: Task): void {
    if (this.#phase === 'failed') return
    if (this.isEmpty && !computes(task) && task.type !== 'slices' && this.#missing(task) === undefined) {
      this.#begin(task)
      return
    }
    this.#tasks.push(task)
    if (!this.isEmpty) return
    this.#phase = 'running'
    // The event's other effects arrive before the next turn, and may join the same pass.
    const isLarge = computes(task) && this.#written + floatsOf(task) > TURN_FLOATS && this.#missing(task) === undefined
    if (!isLarge) this.#advance(TURN_FLOATS)
    if (this.isRunning) void this.#runInTurns()
  }

  /** Adds arithmetic that is a part of the effect that is being executed. */
  insert(effect: ArithmeticEffect): void {
    if (this.isEmpty) this.add(effect)
    else this.#tasks.unshift(effect)
  }

  /** Leaves the state whole. It blocks for that unless it is called {@link betweenEvents}. */
  close(): void {
    if (this.isRunning && !this.#isAdvancing) this.#advance(Number.POSITIVE_INFINITY)
    this.#thread?.close()
    this.#thread = undefined
    if (this.#phase !== 'downloading') return
    this.#isClosed = true
    this.#tasks.length = 0
    this.#phase = 'idle'
  }

  async #runInTurns(): Promise<void> {
    try {
      while (this.isRunning) {
        await (this.#owner.writable() ?? nextTurn())
        this.#written = 0
        this.#advance(TURN_FLOATS)
      }
    } catch (error) {
      this.#owner.failed(error)
    }
    while (!this.isRunning && this.#waiting.length > 0) {
      try {
        this.#waiting.shift()!()
      } catch (error) {
        this.#owner.failed(error)
      }
    }
  }

  #advance(limit: number): void {
    this.#isAdvancing = true
    try {
      while (this.isRunning && this.#written <= limit) {
        const slice = this.#current?.next()
        if (slice?.done === false) this.#written += slice.value
        else if (this.#mustWaitToWrite() && Number.isFinite(limit)) return
        else this.#takeNext()
      }
    } catch (error) {
      this.#phase = 'failed'
      this.#owner.failed(error)
      throw error
    } finally {
      this.#isAdvancing = false
    }
  }

  #mustWaitToWrite(): boolean {
    return this.#tasks.length > 0 && computes(this.#tasks[0]) && this.#owner.writable() !== undefined
  }

  #takeNext(): void {
    this.#current = undefined
    const missing = this.#tasks.length > 0 ? this.#missing(this.#tasks[0]) : undefined
    if (missing !== undefined) void this.#download(missing)
    else if (this.#tasks.length === 0) this.#phase = 'idle'
    else this.#begin(this.#tasks.shift()!)
  }

  #begin(task: Task): void {
    if (task.type === 'call') task.run()
    else if (task.type === 'slices') this.#current = task.slices
    else if (isArithmetic(task)) this.#current = this.#pass(task)
    else this.#owner.execute(task)
  }

  *#pass(first: ArithmeticEffect): Slices {
    const effects = [first]
    for (const task of this.#tasks) {
      if (!computes(task) || !canFuse(effects, task) || this.#missing(task) !== undefined) break
      effects.push(task)
    }
    this.#tasks.splice(0, effects.length - 1)
    this.#owner.beforeWrite()
    if (needsThread(first)) {
      this.#thread ??= new ArithmeticThread()
      yield* this.#thread.run(first, this.#init.arenas)
    } else yield* fusedSlices(effects, this.#init.arenas)
    for (const { into } of effects) if (isResident(into.arena)) this.#init.device?.changed([into.arena])
  }

  async #download(arenas: ResidentArena[]): Promise<void> {
    this.#phase = 'downloading'
    try {
      await this.#init.device!.toHost(arenas)
      if (this.#isClosed) return
      this.#phase = 'running'
      this.#written = 0
      this.#advance(TURN_FLOATS)
    } catch (error) {
      this.#phase = 'failed'
      this.#owner.failed(error)
    }
    await this.#runInTurns()
  }

  /** Returns the arenas to copy from the device before a task, if there are any. */
  #missing(task: Task): ResidentArena[] | undefined {
    const { device, leavesOptimizer } = this.#init
    if (device === undefined || device.current) return undefined
    const operands: unknown[] = task.type === 'kernel' ? [task.into, ...task.inputs] : Object.values(task)
    const named = operands.map(value => (value as Partial<Range> | undefined)?.arena).filter(isResident)
    if (named.length === 0 && task.type !== 'commit') return undefined
    const needed: ResidentArena[] = leavesOptimizer && !named.includes('optimizer') ? ['parameters'] : ['parameters', 'optimizer']
    return device.isOnHost(needed) ? undefined : needed
  }
}

function computes(task: Task): task is ArithmeticEffect {
  return task.type !== 'slices' && task.type !== 'call' && isArithmetic(task)
}
