import { advance, FRESH_TURN } from '../../../jobs/queue/turn-core.ts'
import type { Saving, Turn } from '../../../jobs/queue/types.ts'

/** How a simulated job behaves. The queue is told only `saving`, and has to measure the rest. */
export interface Behaviour {
  saving: Saving
  startMs: number
  /** The time from being told to stop until the devices are free. */
  stopMs: number
  /** For a job that saves by itself: the time between two saves. Without it, the job never gets round to saving. */
  saveEveryMs?: number
  /** Whether it writes its settings as soon as it has been started, which looks like a save. */
  writesSettings?: boolean
  /** Whether it begins from the start each time although it saves. */
  ignoresSaves?: boolean
}

/** The work of a simulated job: it starts, computes, saves, and loses what it has not saved when it is stopped. */
export class Program {
  readonly behaviour: Behaviour
  /** The device-milliseconds of work that the job has done and not lost. */
  done = 0
  /** The device-milliseconds of work that it has lost. */
  lost = 0
  turn: Turn | undefined
  ranMs = 0
  stopMs: number | undefined
  #saved = 0
  #saves = 0
  #saveId: number | undefined
  #sinceStartMs = 0
  #earlierMs = 0
  #stoppingMs: number | undefined

  constructor(behaviour: Behaviour) {
    this.behaviour = behaviour
  }

  get isStopping(): boolean {
    return this.#stoppingMs !== undefined
  }

  /** Lets time pass on some devices. Returns whether the job has finished stopping, and releases them. */
  run(ms: number, devices: number): boolean {
    const { saving, startMs, stopMs, saveEveryMs, writesSettings } = this.behaviour
    this.ranMs += ms
    this.#sinceStartMs += ms
    const workedMs = this.#sinceStartMs - startMs
    if (this.#stoppingMs !== undefined) this.#stoppingMs += ms
    else if (workedMs > 0) {
      this.done += devices * ms
      if (saveEveryMs !== undefined && workedMs % saveEveryMs === 0) this.#save()
    } else if (writesSettings && this.#sinceStartMs === ms) this.#saveId = ++this.#saves
    // A script counts as working as soon as it has been launched, because it does not say when it has loaded.
    const seen = { elapsedMs: ms, isWorking: saving !== 'on request' || workedMs > 0, saveId: this.#saveId, isLeaving: this.isStopping }
    this.turn = advance(this.turn ?? FRESH_TURN, saving, seen, { stopMs: this.stopMs ?? 0, ranMs: this.#earlierMs })
    if (this.#stoppingMs === undefined || this.#stoppingMs < stopMs) return false
    this.stopMs = this.#stoppingMs
    this.#earlierMs = this.ranMs
    this.restart()
    return true
  }

  stop(): void {
    this.#stoppingMs ??= 0
    if (this.behaviour.saving === 'on request') this.#save()
  }

  restart(): void {
    this.lost += this.done - this.#saved
    this.done = this.#saved
    this.#sinceStartMs = 0
    this.#stoppingMs = undefined
    this.#saveId = undefined
    this.turn = undefined
  }

  #save(): void {
    this.#saveId = ++this.#saves
    if (!this.behaviour.ignoresSaves) this.#saved = this.done
  }
}
