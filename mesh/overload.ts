// On a machine with far more runnable threads than cores, every answer is late. Fixed timeouts then fail healthy peers, and the work of
// reconnecting to them keeps the machine overloaded. This module stretches such timeouts in proportion to the load.
import { cpus } from 'node:os'
import { type Clock, systemClock } from '../common/index.ts'
import { readText } from './system-files.ts'

const SAMPLE_INTERVAL_MS = 200
/** The time constants of the load's moving average. It falls slowly, because longer timeouts themselves reduce the load. */
const RISE_MS = 1500
const FALL_MS = 6000
/** Up to this many runnable threads per core, a machine is merely busy, and the usual timeouts work. */
const BUSY_LOAD = 10
const MAX_FACTOR = 16
/** Files and gradients together overflow the queue of a slow link, where TCP then needs seconds to repeat a lost probe. */
const SLOW_LINK = { factor: 4, holdMs: 10_000 }

/** Measures how overloaded a machine is. */
export class OverloadMonitor {
  readonly #base: Clock
  readonly #sample: () => number
  #load: number | undefined
  #slowLinkAt = Number.NEGATIVE_INFINITY
  #sampledAt = Number.NEGATIVE_INFINITY

  /** @param sample - returns the number of runnable threads per core */
  constructor(base: Clock, sample: () => number) {
    this.#base = base
    this.#sample = sample
  }

  /** Returns the moving average of the runnable threads per core. */
  load(): number {
    const now = this.#base.now()
    const elapsed = now - this.#sampledAt
    if (this.#load === undefined || elapsed >= SAMPLE_INTERVAL_MS) {
      const sample = this.#sample()
      const before = this.#load ?? sample
      this.#load = sample + (before - sample) * Math.exp(-elapsed / (sample > before ? RISE_MS : FALL_MS))
      this.#sampledAt = now
    }
    return this.#load
  }

  /** Returns the factor for timeouts. It is 1 up to `BUSY_LOAD`, and grows by 1 with each further thread per core. */
  factor(): number {
    const least = this.#base.now() - this.#slowLinkAt < SLOW_LINK.holdMs ? SLOW_LINK.factor : 1
    return Math.min(MAX_FACTOR, Math.max(least, this.load() - BUSY_LOAD + 1))
  }

  /** Reports that a file is filling a slow link, which raises the factor for some seconds. */
  noteSlowLink(): void {
    this.#slowLinkAt = this.#base.now()
  }

  /** Returns a clock that runs slower by that factor. */
  clock(): Clock {
    let readAt = this.#base.now()
    let time = readAt
    return {
      now: () => {
        const now = this.#base.now()
        time += (now - readAt) / this.factor()
        readAt = now
        return time
      },
      setTimer: (delay, callback) => this.#base.setTimer(delay * this.factor(), callback)
    }
  }
}

let cores: number | undefined

/** Both counts are those of the whole machine, also in a container. Systems other than Linux have no such file, and count as idle. */
function runnableThreadsPerCore(): number {
  cores ??= Math.max(1, cpus().length)
  return Number(/(\d+)\/\d+/.exec(readText('/proc/loadavg'))?.[1] ?? 0) / cores
}

export const overload = new OverloadMonitor(systemClock, runnableThreadsPerCore)

/** Returns a timeout in whole milliseconds, stretched if this machine is overloaded. */
export function scaledByLoad(timeoutMs: number): number {
  return Math.round(timeoutMs * overload.factor())
}
