import { isDivergence, type JobEvent } from '../../actors/training/service-types.ts'
import { GradmeshError } from '../../common/index.ts'
import { evaluatorOf, explodes, MAX_STALENESS, strategyNamed } from '../simulator/index.ts'
import type { MetricLine } from './metrics-file.ts'
import { timeToTarget } from './target.ts'
import type { Point, RunResult, RunSpec } from './types.ts'

type Step = Extract<JobEvent, { type: 'metrics' }>

/** What the events of a real run come to. */
export class Tally {
  readonly #job: string
  readonly #spec: RunSpec
  readonly #synchronous: boolean
  /** Gradients that an update is made of. */
  readonly #gathered: number
  #members: string | undefined
  /** Who scores: an evaluation tells the step of this trainer, and no time. */
  #evaluator: string | undefined
  #begun: number | undefined
  #last = 0
  /** As they were heard, which for a slow trainer is later than others' next ones. */
  readonly #steps: Step[] = []
  /** When each step was over: of the group, or of the one that scores. */
  readonly #ends = new Map<number, number>()
  readonly #scores: { step: number; heard: number; loss: number; accuracy: number }[] = []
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

  constructor(job: string, spec: RunSpec) {
    const strategy = strategyNamed(spec.strategy)
    this.#job = job
    this.#spec = spec
    this.#synchronous = strategy.synchronous
    this.#gathered = strategy.gathers?.(strategy.create(spec.options), spec.trainers) ?? 1
  }

  /** Whether a step has been heard of. */
  get begun(): boolean {
    return this.#begun !== undefined
  }

  /** @throws GradmeshError when other trainers go on than began: the times are then of no use */
  add(event: JobEvent): void {
    switch (event.type) {
      case 'generation': {
        const members = event.members.toSorted().join(' ')
        if (this.begun && this.#members !== undefined && members !== this.#members)
          throw new GradmeshError(`its trainers changed while it ran (${event.reason}); the same command runs it again`)
        this.#members = members
        this.#evaluator = evaluatorOf(this.#job, event.members)
        break
      }
      case 'metrics':
        this.#step(event)
        break
      case 'epoch':
        this.#committed.set(event.epoch, event.committed)
        break
      case 'state':
        if (event.state === 'failed' && isDivergence(event.message)) this.#diverged = this.#cutShort = true
        break
      case 'evaluation':
        this.#scores.push({ step: event.step, heard: this.#last, loss: event.loss, accuracy: event.accuracy ?? 0 })
        if (!Number.isFinite(event.loss)) this.#diverged = true
        if (event.worstLocalAccuracy !== undefined) this.#worst = event.worstLocalAccuracy
    }
  }

  #step(event: Step): void {
    const { trainer, step, loss, time, computeMs, exchangeMs, staleness } = event
    this.#steps.push(event)
    // its own step is over by then: the run began before it
    this.#begun ??= time - computeMs - exchangeMs
    this.#last = Math.max(this.#last, time)
    this.#computeMs += computeMs
    this.#exchangeMs += exchangeMs
    if (staleness !== undefined) {
      const steps = Math.min(MAX_STALENESS, Math.max(0, Math.round(staleness)))
      this.#staleness[steps] = (this.#staleness[steps] ?? 0) + 1
    }
    this.#firstLoss ??= loss
    if (explodes(loss, this.#firstLoss)) this.#diverged = true
    if (this.#synchronous || trainer === this.#evaluator) this.#ends.set(step, Math.max(time, this.#ends.get(step) ?? 0))
  }

  /** What the run came to, once it is done. */
  figures(): Omit<RunResult, 'spec' | 'wall' | 'versions'> {
    const end = this.#at(this.#last)
    const points = this.#points()
    const last = points.at(-1)
    const busy = this.#computeMs + this.#exchangeMs
    const reached = timeToTarget(points, this.#spec.target)
    return {
      time: end.time,
      samples: this.#cutShort ? end.samples : sum([...this.#committed.values()]),
      updates: end.updates,
      bytes: end.bytes,
      ...(last === undefined || this.#diverged
        ? {}
        : { loss: last.loss, accuracy: last.accuracy, worstAccuracy: this.#worst ?? last.accuracy }),
      diverged: this.#diverged,
      incomplete: false,
      ...(reached === undefined ? {} : { timeToTarget: reached }),
      points,
      staleness: Array.from(this.#staleness, n => n ?? 0),
      ...(busy > 0 ? { utilisation: { compute: this.#computeMs / busy, exchange: this.#exchangeMs / busy, idle: 0 } } : {}),
      churned: 0
    }
  }

  /** Steps and evaluations, by time. */
  metrics(): MetricLine[] {
    const steps = this.#steps.map(({ time, trainer, step, samples, loss }) => {
      return { type: 'step' as const, time: this.#since(time), trainer, step, samples, loss }
    })
    const scores = this.#points().map(point => ({ type: 'evaluation' as const, ...point }))
    return [...steps, ...scores].sort((a, b) => a.time - b.time)
  }

  /** A score is of the step after which it was begun, whatever others trained meanwhile; the last one is of what all have come to. */
  #points(): Point[] {
    return this.#scores.map(({ step, heard, loss, accuracy }, i) => {
      const time = i === this.#scores.length - 1 && !this.#cutShort ? this.#last : (this.#ends.get(step) ?? heard)
      return { ...this.#at(time), loss, accuracy }
    })
  }

  /** How far the run was at a time by the trainers' clock. */
  #at(time: number): Pick<Point, 'time' | 'samples' | 'updates' | 'bytes'> {
    const latest = new Map<string, Step>()
    for (const step of this.#steps) if (step.time <= time) latest.set(step.trainer, step)
    const of = (figure: (step: Step) => number) => [...latest.values()].map(figure)
    const steps = of(({ step }) => step)
    return {
      time: this.#since(time),
      samples: Math.max(0, ...of(({ samples }) => samples)),
      updates: this.#synchronous ? Math.max(0, ...steps) : Math.round(sum(steps) / this.#gathered),
      bytes: sum(of(({ bytesSent }) => bytesSent))
    }
  }

  /** ms since the run began. */
  #since(time: number): number {
    return time - (this.#begun ?? time)
  }
}

function sum(values: readonly number[]): number {
  return values.reduce((total, value) => total + value, 0)
}
