/** Summarizes the events of a run that `mesh train` has stored. Its memory does not grow with the length of the run. */
import type { JobEvent, JobSpec, JobStatus } from '../../../node/service-types.ts'
import { addHistograms, countStaleness, strategies, TRAINING_LOSS } from '../../simulator/index.ts'
import { isSummedInMemory } from '../tally.ts'
import type { LoggedPoint, RunResult } from '../types.ts'

export const [TEST_LOSS, TEST_ACCURACY] = ['test loss', 'test accuracy']
/** The most points of a curve. The loss of single steps is noisy, so it gets fewer. */
const [MAX_POINTS, MAX_LOSS_POINTS] = [400, 40]

type Step = Extract<JobEvent, { type: 'metrics' }>

/** A value after `time` ms of training. */
export type Reading = LoggedPoint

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

export interface FinishedRun
  extends Pick<JobStatus, 'state' | 'score' | 'message' | 'revision'>,
    Pick<RunResult, 'updates' | 'bytes' | 'staleness' | 'utilisation'> {
  name: string
  spec: JobSpec
  /** The ms from the first logged step to the last, without the time between a stop and a resume. */
  time: number
  samples: number
  curves: Map<string, Reading[]>
  /** The values of the exported model where they are known, and otherwise the last ones. */
  finals: Map<string, number>
  /** Present if the run has gone on after the model that it has exported, as with early stopping. */
  saved?: Saved
  /** The most trainers that it has had at once. */
  size: number
  /** Whether it is synchronous and has used shared memory, where its sums do not count as bytes sent. */
  sumsInMemory: boolean
  trainers: FinishedTrainer[]
}

/** The moment at which a run has evaluated the model that it exports. */
type Saved = Omit<Reading, 'value'> & { step: number }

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

/** Finds the evaluation of the exported model by its score, and keeps the other values of that step. */
class ExportedModel {
  at: Saved | undefined
  values = new Map<string, number>()
  /** Whether other weights have been scored since. */
  isEarlier = false
  readonly #name: string
  readonly #value: number | undefined
  readonly #step: number | undefined
  #latest = { step: Number.NaN, values: new Map<string, number>() }

  constructor({ score, testLoss }: JobStatus) {
    this.#name = score?.name ?? TEST_LOSS
    this.#value = score?.value ?? testLoss
    this.#step = score?.step
  }

