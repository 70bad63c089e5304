import { causeOf, departureOf } from '../../jobs/events/generation-cause.ts'
import type { JobEvent, JobState } from '../../node/service-types.ts'
import type {
  JobLogs,
  JobSummary,
  Link,
  LoggedValue,
  Metric,
  Series,
  SeriesQuery,
  TestMetric,
  TimelineEntry,
  TrainerMetric,
  TrainerSummary,
  UserMetric
} from '../api-types.ts'
import { JobLog } from './job-log.ts'
import { type Buckets, MetricTable, type Position } from './metric-table.ts'

const TRAINER_METRICS: TrainerMetric[] = [
  'loss',
  'lr',
  'samplesPerSecond',
  'staleness',
  'computeMs',
  'exchangeMs',
  'updateMs',
  'dataWaitMs',
  'saveMs',
  'share'
]
const TEST_METRICS: TestMetric[] = ['testLoss', 'accuracy']
export const METRICS: Metric[] = [...TRAINER_METRICS, ...TEST_METRICS]

export const isUserMetric = (name: string): name is UserMetric => name.startsWith('metrics/')

/** Each of a user's metrics gets a table and a chart. python/gradmesh_engine/script/trainers/logged.py has the same limit. */
const MAX_USER_METRICS = 100
/** The limit on the timeline. */
const MAX_ENTRIES = 2000

type MetricsEvent = Extract<JobEvent, { type: 'metrics' }>

interface Trainer {
  index: number
  last: MetricsEvent
  links?: Record<string, string>
  /** The sums of its finite values over its steps, and the numbers of those steps, in the order of TRAINER_METRICS. */
  sums: Float64Array
  counts: Float64Array
}

/** Accumulates a job's events into what the dashboard shows: curves, trainers, a timeline and a log. */
export class JobHistory {
  /** The number of damaged lines, which the reader of a run folder counts. */
  skipped = 0
  state: JobState | undefined
  #events = 0
  readonly #training = new MetricTable<TrainerMetric | 'jobSamplesPerSecond'>()
  readonly #tests = new MetricTable<TestMetric>()
  readonly #userMetrics = new Map<UserMetric, MetricTable<'value'>>()
  readonly #lastValues = new Map<string, LoggedValue>()
  readonly #trainers = new Map<string, Trainer>()
  /** The trainers of the latest generation. */
  #members: Set<string> | undefined
  readonly #departed = new Set<string>()
  /** The latest throughput of each current trainer, and their sum. */
  readonly #rates = new Map<string, number>()
  #rateSum = 0
  #timeline: TimelineEntry[] = []
  readonly #log = new JobLog()
  #verdict: JobSummary['verdict']
  #startedAt: number | undefined
  #reportedAt: number | undefined
  #position: Position = { step: 0, samples: 0, time: 0 }

