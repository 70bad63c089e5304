import type { ScriptTimes } from '../../engines/pytorch/schema.ts'
import { sumOf } from './model.ts'
import { PassSizes } from './pass-sizes.ts'
import { type Choices, REPORT_FORMAT, type SpeedReport } from './report.ts'

/** A group's first steps allocate memory, select kernels and copy the state to new trainers. */
const WARM_UP_STEPS = 2
/** A verdict needs this many further steps, within the two limits on their time. */
const FIRST_STEPS = 8
const MIN_FIRST_MS = 5000
export const MAX_FIRST_MS = 40_000
/** A trainer reports again when the measured time has grown by this factor. */
const GROWTH = 1.5
/** A job that is over sooner has not been measured. */
const MIN_MS = 1000
/** The number of recent exchanges among which the shortest ones are sought. */
const KEPT_EXCHANGES = 64
/** A step that has taken this many times as long as any other is left out, because one pause says nothing about the steps to come. */
const PAUSE_FACTOR = 5

/** The trainers that have taken a step together. */
export interface StepGroup {
  name: string
  size: number
  isMain?: boolean
  /** Whether the shares of a balanced job are still a guess. */
  isSettling?: boolean | undefined
  /** With local steps: whether an averaging round has preceded this step. */
  followsRound?: boolean | undefined
  /** The fraction of the gradients that is ready only at the end of the backward pass. @default 1 */
  lastBucket?: number
  /** Whether the trainers have summed values in the middle of a computation. */
  sharesBatch?: boolean
}

const OF_STEP = ['trained', 'dataWaitMs', 'computeMs', 'saveMs', 'exchangeMs', 'aheadMs'] as const
const SUMMED = [...OF_STEP, 'passes', 'passSamples', 'uncutSamples', 'passMs', 'betweenMs', 'paddedSamples', 'paddedMs'] as const

type Sums = Record<(typeof SUMMED)[number], number>

/** `samples` counts those of the whole job so far, and `bytesSent` those of this trainer. */
export interface MeteredStep extends Pick<Sums, (typeof OF_STEP)[number]> {
  group: StepGroup
  samples: number
  bytesSent: number
  isLast: boolean
  script?: ScriptTimes | undefined
}

function emptyWindow(since: number, bytesSent: number) {
  const sums = Object.fromEntries(SUMMED.map(name => [name, 0])) as Sums
  const longest: (Sums & { ms: number })[] = []
  return { since, until: since, bytesSent, sums, longest, steps: 0, rounds: 0, exchanges: [] as number[], reportedMs: 0 }
}

/** Adds up the times of one trainer's steps, and decides when to report them. */
export class SpeedMeter {
  readonly #trainer: string
  readonly #choicesOf: (group: StepGroup) => Choices
  readonly #isTrial: boolean
  #group = { name: '', steps: 0 }
  #window = emptyWindow(0, 0)
  /** The end of this trainer's first warm-up. */
  #start = { at: 0, samples: 0 }
  #hasMeasured = false
  readonly #sizes = new PassSizes()
  #latestPasses: number[][] = []
  /** The job's samples after this trainer's first step. */
  #firstSamples: number | undefined
  /** The latest `outsideMs` of its script. */
  #outsideMs: number | undefined
  /** Whether the present group has been measured for long enough for a verdict. */
  hasEnough = false

  /** @param isTrial - whether the job may end as soon as any trainer has enough, so that each has to report early */
  constructor(trainer: string, choicesOf: (group: StepGroup) => Choices, isTrial = false) {
    this.#trainer = trainer
    this.#choicesOf = choicesOf
    this.#isTrial = isTrial
  }

