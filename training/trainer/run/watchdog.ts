import { type Clock, DeadlineError } from '../../../common/index.ts'

const TICK_MS = 250
/** A task is overdue after this long, or after `OVERDUE_FACTOR` times the duration of the last task of its kind if that is longer. */
const OVERDUE_AFTER_MS = 30_000
const OVERDUE_FACTOR = 5
/** A stop does not wait longer than this for a task that it can do without. */
const BLOCKED_AFTER_MS = 10_000

const seconds = (ms: number) => `${Math.round(ms / 1000)} s`

interface Task {
  activity: string
  ms: number
  overdue: boolean
}

/**
 * Times the work that a trainer does by itself, such as reading and computing a batch. Waiting for other trainers is not timed, so when one
 * trainer hangs, only its own watchdog notices.
 */
export class Watchdog {
  /** Called once for each task that takes unusually long, with the text of {@link overdue}. */
  onOverdue: ((text: string) => void) | undefined
  /** Called once, when a task has reached the step timeout. */
  onTimeout: ((error: DeadlineError) => void) | undefined
  readonly #clock: Clock
  readonly #timeoutMs: number | undefined
  readonly #tasks = new Set<Task>()
  /** The duration of the last task of each activity. */
  readonly #durations = new Map<string, number>()
  readonly #abandoned = Promise.withResolvers<undefined>()
  #waits = 0
  #stopping = false
  #timedOut = false
  #nextTick: (PromiseWithResolvers<void> & { cancel(): void }) | undefined

  /** @param timeoutMs - the job's step timeout */
  constructor(clock: Clock, timeoutMs?: number) {
    this.#clock = clock
    this.#timeoutMs = timeoutMs
  }

  /** Describes the task that is overdue, as the rest of a sentence that begins with the trainer's name. */
  get overdue(): string | undefined {
    const task = [...this.#tasks].find(task => task.overdue)
    if (task === undefined) return undefined
    const remedy =
      this.#timeoutMs === undefined
        ? 'to have a trainer that hangs restarted, pass --step-timeout TIME'
        : `--step-timeout restarts it after ${seconds(this.#timeoutMs)}`
    return `has been ${task.activity} for ${seconds(task.ms)}, and the job is waiting for it; ${remedy}`
  }

  /** Times `work`. @param activity - what the trainer is doing, such as `reading a batch` */
  async watch<T>(activity: string, work: Promise<T>): Promise<T> {
    const task = { activity, ms: 0, overdue: false }
    this.#tasks.add(task)
    this.#scheduleTick()
    try {
      return await work
    } finally {
      this.#tasks.delete(task)
      this.#durations.set(activity, task.ms)
    }
  }

  /** Suspends the timing while a task waits for other trainers. */
  async exempt<T>(waiting: Promise<T>): Promise<T> {
    this.#waits++
    try {
      return await waiting
    } finally {
      this.#waits--
    }
  }

  /** Resolves to false when the current tasks have ended or wait for other trainers, and to true when one has taken `BLOCKED_AFTER_MS`. */
  async isBlocked(): Promise<boolean> {
    const current = [...this.#tasks]
    for (;;) {
      const running = current.filter(task => this.#tasks.has(task))
      if (running.length === 0 || this.#waits > 0 || this.#nextTick === undefined) return false
      if (running.some(task => task.ms >= BLOCKED_AFTER_MS)) return true
      await this.#nextTick.promise
    }
  }

  /** Waits for work that a stop can do without. After {@link stopping}, it resolves to undefined as soon as the trainer is blocked. */
  optional<T>(work: Promise<T>): Promise<T | undefined> {
    return Promise.race([work, this.#abandoned.promise])
  }

  /** Announces that the trainer is about to write its last checkpoint. A timeout would destroy the state that it is saving. */
  stopping(): void {
    this.#stopping = true
  }

  close(): void {
    this.#tasks.clear()
    this.#nextTick?.cancel()
    this.#nextTick?.resolve()
    this.#nextTick = undefined
  }

  #scheduleTick(): void {
    this.#nextTick ??= { ...Promise.withResolvers<void>(), cancel: this.#clock.setTimer(TICK_MS, () => this.#tick()) }
  }

  /** Time is counted in ticks, so that the time in which the process or its machine was suspended does not count. */
  #tick(): void {
    this.#nextTick?.resolve()
    this.#nextTick = undefined
    if (this.#tasks.size > 0) this.#scheduleTick()
    if (this.#waits > 0) return
    for (const task of this.#tasks) {
      task.ms += TICK_MS
      if (!this.#stopping) this.#check(task)
      else if (task.ms >= BLOCKED_AFTER_MS) this.#abandoned.resolve(undefined)
    }
  }

  #check(task: Task): void {
    if (this.#timedOut) return
    // The first tick of a task comes early, so the task must exceed the timeout.
    if (this.#timeoutMs !== undefined && task.ms >= this.#timeoutMs + TICK_MS) {
      this.#timedOut = true
      const advice = 'if that is normal for this job, raise --step-timeout'
      this.onTimeout?.(new DeadlineError(`the trainer was still ${task.activity} after ${seconds(this.#timeoutMs)}; ${advice}`))
      return
    }
    const usualMs = this.#durations.get(task.activity) ?? 0
    if (task.overdue || task.ms < Math.max(OVERDUE_AFTER_MS, OVERDUE_FACTOR * usualMs)) return
    // Other tasks may be queued behind the one that hangs.
    const isNews = this.overdue === undefined
    task.overdue = true
    if (isNews) this.onOverdue?.(this.overdue!)
  }
}
