import { monitorEventLoopDelay } from 'node:perf_hooks'
import { type Clock, repeat, systemClock } from '../../common/index.ts'
import type { EventLoopDelay } from '../types.ts'

/** The longest period that a reading covers. */
const WINDOW_MS = 120_000

/** Measures this process's event loop delay over the last one to two minutes. Two histograms are reset in turn, and the older is read. */
export class RecentDelay {
  #older: ReturnType<typeof monitorEventLoopDelay>
  #newer: ReturnType<typeof monitorEventLoopDelay>
  readonly #intervalMs: number
  readonly #cancel: () => void

  /** @param intervalMs - the time between two samples, each of which wakes the process. An idle process reads 1 ms with any interval. */
  constructor(clock: Clock = systemClock, intervalMs = 20) {
    this.#intervalMs = intervalMs
    this.#older = monitorEventLoopDelay({ resolution: intervalMs })
    this.#newer = monitorEventLoopDelay({ resolution: intervalMs })
    this.#older.enable()
    this.#newer.enable()
    this.#cancel = repeat(clock, WINDOW_MS / 2, () => {
      this.#older.reset()
      ;[this.#older, this.#newer] = [this.#newer, this.#older]
    })
  }

  read(): EventLoopDelay {
    const ms = (ns: number) => Math.max(0, Math.round(ns / 1e4) - 100 * (this.#intervalMs - 1)) / 100
    const histogram = this.#older
    return { p50: ms(histogram.percentile(50)), p99: ms(histogram.percentile(99)), max: ms(histogram.max) }
  }

  /** Discards all measurements so far. */
  reset(): void {
    this.#older.reset()
    this.#newer.reset()
  }

  end(): void {
    this.#cancel()
    this.#older.disable()
    this.#newer.disable()
  }
}
