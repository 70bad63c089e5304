import type { JobEvent } from '../../node/service-types.ts'

/** The values of some metrics at one step of a job. */
export interface Scalars {
  step: number
  /** Milliseconds since 1970. */
  time: number
  values: [name: string, value: number][]
}

/** The name in a tracker of each field of a trainer's report. */
const TRAINING_NAMES = {
  loss: 'train/loss',
  lr: 'train/learning_rate',
  epoch: 'train/epoch',
  staleness: 'train/staleness',
  lossScale: 'train/loss_scale',
  skippedSteps: 'train/skipped_steps',
  samplesPerSecond: 'speed/samples_per_second',
  computeMs: 'speed/compute_ms',
  exchangeMs: 'speed/exchange_ms',
  updateMs: 'speed/update_ms',
  dataWaitMs: 'speed/data_wait_ms',
  bytesToDevice: 'device/bytes_to_device',
  bytesFromDevice: 'device/bytes_from_device'
}
type Field = keyof typeof TRAINING_NAMES

/** Names the values that a user's code has computed. MLflow accepts only some characters in a name, and JSON stores NaN as null. */
function userValues(values: Record<string, number> = {}): Scalars['values'] {
  return Object.entries(values).map(([name, value]) => [`metrics/${name.replace(/[^\w-]/g, '_')}`, value ?? Number.NaN])
}

/**
 * Turns a job's events into one curve per metric. Each trainer reports separately, but trackers expect one value per step, in ascending
 * order. A step's value therefore combines the latest report of every trainer, and is complete when a later step or another event arrives.
 */
export class ScalarCombiner {
  readonly #latest = new Map<string, Partial<Record<Field, number>>>()
  #step = -1
  #time: number | undefined
  /** Whether the values of `#step` have yet to be returned. */
  #pending = false

  /** Takes the job's next event, and returns the values that are now complete. */
  add(event: JobEvent): Scalars[] {
    if (event.type === 'metrics') {
      const advances = event.step > this.#step
      const complete = advances ? this.#flush() : []
      this.#latest.set(event.trainer, event)
      if (advances) {
        this.#step = event.step
        this.#time = event.time
        this.#pending = true
      }
      return complete
    }
    if (event.type === 'values') return [{ step: event.step, time: event.time, values: userValues(event.values) }]
    if (event.type !== 'evaluation' && event.type !== 'generation' && event.type !== 'state') return []
    const complete = this.#flush()
    if (event.type === 'generation') {
      // Trainers may have left, and the new generation may start again from an earlier checkpoint.
      this.#latest.clear()
      this.#step = -1
    }
    if (event.type === 'evaluation') {
      const values: Scalars['values'] = [['test/loss', event.loss]]
      if (event.accuracy !== undefined) values.push(['test/accuracy', event.accuracy])
      values.push(...userValues(event.metrics))
      complete.push({ step: event.step, time: this.#time ?? Date.now(), values })
    }
    return complete
  }

  #flush(): Scalars[] {
    if (!this.#pending) return []
    this.#pending = false
    const values: Scalars['values'] = []
    for (const [field, name] of Object.entries(TRAINING_NAMES) as [Field, string][]) {
      const reported = [...this.#latest.values()].flatMap(report => report[field] ?? [])
      const sum = reported.reduce((a, b) => a + b, 0)
      if (reported.length > 0) values.push([name, field === 'samplesPerSecond' ? sum : sum / reported.length])
    }
    return [{ step: this.#step, time: this.#time ?? Date.now(), values }]
  }
}
