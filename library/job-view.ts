import { bytes, count, counted, percent, perSecond, plain, shortPeerId, significant, time } from '../common/text/index.ts'
import { GroupView } from '../jobs/events/group-view.ts'
import { exchangeShare } from '../jobs/events/step-times.ts'
import type { JobEvent, JobState, JobStatus } from '../node/service-types.ts'
import { verdictLines } from '../training/spec/index.ts'

type Metrics = Extract<JobEvent, { type: 'metrics' }>

/** The minimum time between progress lines when there is no live line, measured by the events' timestamps. */
const PROGRESS_INTERVAL_MS = 2000

/** The progress line lists the shares of at most this many trainers. */
const MAX_LISTED_SHARES = 8

const BEFORE_FIRST_STEP: Partial<Record<JobState, string>> = {
  starting: 'waiting for the trainers to load the model and the data',
  running: 'waiting for the first steps'
}

type StageTimes = { waitMs: number; computeMs: number }

/** The state of a job, built up from its events for display. */
export interface JobView {
  job: string
  epochs: number
  /** The job's step limit, if it has one. */
  steps?: number
  /** The number of samples per epoch, or 0 while it is unknown. */
  epochSize: number
  /** Whether it is a training job. The other kinds report no steps. */
  reportsSteps?: boolean
  state: JobState
  group: GroupView
  epoch: number
  step: number
  /** The score of a script's model, once the job has ended. */
  score?: JobStatus['score']
  /** The job's base learning rate, once it has ended. */
  lr?: number
  /** Latest metrics of each trainer of the current generation. */
  trainers: Map<string, Metrics>
  /** The bytes that each trainer on a GPU, also of an earlier generation, has copied to and from it. */
  copied: Map<string, { to: number; from: number }>
  /** For each stage of a pipeline: the sums over its reports so far. */
  stages: StageTimes[]
  /** The number of trainers in the current generation, or 0 before the first one. */
  size: number
  accuracy?: number
  /** Set once the job has ended: the last epoch's training loss if there was no evaluation, and the time spent waiting for data. */
  trainingLoss?: number
  dataWaitMs?: number
  /** Why the job is waiting, paused or stalled. */
  message?: string
  /** The timestamp of the last progress line that was printed. */
  printedAt: number
}

export function createView(init: Pick<JobView, 'job' | 'epochs' | 'steps' | 'epochSize' | 'reportsSteps'> & { state?: JobState }): JobView {
  return {
    ...init,
    state: init.state ?? 'starting',
    group: new GroupView(),
    epoch: 0,
    step: 0,
    trainers: new Map(),
    copied: new Map(),
    stages: [],
    size: 0,
    printedAt: Number.NEGATIVE_INFINITY
  }
}

