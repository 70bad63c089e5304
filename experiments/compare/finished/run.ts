/** Summarizes the events of a run that `mesh train` has stored. Its memory does not grow with the length of the run. */
import type { JobEvent, JobSpec, JobStatus } from '../../../node/service-types.ts'
import { TRAINING_LOSS } from '../../simulator/index.ts'

export const [TEST_LOSS, TEST_ACCURACY] = ['test loss', 'test accuracy']
/** The most points of a curve. The loss of single steps is noisy, so it gets fewer. */
const [MAX_POINTS, MAX_LOSS_POINTS] = [400, 40]

type Step = Extract<JobEvent, { type: 'metrics' }>

/** A value after `time` ms of training. */
export interface Reading {
  time: number
  samples: number
  value: number
}

export interface FinishedTrainer {
  trainer: string
  host: string | undefined
  lastStep: number
  bytesSent: number
  /** The means and the maximum are over the steps that were logged. */
  computeMs: number | undefined
  meanStaleness: number | undefined
  maxStaleness: number | undefined
}

export interface FinishedRun extends Pick<JobStatus, 'state' | 'score'> {
  name: string
  spec: JobSpec
  /** The ms from the first logged step to the last, without the time between a stop and a resume. */
  time: number
  samples: number
  curves: Map<string, Reading[]>
  /** The values of the exported model where they are known, and otherwise the last ones. */
  finals: Map<string, number>
  trainers: FinishedTrainer[]
}

/** A series whose neighbouring points are averaged whenever it gets too long. Each mean has the position of its last point. */
class Curve {
  points: Reading[] = []
  readonly #limit: number
  #perPoint = 1
  #inLastPoint = 0

  constructor(limit: number) {
    this.#limit = limit
  }

  add(reading: Reading): void {
    const isNew = this.#inLastPoint === 0
    if (isNew && this.points.length === this.#limit) {
      this.points = this.points.flatMap((point, i, all) => (i % 2 === 0 ? [] : { ...point, value: (point.value + all[i - 1]!.value) / 2 }))
      this.#perPoint *= 2
    }
    const mean = isNew ? 0 : this.points.pop()!.value
    this.#inLastPoint++
    this.points.push({ ...reading, value: mean + (reading.value - mean) / this.#inLastPoint })
    this.#inLastPoint %= this.#perPoint
  }
}

class Statistic {
  mean: number | undefined
  max: number | undefined
  #count = 0

  add(value: number | undefined): void {
    if (typeof value !== 'number') return
    const { mean = 0, max = value } = this
    this.mean = mean + (value - mean) / ++this.#count
    this.max = Math.max(max, value)
  }
}

export async function summarizeRun(status: JobStatus, events: AsyncIterable<JobEvent>): Promise<FinishedRun> {
  const curves = new Map<string, Curve>()
  const finals = new Map<string, number>()
  const trainers = new Map<string, { last: Step; compute: Statistic; staleness: Statistic }>()
  const hosts = new Map<string, string | undefined>()
  const position = { time: 0, samples: 0 }
  /** A resumed run continues in the same folder as another job. */
  let current: { job: string; origin: number } | undefined

  function record(values: Record<string, number | undefined> | undefined, time = position.time): void {
    for (const [name, given] of Object.entries(values ?? {})) {
      if (given === undefined) continue
      // JSON has null in place of a number that is not finite.
      const value = typeof given === 'number' ? given : Number.NaN
      const curve = curves.get(name) ?? new Curve(name === TRAINING_LOSS ? MAX_LOSS_POINTS : MAX_POINTS)
      curves.set(name, curve)
      curve.add({ ...position, time, value })
      finals.set(name, name === TRAINING_LOSS ? curve.points.at(-1)!.value : value)
    }
  }

  function step(event: Step): void {
    const { job, time, computeMs = 0, exchangeMs = 0 } = event
    if (current === undefined || current.job !== job) current = { job, origin: time - computeMs - exchangeMs - position.time }
    position.time = Math.max(position.time, time - current.origin)
    position.samples = Math.max(position.samples, event.samples)
    const { compute = new Statistic(), staleness = new Statistic() } = trainers.get(event.trainer) ?? {}
    trainers.set(event.trainer, { last: event, compute, staleness })
    compute.add(event.computeMs)
    staleness.add(event.staleness)
    record({ [TRAINING_LOSS]: event.loss })
  }

  for await (const event of events) {
    if (event.type === 'metrics') step(event)
    if (event.type === 'values') record(event.values, current && current.job === event.job ? event.time - current.origin : undefined)
    if (event.type === 'evaluation') record({ ...event.metrics, [TEST_LOSS]: event.loss, [TEST_ACCURACY]: event.accuracy })
    if (event.type === 'generation') for (const [i, trainer] of event.members.entries()) hosts.set(trainer, event.hosts?.[i])
  }

  const { job: name, state, score, testLoss, accuracy } = status
  const exported = { [TEST_LOSS]: testLoss, [TEST_ACCURACY]: accuracy, ...(score && { [score.name]: score.value }) }
  for (const [name, value] of Object.entries(exported)) if (typeof value === 'number') finals.set(name, value)
  // What a script logs after its last step gets the time of that step.
  const withinRun = (point: Reading): Reading => ({ ...point, time: Math.min(point.time, position.time) })
  return {
    ...{ name, state, score, spec: status.spec as JobSpec, ...position, finals },
    curves: new Map([...curves].map(([name, { points }]) => [name, points.map(withinRun)])),
    trainers: [...trainers].map(([trainer, { last, compute, staleness }]) => ({
      trainer,
      host: hosts.get(trainer),
      lastStep: last.step,
      bytesSent: last.bytesSent ?? 0,
      computeMs: compute.mean,
      meanStaleness: staleness.mean,
      maxStaleness: staleness.max
    }))
  }
}