  /** Records a step that has been applied at the time `now`. Returns a report if one is due. */
  add(metered: MeteredStep, now: number): SpeedReport | undefined {
    const step = { ...metered, ...this.#addPasses(metered) }
    const { group } = step
    this.#firstSamples ??= step.samples
    if (group.name !== this.#group.name) this.#group = { name: group.name, steps: 0 }
    if (++this.#group.steps <= WARM_UP_STEPS || group.isSettling) {
      this.#window = emptyWindow(now, step.bytesSent)
      this.hasEnough = false
      if (!this.#hasMeasured) this.#start = { at: now, samples: step.samples }
      return undefined
    }
    const window = this.#window
    this.#hasMeasured = true
    for (const name of SUMMED) window.sums[name] += step[name]
    window.exchanges[window.steps++ % KEPT_EXCHANGES] = step.exchangeMs
    window.longest = [...window.longest, { ...step, ms: now - window.until }].sort((a, b) => b.ms - a.ms).slice(0, 2)
    window.until = now
    if (group.followsRound) window.rounds++
    const ms = now - window.since
    const hadEnough = this.hasEnough
    this.hasEnough = window.steps > 1 && ms >= (window.steps < FIRST_STEPS ? MAX_FIRST_MS : MIN_FIRST_MS)
    if (ms <= 0 || !this.#isDue(step, ms, hadEnough)) return undefined
    window.reportedMs = ms
    return this.#report(step, now)
  }

  /** The part of the latest step that a smaller share would not have shortened. It is 0 if that is unknown. */
  get fixedMs(): number {
    // A share of whole batches changes the number of its passes, and not their size.
    if (this.#latestPasses.length !== 1) return 0
    const [[size, uncutSize, ms]] = this.#latestPasses
    return size < uncutSize ? (this.#sizes.at(size).fixedShare ?? 0) * Math.max(0, ms) : 0
  }

  #addPasses({ script, trained, computeMs }: MeteredStep) {
    const passes = script?.passes ?? (trained > 0 ? [[trained, trained, computeMs]] : [])
    this.#latestPasses = passes
    for (const [size, , ms] of passes) this.#sizes.add(size, ms)
    for (const [size, ms] of script?.trials ?? []) this.#sizes.addTrial(size, ms)
    // The clock of a script that restarts begins again.
    const betweenMs = script === undefined ? 0 : Math.max(0, script.outsideMs - (this.#outsideMs ?? script.outsideMs))
    this.#outsideMs = script?.outsideMs ?? this.#outsideMs
    const [passSamples, uncutSamples, passMs] = [0, 1, 2].map(column => sumOf(passes, pass => Math.max(0, pass[column])))
    const [paddedSamples, paddedMs] = script?.padded ?? [0, 0]
    return { passes: passes.length, passSamples, uncutSamples, passMs, betweenMs, paddedSamples, paddedMs: Math.max(0, paddedMs) }
  }

  #isDue({ group: { followsRound }, isLast }: MeteredStep, ms: number, hadEnough: boolean): boolean {
    const { reportedMs, rounds } = this.#window
    if (this.#isTrial) return isLast || this.hasEnough || ms >= GROWTH * reportedMs
    if (ms < MIN_MS) return false
    if (isLast) return true
    const hasJustEnough = this.hasEnough && !hadEnough
    // Only whole rounds show the cost of averaging, but the first may take long.
    if (followsRound === false) return rounds === 0 && hasJustEnough
    return hasJustEnough || ms >= GROWTH * reportedMs || (followsRound === true && rounds === 1)
  }

  #report({ group, samples, bytesSent, isLast }: MeteredStep, now: number): SpeedReport {
    const window = this.#window
    const { steps, exchanges } = window
    const choices = this.#choicesOf(group)
    const [longest, second] = window.longest
    // With local steps, the longest step may be the one that averages.
    const hasPause = choices.meets !== 'rounds' && steps >= FIRST_STEPS && longest.ms > PAUSE_FACTOR * second.ms
    const mean = (sum: number, inLongest: number) => (hasPause ? (sum - inLongest) / (steps - 1) : sum / steps)
    const means = Object.fromEntries(SUMMED.map(name => [name, mean(window.sums[name], longest[name])])) as Sums
    const { trained, passes, passSamples, uncutSamples, passMs, betweenMs, paddedSamples, paddedMs, ...times } = means
    const { modelShare, fixedShare } = this.#sizes.at(passSamples / passes)
    const script = { passMs: modelShare * passMs, betweenMs, samples: passSamples, uncutSamples }
    // Some trainer is the last in at least one of `size` steps. This is the middle of those steps, if it is this trainer.
    const least = exchanges.toSorted((a, b) => a - b)[Math.floor(exchanges.length / (2 * group.size))]
    return {
      format: REPORT_FORMAT,
      trainer: this.#trainer,
      group: group.name,
      size: group.size,
      isMain: group.isMain === true,
      isLast,
      isEarly: !this.hasEnough,
      awaitsRound: choices.meets === 'rounds' && window.rounds === 0,
      steps,
      samples: trained,
      bytes: Math.max(0, bytesSent - window.bytesSent) / steps,
      stepMs: mean(now - window.since, longest.ms),
      ...times,
      leastExchangeMs: choices.meets === 'steps' ? least : times.exchangeMs,
      lastBucket: group.lastBucket ?? 1,
      lifetime: { samples: samples - this.#start.samples, ms: now - this.#start.at },
      choices,
      ...(fixedShare !== undefined && { fixedShare }),
      ...(this.#outsideMs !== undefined && { script }),
      ...(paddedSamples > passSamples / 2 && { paddedSampleMs: paddedMs / paddedSamples }),
      span: { started: performance.timeOrigin, firstSamples: this.#firstSamples!, lastSamples: samples }
    }
  }
}
