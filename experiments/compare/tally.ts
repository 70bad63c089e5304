/**
 * Turns the events of a real run into its result.
 *
 * An evaluation belongs to the step after which it started. An asynchronous run evaluates one trainer's model, and the average at its end.
 * If the trainers own shards of the parameters, their copies are slightly older than the owners' shards, which the final evaluation uses.
 * Gradients that a strategy such as `softsync` combines count as one update.
 */
import { GradmeshError } from '../../common/index.ts'
import type { JobEvent } from '../../node/service-types.ts'
import { isDivergence } from '../../training/spec/index.ts'
import { addHistograms, countStaleness, evaluatorOf, hasDiverged, strategyNamed, TRAINING_LOSS } from '../simulator/index.ts'
import type { MetricLine } from './metrics-file.ts'
import { LoggedSeries } from './scores.ts'
import { timeToTarget } from './target.ts'
import type { Point, RunResult, RunSpec } from './types.ts'

type Step = Extract<JobEvent, { type: 'metrics' }>
type Progress = Pick<Point, 'time' | 'samples' | 'updates' | 'bytes'>

/** Returns whether a synchronous step's sum is missing from its bytes. A codec's messages count on any transport. */
export function isSummedInMemory({ channels }: Pick<Step, 'channels'>, { codec = 'none' }: Record<string, unknown> = {}): boolean {
  return codec === 'none' && (channels?.['shm'] ?? 0) > 0
}

/** Computes the result and metrics of a real run from its job's events. */
export class Tally {
  readonly #job: string
  readonly #spec: RunSpec
  readonly #synchronous: boolean
  /** The number of gradients in one model update. */
  readonly #gradientsPerUpdate: number
  #members: string | undefined
  /** The trainer that evaluates. An evaluation event carries this trainer's step, but no time. */
  #evaluator: string | undefined
  #startedAt: number | undefined
  #last = 0
  /** Step events in arrival order, which is not time order when a trainer is slow. */
  readonly #steps: Step[] = []
  /** The time at which each step ended: for the whole group if it is synchronous, and otherwise for the current evaluator. */
  #ends = new Map<number, number>()
  /** `ends` is the value of `#ends` that `step` refers to. */
  readonly #evaluations: { step: number; ends: Map<number, number>; receivedAt: number; loss: number; accuracy: number }[] = []
  /** What a script has logged, and the losses of its steps. */
  readonly #values: { time: number; values: Record<string, number> }[] = []
  /** The step before each trainer's first one. A trainer that joins a running job does not begin at 0. */
  readonly #joinedAt = new Map<string, number>()
  #computeMs = 0
  #exchangeMs = 0
  readonly #staleness: number[] = []
  #firstLoss: number | undefined
  #diverged = false
  /** Whether the job failed by diverging, and so ended before its last sample. */
  #cutShort = false
  /** The samples that each epoch committed. */
  readonly #committed = new Map<number, number>()
  #worst: number | undefined
  /** Whether its sums have gone through shared memory, so that only its small messages count as bytes sent. */
  #sumsInMemory = false
  readonly #warnings = new Set<string>()

  constructor(job: string, spec: RunSpec) {
    const strategy = strategyNamed(spec.strategy)
    this.#job = job
    this.#spec = spec
    this.#synchronous = strategy.synchronous
    this.#gradientsPerUpdate = strategy.gathers?.(strategy.create(spec.options), spec.trainers) ?? spec.trainers
  }

  warn(message: string): void {
    this.#warnings.add(message)
  }

  /** Whether any step has been reported. */
  get started(): boolean {
    return this.#startedAt !== undefined
  }