/** Applies an event to the view. @returns the lines to print; if a live line is shown, only those marked `live` are printed */
export function observe(view: JobView, event: JobEvent): { text: string; live: boolean }[] {
  switch (event.type) {
    case 'metrics':
      return observeMetrics(view, event)
    case 'evaluation': {
      if (event.accuracy !== undefined) view.accuracy = event.accuracy
      const worst = event.worstLocalAccuracy === undefined ? '' : `, worst trainer's own ${percent(event.worstLocalAccuracy)}`
      const accuracy = event.accuracy === undefined ? '' : `test accuracy ${percent(event.accuracy)}, `
      const diverged = Number.isNaN(event.loss) ? '; the run has diverged, train with a lower --lr' : ''
      const others = Object.entries(event.metrics ?? {}).map(([name, value]) => `, ${plain(name)} ${significant(value)}`)
      const scores = `${accuracy}test loss ${significant(event.loss)}${others.join('')}`
      return always(`epoch ${event.epoch + 1}, step ${event.step}: ${scores}${worst}${diverged}`)
    }
    case 'values':
      return []
    case 'generation': {
      view.size = event.members.length
      for (const trainer of view.trainers.keys()) if (!event.members.includes(trainer)) view.trainers.delete(trainer)
      const change = view.group.observe(event)
      return change === undefined ? [] : always(change)
    }
    case 'epoch': {
      const twice = event.duplicated === 0 ? '' : `, ${count(event.duplicated)} of them trained twice`
      return always(`epoch ${event.epoch + 1}: ${count(event.committed)} samples committed${twice}`)
    }
    case 'paused':
      view.state = 'paused'
      view.message = event.message
      return always(`paused: ${plain(event.message)}`)
    case 'resumed':
      view.state = 'running'
      view.message = undefined
      return always('resumed')
    case 'state': {
      // A `paused` or `resumed` event may have reported this state already.
      const known = event.state === view.state && event.message === view.message
      // The line that names the first trainers says that the job runs.
      const hasStarted = view.state === 'starting' && event.state === 'running' && event.message === undefined
      const wasStalled = view.state === 'running' && event.state === 'running' && event.message === undefined
      view.state = event.state
      view.message = event.message
      if (known || hasStarted) return []
      if (wasStalled) return always('running again')
      const line = event.message === undefined || event.message === event.state ? event.state : withReason(event.state, event.message)
      return [...(event.state === 'done' ? stageLines(view.stages) : []), line].flatMap(always)
    }
    case 'log': {
      if (event.verdict !== undefined) return verdictLines(event.message, event.verdict).flatMap(always)
      const line = view.group.withSource(event.host ?? shortPeerId(event.node), event.message)
      return event.level === 'debug' ? [] : always(event.level === 'warn' ? `warning: ${line}` : line)
    }
    case 'checkpoint':
      return [{ text: `the job has saved a checkpoint at step ${event.step}`, live: false }]
  }
}

function observeMetrics(view: JobView, event: Metrics): { text: string; live: boolean }[] {
  view.trainers.set(event.trainer, event)
  addStageTimes(view.stages, event)
  if (event.bytesToDevice !== undefined) view.copied.set(event.trainer, { to: event.bytesToDevice, from: event.bytesFromDevice ?? 0 })
  const starting = view.state === 'starting' || view.state === 'waiting'
  if (starting || (view.state === 'running' && event.step > view.step)) view.message = undefined
  if (starting) view.state = 'running'
  view.step = Math.max(view.step, event.step)
  view.epoch = Math.max(view.epoch, event.epoch)
  if (event.time - view.printedAt < PROGRESS_INTERVAL_MS) return []
  view.printedAt = event.time
  return [{ text: progressLine(view), live: false }]
}

/**
 * Formats the job's progress as one line. The most important values come first, because a narrow terminal truncates the end.
 *
 * @param columns - if the line is longer than this, it is abbreviated to a form that fits 80 columns
 */
export function progressLine(view: JobView, columns = Number.POSITIVE_INFINITY): string {
  if (view.state === 'paused') return `paused: ${plain(view.message ?? 'too few trainers')}`
  // A running job has a message only while it is stalled, and then the last metrics are out of date.
  if (view.state === 'running' && view.message !== undefined) return `step ${view.step}  0 samples/s  ${plain(view.message)}`
  if (view.trainers.size === 0) return stateLine(view)
  const metrics = [...view.trainers.values()]
  const rate = sum(metrics, m => m.samplesPerSecond)
  const left = timeLeft(view, metrics, rate)
  const size = Math.max(view.size, metrics.length)
  const exchange = exchangeShare(metrics)
  const fields = (long: boolean) => {
    const epoch = long ? 'epoch' : 'ep'
    return [
      ...(view.state === 'running' ? [] : [view.state]),
      ...(view.steps === undefined
        ? [`${epoch} ${view.epoch + 1}/${view.epochs}`, `step ${view.step}`]
        : [`step ${view.step}/${view.steps}`, `${epoch} ${view.epoch + 1}`]),
      `loss ${significant(meanLoss(metrics))}`,
      ...(view.accuracy === undefined ? [] : [long ? `accuracy ${percent(view.accuracy)}` : `acc ${(100 * view.accuracy).toFixed(1)}%`]),
      `${perSecond(rate)}${long ? ' samples' : ''}/s`,
      ...(left === undefined ? [] : [`${time(left)} left`]),
      long ? counted(size, 'trainer') : `${size} tr`,
      long ? `${percent(exchange, 0)} in exchange` : `${Math.round(100 * exchange)}% exch`,
      ...(long ? [...stageWaits(metrics), ...shares(metrics), ...lossScaling(metrics)] : [])
    ]
  }
  const line = fields(true).join('  ')
  return line.length <= columns ? line : fields(false).join(' ')
}

