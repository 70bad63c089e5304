import type { TrainingRun } from '../run/run.ts'

/** The times of a step as a training loop sees them. An asynchronous one has no `updateMs`, and counts all other time as the exchange. */
interface LoopTimes {
  computeMs: number
  exchangeMs: number
  updateMs?: number | undefined
  saveMs?: number | undefined
}

const NO_WAITS = { dataMs: 0, saveMs: 0, beforeStepMs: 0 }

/** Takes the waits for data and files out of the phases in which they have happened. */
export class StepWaits {
  #totals = { ...NO_WAITS, readMs: 0 }

  /** Returns times that do not overlap. Call it once for each step. */
  separate({ computeMs, exchangeMs, updateMs, saveMs = 0 }: LoopTimes, { engine, batches }: Pick<TrainingRun, 'engine' | 'batches'>) {
    const before = this.#totals
    this.#totals = { ...(engine.device.waits ?? NO_WAITS), readMs: batches.waitMs }
    const since = (name: keyof typeof before) => this.#totals[name] - before[name]
    const between = since('beforeStepMs')
    return {
      dataWaitMs: since('readMs') + since('dataMs'),
      saveMs: saveMs + since('saveMs'),
      computeMs: Math.max(0, computeMs - (since('dataMs') + since('saveMs') - between)),
      exchangeMs: Math.max(0, updateMs === undefined ? exchangeMs - between - since('readMs') : exchangeMs),
      updateMs: Math.max(0, (updateMs ?? 0) - between)
    }
  }
}