  /** @throws GradmeshError if the set of trainers changes during a run without churn, which invalidates its timing */
  add(event: JobEvent): void {
    switch (event.type) {
      case 'generation': {
        const members = event.members.toSorted().join(' ')
        if (this.started && this.#members !== undefined && members !== this.#members && this.#spec.churn === undefined)
          throw new GradmeshError(`the set of trainers changed during the run (${event.reason}); repeat the command to retry it`)
        this.#members = members
        const evaluator = evaluatorOf(this.#job, event.members)
        // Each asynchronous trainer numbers its own steps.
        if (evaluator !== this.#evaluator && !this.#synchronous) this.#ends = new Map()
        this.#evaluator = evaluator
        break
      }
      case 'metrics':
        this.#step(event)
        break
      case 'log':
        if (event.level === 'warn') this.#warnings.add(event.message)
        break
      case 'values':
        this.#values.push(event)
        break
      case 'epoch':
        this.#committed.set(event.epoch, event.committed)
        break
      case 'state':
        if (event.state === 'failed' && isDivergence(event.message)) this.#diverged = this.#cutShort = true
        break
      case 'evaluation':
        this.#evaluations.push({
          step: event.step,
          ends: this.#ends,
          receivedAt: this.#last,
          loss: event.loss,
          accuracy: event.accuracy ?? 0
        })
        if (!Number.isFinite(event.loss)) this.#diverged = true
        if (event.worstLocalAccuracy !== undefined) this.#worst = event.worstLocalAccuracy
    }
  }

  #step(event: Step): void {
    const { trainer, step, loss, time, exchangeMs, staleness } = event
    const computeMs = event.computeMs + (event.dataWaitMs ?? 0)
    this.#steps.push(event)
    this.#sumsInMemory ||= this.#synchronous && isSummedInMemory(event, this.#spec.options)
    if (this.#spec.args !== undefined) this.#values.push({ time, values: { [TRAINING_LOSS]: loss } })
    if (!this.#joinedAt.has(trainer)) this.#joinedAt.set(trainer, step - 1)
    // `time` is the end of the step, so the run started one step earlier.
    this.#startedAt ??= time - computeMs - exchangeMs
    this.#last = Math.max(this.#last, time)
    this.#computeMs += computeMs
    this.#exchangeMs += exchangeMs
    if (staleness !== undefined) countStaleness(this.#staleness, staleness)
    this.#firstLoss ??= loss
    if (hasDiverged(loss, this.#firstLoss)) this.#diverged = true
    if (this.#synchronous || trainer === this.#evaluator) this.#ends.set(step, Math.max(time, this.#ends.get(step) ?? 0))
  }

  /** Returns the result. Call it after the job has ended. */
  result(): Omit<RunResult, 'spec' | 'wall' | 'versions'> {
    const end = this.#at(this.#last)
    const points = this.#points()
    const last = points.at(-1)
    const busy = this.#computeMs + this.#exchangeMs
    const reached = timeToTarget(points, this.#spec.target)
    return {
      time: end.time,
      // A script may end its job within an epoch.
      samples: this.#cutShort || this.#spec.args !== undefined ? end.samples : sum([...this.#committed.values()]),
      updates: end.updates,
      bytes: end.bytes,
      ...(last === undefined || this.#diverged
        ? {}
        : { loss: last.loss, accuracy: last.accuracy, worstAccuracy: this.#worst ?? last.accuracy }),
      diverged: this.#diverged,
      incomplete: false,
      ...(reached === undefined ? {} : { timeToTarget: reached }),
      points,
      ...(this.#spec.args !== undefined && { logged: this.#logged() }),
      staleness: addHistograms([this.#staleness]),
      ...(busy > 0 ? { utilisation: { compute: this.#computeMs / busy, exchange: this.#exchangeMs / busy, idle: 0 } } : {}),
      ...(this.#warnings.size > 0 && { warnings: [...this.#warnings] }),
      churned: 0
    }
  }

  /** Returns all steps and evaluations in time order. */
  metrics(): MetricLine[] {
    const steps = this.#steps.map(({ time, trainer, step, samples, loss }) => {
      return { type: 'step' as const, time: this.#since(time), trainer, step, samples, loss }
    })
    const evaluations = this.#points().map(point => ({ type: 'evaluation' as const, ...point }))
    return [...steps, ...evaluations].sort((a, b) => a.time - b.time)
  }

  /** Dates each evaluation to the step after which it started, even if others kept training. The final one gets the run's end time. */
  #points(): Point[] {
    return this.#evaluations.map(({ step, ends, receivedAt, loss, accuracy }, i) => {
      const time = i === this.#evaluations.length - 1 && !this.#cutShort ? this.#last : (ends.get(step) ?? receivedAt)
      return { ...this.#at(time), loss, accuracy }
    })
  }

  /** What a script logs after its last step gets the time of that step. */
  #logged(): RunResult['logged'] {
    const series = new LoggedSeries()
    const steps = this.#steps.toSorted((a, b) => b.time - a.time)
    const latest = new Map<string, Step>()
    for (const { time, values } of this.#values.toSorted((a, b) => a.time - b.time)) {
      while (steps.length > 0 && steps.at(-1)!.time <= time) latest.set(steps.at(-1)!.trainer, steps.pop()!)
      series.add(values, this.#progressOf(latest, Math.min(time, this.#last)))
    }
    return series.result(this.#spec.evaluations)
  }

  /** Returns the run's progress at a time on the trainers' clock. */
  #at(time: number): Progress {
    const latest = new Map<string, Step>()
    for (const step of this.#steps) if (step.time <= time) latest.set(step.trainer, step)
    return this.#progressOf(latest, time)
  }

  /** @param latest - the last step of each trainer until `time` */
  #progressOf(latest: Map<string, Step>, time: number): Progress {
    const of = (metric: (step: Step) => number) => [...latest.values()].map(metric)
    const steps = of(({ step }) => step)
    const gradients = sum(of(({ trainer, step }) => step - this.#joinedAt.get(trainer)!))
    return {
      time: this.#since(time),
      samples: Math.max(0, ...of(({ samples }) => samples)),
      updates: this.#synchronous ? Math.max(0, ...steps) : Math.round(gradients / this.#gradientsPerUpdate),
      bytes: this.#sumsInMemory ? 0 : sum(of(({ bytesSent }) => bytesSent))
    }
  }

  /** Converts a time on the trainers' clock to ms since the start of the run. */
  #since(time: number): number {
    return time - (this.#startedAt ?? time)
  }
}

function sum(values: readonly number[]): number {
  return values.reduce((total, value) => total + value, 0)
}