  add(name: string, value: number, at: Saved): void {
    if (at.step !== this.#latest.step) this.#latest = { step: at.step, values: new Map() }
    this.#latest.values.set(name, value)
    if (name !== this.#name) return
    if (value !== this.#value) this.isEarlier = this.at !== undefined
    // Several models may have the same score.
    else if (this.at === undefined || at.step === this.#step) [this.at, this.values, this.isEarlier] = [at, this.#latest.values, false]
  }
}

export async function summarizeRun(status: JobStatus, events: AsyncIterable<JobEvent>): Promise<FinishedRun> {
  const spec = status.spec as JobSpec
  const curves = new Map<string, Curve>()
  const finals = new Map<string, number>()
  const exported = new ExportedModel(status)
  const trainers = new Map<string, { last: Step; compute: Statistic; staleness: Statistic }>()
  const hosts = new Map<string, string | undefined>()
  const committed = new Map<number, number>()
  const position = { time: 0, samples: 0, updates: 0, bytes: 0 }
  const spent = { compute: 0, exchange: 0 }
  const histogram: number[] = []
  const gradientsPerUpdate = gradientsPerUpdateOf(spec)
  const isSynchronous = strategies.get(spec.strategy)?.synchronous === true
  let size = 0
  let sumsInMemory = false
  /** A resumed run continues in the same folder as another job. */
  let current: { job: string; origin: number } | undefined

  function record(values: Record<string, number | undefined> | undefined, step?: number, time = position.time): void {
    for (const [name, given] of Object.entries(values ?? {})) {
      if (given === undefined) continue
      // JSON has null in place of a number that is not finite.
      const value = typeof given === 'number' ? given : Number.NaN
      const curve = curves.get(name) ?? new Curve(name === TRAINING_LOSS ? MAX_LOSS_POINTS : MAX_POINTS)
      curves.set(name, curve)
      curve.add({ ...position, time, value })
      finals.set(name, name === TRAINING_LOSS ? curve.points.at(-1)!.value : value)
      if (step !== undefined) exported.add(name, value, { ...position, time, step })
    }
  }

  function step(event: Step): void {
    const { job, time, computeMs = 0, exchangeMs = 0, dataWaitMs = 0, bytesSent = 0 } = event
    if (current === undefined || current.job !== job) current = { job, origin: time - computeMs - exchangeMs - position.time }
    const { last, compute = new Statistic(), staleness = new Statistic() } = trainers.get(event.trainer) ?? {}
    const before = last?.job === job ? last : undefined
    // An event stands for the trainer's steps since its previous one.
    const steps = before === undefined ? Math.min(event.step, spec.logEvery ?? 1) : Math.max(0, event.step - before.step)
    const perUpdate = gradientsPerUpdate(Math.max(1, size))
    position.time = Math.max(position.time, time - current.origin)
    position.samples = Math.max(position.samples, event.samples)
    position.updates = perUpdate === undefined ? Math.max(position.updates, event.step) : position.updates + steps / perUpdate
    position.bytes += Math.max(0, bytesSent - (before?.bytesSent ?? 0))
    spent.compute += steps * (computeMs + dataWaitMs)
    spent.exchange += steps * exchangeMs
    trainers.set(event.trainer, { last: event, compute, staleness })
    compute.add(event.computeMs)
    staleness.add(event.staleness)
    if (typeof event.staleness === 'number' && !isSynchronous) countStaleness(histogram, event.staleness)
    sumsInMemory ||= isSynchronous && isSummedInMemory(event, spec.strategyOptions)
    record({ [TRAINING_LOSS]: event.loss })
  }

  for await (const event of events) {
    if (event.type === 'metrics') step(event)
    if (event.type === 'values')
      record(event.values, event.step, current && current.job === event.job ? event.time - current.origin : undefined)
    if (event.type === 'evaluation') record({ ...event.metrics, [TEST_LOSS]: event.loss, [TEST_ACCURACY]: event.accuracy }, event.step)
    if (event.type === 'epoch' && typeof event.committed === 'number') committed.set(event.epoch, event.committed)
    if (event.type !== 'generation') continue
    size = Math.max(size, event.members.length)
    for (const [i, trainer] of event.members.entries()) hosts.set(trainer, event.hosts?.[i])
  }

  const { job: name, state, message, score, revision, testLoss, accuracy } = status
  if (exported.isEarlier) for (const [name, value] of exported.values) finals.set(name, value)
  const reported = { [TEST_LOSS]: testLoss, [TEST_ACCURACY]: accuracy, ...(score && { [score.name]: score.value }) }
  for (const [name, value] of Object.entries(reported)) if (typeof value === 'number') finals.set(name, value)
  // What a script logs after its last step gets the time of that step.
  const withinRun = <T extends { time: number }>(point: T): T => ({ ...point, time: Math.min(point.time, position.time) })
  const busy = spent.compute + spent.exchange
  return {
    ...{ name, state, message, score, revision, spec, ...position, finals },
    // An asynchronous trainer reports its last step before it knows of all samples.
    samples: Math.max(
      position.samples,
      [...committed.values()].reduce((sum, samples) => sum + samples, 0)
    ),
    size: size || trainers.size,
    sumsInMemory,
    staleness: addHistograms([histogram]),
    ...(exported.isEarlier && { saved: withinRun(exported.at!) }),
    ...(busy > 0 && { utilisation: { compute: spent.compute / busy, exchange: spent.exchange / busy, idle: 0 } }),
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

/** The result is undefined if the trainers count their steps together. A plug-in is not loaded, and is taken for such a strategy. */
function gradientsPerUpdateOf({ strategy: name, strategyOptions = {} }: JobSpec): (trainers: number) => number | undefined {
  const strategy = strategies.get(name)
  if (strategy === undefined || strategy.synchronous) return () => undefined
  if (strategy.gathers === undefined) return trainers => trainers
  // The other options do not change that number, and may name a plug-in.
  const state = strategy.create(Object.fromEntries(Object.entries(strategyOptions).filter(([key]) => key === 'n' || key === 'n-push')))
  return trainers => strategy.gathers!(state, trainers)
}