  add(event: JobEvent & { time?: number }): void {
    this.#events++
    const at = { step: this.#position.step, time: event.time ?? this.#reportedAt }
    this.#log.add(event, at)
    switch (event.type) {
      case 'metrics':
        this.#addMetrics(event)
        break
      case 'evaluation':
        this.#tests.addRow({ ...this.#position, step: event.step })
        this.#tests.set('testLoss', event.loss)
        this.#tests.set('accuracy', event.accuracy)
        this.#addUserMetrics(event.step, event.metrics)
        break
      case 'values':
        this.#addUserMetrics(event.step, event.values)
        break
      case 'generation':
        this.#note({ ...at, type: 'generation', text: event.reason, generation: event.generation, ...this.#changeMembers(event) })
        break
      case 'state':
        this.state = event.state
        this.#note({ ...at, type: 'state', state: event.state, text: event.message ?? event.state })
        break
      case 'paused':
        this.#note({ ...at, type: 'paused', text: event.message })
        break
      case 'resumed':
        this.#note({ ...at, type: 'resumed', text: 'training has resumed' })
        break
      case 'epoch':
        this.#note({ ...at, type: 'epoch', text: `epoch ${event.epoch + 1} is complete` })
        break
      case 'checkpoint':
        this.#note({ ...at, type: 'checkpoint', step: event.step, text: event.name })
        break
      case 'log':
        if (event.verdict !== undefined) this.#verdict = { ...event.verdict, message: event.message }
    }
  }

  summary(): Pick<JobSummary, 'events' | 'skipped' | 'metrics' | 'trainers' | 'timeline' | 'verdict' | 'values'> {
    const trainers = Array.from(this.#trainers, ([trainer, { last, links, sums, counts }]): TrainerSummary => {
      const { rank, step, time, channels } = last
      const latest = Object.fromEntries(TRAINER_METRICS.map(name => [name, last[name]]))
      const mean = Object.fromEntries(TRAINER_METRICS.flatMap((name, i) => (counts[i] > 0 ? [[name, sums[i] / counts[i]]] : [])))
      return { trainer, peer: last.node ?? '', rank, step, active: !this.#departed.has(trainer), time, latest, mean, channels, links }
    })
    const metrics = [...TRAINER_METRICS.filter(name => this.#training.has(name)), ...TEST_METRICS.filter(name => this.#tests.has(name))]
    return {
      events: this.#events,
      skipped: this.skipped,
      metrics: [...metrics, ...this.#userMetrics.keys()],
      trainers,
      timeline: this.#timeline,
      values: this.lastValues(),
      ...(this.#verdict && { verdict: this.#verdict })
    }
  }

  series(query: SeriesQuery): Series[] {
    const byTrainer = query.by === 'trainer'
    const trainers = [...this.#trainers.keys()]
    let buckets: Buckets | undefined
    const seriesOf = (metric: Metric): Series[] => {
      if (isUserMetric(metric)) {
        const table = this.#userMetrics.get(metric)
        return table?.downsample('value', table.buckets(query, false)).map(curve => ({ metric, ...curve })) ?? []
      }
      if (metric === 'testLoss' || metric === 'accuracy')
        return this.#tests.downsample(metric, this.#tests.buckets(query, false)).map(curve => ({ metric, ...curve }))
      buckets ??= this.#training.buckets(query, byTrainer)
      const curves = this.#training.downsample(metric === 'samplesPerSecond' && !byTrainer ? 'jobSamplesPerSecond' : metric, buckets)
      return curves.map((curve, index) => ({ metric, ...(byTrainer ? { trainer: trainers[index] } : {}), ...curve }))
    }
    return (query.metrics ?? [...METRICS, ...this.#userMetrics.keys()]).flatMap(seriesOf).filter(({ x }) => x.length > 0)
  }

  lastValues(): LoggedValue[] {
    return [...this.#lastValues.values()]
  }

  logs(lines: 'all' | 'main' = 'all'): JobLogs {
    return this.#log[lines]
  }

  /** Returns the channels between the current trainers, grouped by their nodes and their transport. */
  links(job: string): Link[] {
    const links = new Map<string, Link>()
    const counted = new Set<string>()
    for (const [trainer, { last, links: channels = {} }] of this.#trainers) {
      for (const [other, transport] of Object.entries(channels)) {
        // Both ends report a channel.
        if (this.#departed.has(trainer) || this.#departed.has(other) || counted.has(`${other} ${trainer}`)) continue
        counted.add(`${trainer} ${other}`)
        const [from, to] = [last.node ?? '', this.#trainers.get(other)?.last.node ?? ''].sort()
        if (from === '') continue
        const key = `${from} ${to} ${transport}`
        links.set(key, { job, from, to, transport, channels: (links.get(key)?.channels ?? 0) + 1 })
      }
    }
    return [...links.values()]
  }

  #addMetrics(event: MetricsEvent): void {
    let trainer = this.#trainers.get(event.trainer)
    if (trainer === undefined) {
      const zeros = () => new Float64Array(TRAINER_METRICS.length)
      trainer = { index: this.#trainers.size, last: event, sums: zeros(), counts: zeros() }
      this.#trainers.set(event.trainer, trainer)
    }
    // A report is a mean over the steps since the previous one, and reports are more frequent at the start and around checkpoints.
    const steps = Math.max(1, event.step - trainer.last.step)
    trainer.last = event
    trainer.links = event.links ?? trainer.links
    this.#startedAt ??= event.time
    this.#reportedAt = event.time
    this.#position = { step: event.step, samples: event.samples, time: (event.time - this.#startedAt) / 1000 }
    this.#training.addRow(this.#position, trainer.index)
    for (let i = 0; i < TRAINER_METRICS.length; i++) {
      const value = event[TRAINER_METRICS[i]]
      this.#training.set(TRAINER_METRICS[i], value)
      if (!Number.isFinite(value)) continue
      trainer.sums[i] += steps * (value as number)
      trainer.counts[i] += steps
    }
    this.#training.set('jobSamplesPerSecond', this.#throughput(event))
  }

  #addUserMetrics(step: number, values: Record<string, number> | undefined): void {
    for (const [name, value] of Object.entries(values ?? {})) {
      if (!this.#userMetrics.has(`metrics/${name}`) && this.#userMetrics.size === MAX_USER_METRICS) continue
      const table = this.#userMetrics.get(`metrics/${name}`) ?? new MetricTable()
      this.#userMetrics.set(`metrics/${name}`, table)
      table.addRow({ ...this.#position, step })
      table.set('value', value)
      this.#lastValues.set(name, { name, value, step })
    }
  }

  /** Returns the job's throughput after a report. A member that has not reported yet is assumed to be as fast as the others. */
  #throughput({ trainer, samplesPerSecond }: MetricsEvent): number | undefined {
    if (this.#departed.has(trainer) || !Number.isFinite(samplesPerSecond)) return undefined
    this.#rateSum += samplesPerSecond - (this.#rates.get(trainer) ?? 0)
    this.#rates.set(trainer, samplesPerSecond)
    return this.#rateSum * Math.max(1, (this.#members?.size ?? 0) / this.#rates.size)
  }

  #changeMembers(event: Extract<JobEvent, { type: 'generation' }>): Pick<TimelineEntry, 'trainers' | 'joined' | 'left' | 'departure'> {
    const list = event.members
    const before = this.#members ?? new Set()
    const members = new Set(list)
    const left = [...before].filter(trainer => !members.has(trainer))
    for (const trainer of members) this.#departed.delete(trainer)
    for (const trainer of left) {
      this.#departed.add(trainer)
      this.#rateSum -= this.#rates.get(trainer) ?? 0
      this.#rates.delete(trainer)
    }
    this.#members = members
    const departure = left.length > 0 && { departure: departureOf(causeOf(event)) }
    return { trainers: members.size, joined: list.filter(trainer => !before.has(trainer)), left, ...departure }
  }

  #note(entry: TimelineEntry): void {
    if (this.#timeline.push(entry) <= MAX_ENTRIES) return
    const routine = this.#timeline.findIndex(({ type }) => type === 'epoch' || type === 'checkpoint')
    this.#timeline.splice(Math.max(routine, 0), 1)
  }
}