function stateLine({ state, message, reportsSteps }: JobView): string {
  if (message !== undefined) return withReason(state, message)
  return (reportsSteps && BEFORE_FIRST_STEP[state]) || state
}

function withReason(state: string, message: string): string {
  if (message.startsWith(`${state} because `)) return plain(message)
  return `${state}: ${message.startsWith('waits ') ? 'the job ' : ''}${plain(message)}`
}

function addStageTimes(stages: StageTimes[], { stage, stageWaitMs = 0, computeMs }: Metrics): void {
  if (stage === undefined) return
  stages[stage] ??= { waitMs: 0, computeMs: 0 }
  stages[stage].waitMs += stageWaitMs
  stages[stage].computeMs += computeMs
}

const waitShare = ({ waitMs, computeMs }: StageTimes): number => (computeMs > 0 ? Math.min(1, waitMs / computeMs) : 0)

/** Describes for how much of a step's computation the stages of a pipeline wait for each other: each stage's share, or their range. */
function stageWaits(metrics: Metrics[]): string[] {
  const stages: StageTimes[] = []
  for (const event of metrics) addStageTimes(stages, event)
  const all = stages.flatMap(times => Math.round(100 * waitShare(times)))
  if (all.length === 0) return []
  return [`stages wait ${all.length > MAX_LISTED_SHARES ? `${Math.min(...all)} to ${Math.max(...all)}` : all.join('/')} %`]
}

function stageLines(stages: StageTimes[]): string[] {
  const all = stages.flatMap((times, index) => `stage ${index + 1} ${percent(waitShare(times), 0)}`)
  return all.length === 0 ? [] : [`waited for other stages: ${all.join(', ')}`]
}

/** Describes how a balanced job splits a step: the samples of each rank, or their range if there are many ranks. */
function shares(metrics: Metrics[]): string[] {
  const all = metrics.toSorted((a, b) => a.rank - b.rank).flatMap(m => m.share ?? [])
  if (all.length < 2) return []
  return [`shares ${all.length > MAX_LISTED_SHARES ? `${Math.min(...all)} to ${Math.max(...all)}` : all.join('/')}`]
}

/** Describes the loss scaling of a float16 job. With local steps each trainer has its own, so this shows the one that overflows most. */
function lossScaling(metrics: Metrics[]): string[] {
  const scales = metrics.flatMap(m => m.lossScale ?? [])
  if (scales.length === 0) return []
  return [`loss scale ${Math.min(...scales)}`, `${Math.max(...metrics.map(m => m.skippedSteps ?? 0))} skipped`]
}

/** Describes the copies of the job's GPUs up to its last step. It returns no line if the job has used none. */
export function copyLines({ copied }: JobView): string[] {
  const all = [...copied.values()]
  return all.length === 0 ? [] : [`${bytes(sum(all, c => c.to))} copied to GPUs and ${bytes(sum(all, c => c.from))} from them`]
}

/** Returns the mean over trainers, each of which reports the mean loss of its own batch. */
function meanLoss(metrics: Metrics[]): number {
  return sum(metrics, m => m.loss) / metrics.length
}

/** Estimates the remaining milliseconds at the current throughput, or returns undefined if there is not enough data yet. */
function timeLeft(view: JobView, metrics: Metrics[], rate: number): number | undefined {
  if (view.epochSize === 0 || rate === 0) return undefined
  const done = Math.max(...metrics.map(m => m.samples))
  if (view.steps !== undefined && view.step === 0) return undefined
  const total = view.steps === undefined ? view.epochs * view.epochSize : (done / view.step) * view.steps
  return (Math.max(0, total - done) / rate) * 1000
}

function always(text: string): { text: string; live: boolean }[] {
  return [{ text, live: true }]
}

function sum<T>(items: T[], of: (item: T) => number): number {
  return items.reduce((total, item) => total + of(item), 0)
}
