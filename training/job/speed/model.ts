// Predicts a job's throughput under other conditions, from the times that its trainers have measured.
//
// If the fastest machine has one trainer, a script is compared with plain Python that has the trainer's cores to itself. That estimate
// leaves out the exchange, gradmesh's checks, checkpoints and snapshots, and on Linux the time in which the script has waited for a core.
// The gain of `--exclude` is that of a job, which still has some of those costs. `npm run bench -- verdict` compares promised gains with
// real ones.
import type { SpeedSettings } from '../../../jobs/types.ts'
import { apportion, equalizeTimes } from '../step-units.ts'
import type { Choices, Measured } from './report.ts'

/** About what a CPU needs to encode and decode one value. It keeps a codec from being advised on a fast link. */
const CODING_MS_PER_VALUE = 2e-6
/** Trainers whose times for a sample differ by less than this fraction count as equal devices. */
const ALIKE = 0.15

/** The job's settings, and factors for the times that its user could shorten. */
export interface Conditions extends SpeedSettings {
  loader?: number
  link?: number
  saving?: number
  evaluation?: number
}

export const sumOf = <T>(items: readonly T[], of: (item: T) => number): number => items.reduce((sum, item) => sum + of(item), 0)
export const maxOf = <T>(items: readonly T[], of: (item: T) => number): number => Math.max(0, ...items.map(of))
export const largest = <T>(items: readonly T[], of: (item: T) => number): T => items.reduce((a, b) => (of(b) > of(a) ? b : a))

/** The optimizer and whatever else runs between two steps. */
const otherMs = (one: Measured): number => Math.max(0, one.stepMs - one.dataWaitMs - one.computeMs - one.saveMs - one.exchangeMs)
const sampleMs = (one: Measured, loader = 1): number => Math.max(1e-6, one.computeMs + loader * one.dataWaitMs) / one.samples
/** How often an allreduce sends the gradients over each machine's link. */
const ringFactor = (machines: number): number => (2 * (machines - 1)) / machines

/**
 * A synchronous step lasts as long as its slowest trainer works, plus the part of the exchange that the backward pass does not hide, plus
 * what the main trainer does while the others wait. A pass has a fixed part, and the rest is proportional to its samples.
 */
export class SpeedModel {
  /** The trainers that have had samples. */
  readonly trainers: Measured[]
  /** The samples per millisecond that each machine reads and computes, the fastest first. */
  readonly speeds: Map<string, number>
  readonly choices: Choices
  readonly stepMs: number
  readonly stepSamples: number
  /** The measured throughput, in samples per millisecond. */
  readonly rate: number
  /** The most bytes that a trainer sends in a step. */
  readonly bytes: number
  /** The trainer that waits least. Its exchange shows the cost of the network. */
  readonly #last: Measured
  readonly #saveMs: number
  /** How much longer than the others the main trainer works between two steps. */
  readonly #evaluationMs: number
  /** The fraction of those two for which the others wait. A slower trainer hides the rest. */
  readonly #awaited: number
  /** The waiting that remains unexplained, such as that for batches of unequal cost. */
  readonly #unevenMs: number
  /** The fixed fraction of a pass, for the trainers that have not measured theirs. */
  readonly #fixedShare: number

  /**
   * @param reports - one for each trainer, of which at least one has had samples
   * @param assumedShare - the fixed fraction of a pass, if no trainer has measured it
   */
  constructor(reports: Measured[], assumedShare = 0) {
    const measured = reports.flatMap(one => one.fixedShare ?? [])
    this.#fixedShare = measured.length > 0 ? Math.max(...measured) : assumedShare
    const trainers = withPooledShares(reports.filter(one => one.samples > 0))
    const hosts = [...Map.groupBy(reports, one => one.host)]
    // Among equal machines, the main trainer's comes first, so that no advice leaves out the one that has the user's files.
    const speeds = hosts.map(([host, own]) => [host, sumOf(own, one => (one.isMain ? 1 + ALIKE / 2 : 1) / sampleMs(one))] as const)
    this.trainers = trainers
    this.speeds = new Map(speeds.sort((a, b) => b[1] - a[1]))
    this.choices = reports[0].choices
    this.stepMs = maxOf(trainers, one => one.stepMs)
    this.stepSamples = sumOf(trainers, one => one.samples)
    this.rate = this.choices.meets === 'never' ? sumOf(trainers, one => one.samples / one.stepMs) : this.stepSamples / this.stepMs
    this.bytes = maxOf(reports, one => one.bytes)
    this.#last = largest(trainers, one => -one.leastExchangeMs)
    this.#saveMs = maxOf(reports, one => one.saveMs)
    this.#evaluationMs = evaluationMsOf(trainers)
    const workMs = maxOf(trainers, one => one.computeMs + one.dataWaitMs + this.#updateMs(one))
    const restMs = Math.max(0, this.stepMs - workMs - this.#last.leastExchangeMs)
    const mainMs = this.#saveMs + this.#evaluationMs
    this.#awaited = mainMs > restMs ? restMs / mainMs : 1
    this.#unevenMs = Math.max(0, restMs - mainMs)
  }

  /** Returns how many times as fast as now the job would be. */
  gain(conditions: Conditions): number {
    const { exclude = [] } = conditions
    const kept = this.trainers.filter(one => !exclude.includes(one.host))
    return this.#rateOf(kept, this.speeds.size - exclude.length, conditions) / this.#rateOf(this.trainers, this.speeds.size, {})
  }

  /** Returns how many times as fast as now one trainer would be alone. */
  gainAlone(trainer: Measured): number {
    return this.#rateOf([trainer], 1, {}) / this.#rateOf(this.trainers, this.speeds.size, {})
  }

  /**
   * Estimates the samples per millisecond of the fastest machine alone or, on one machine, of the fastest trainer. For one trainer of a
   * script, that is plain Python. `betweenMs` is the part of a sample's time that the script spends outside its inner loop.
   */
  alone(): { rate: number; betweenMs: number } {
    const [fastest, ...others] = this.speeds.keys()
    const own = this.trainers.filter(one => one.host === fastest)
    const best = largest(own, one => -sampleMs(one))
    const isOneTrainer = others.length === 0 || own.length === 1
    const { script } = best
    if (!isOneTrainer || !script?.samples) {
      const gain = isOneTrainer ? this.gainAlone(best) : this.gain({ exclude: others })
      return { rate: gain * this.rate, betweenMs: this.#betweenMs(best) / this.stepSamples }
    }
    const isAsynchronous = this.choices.meets === 'never'
    const total = isAsynchronous ? script.uncutSamples : sumOf(this.trainers, one => one.script?.samples ?? one.samples)
    const growth = total / script.samples
    const samples = isAsynchronous ? growth * best.samples : this.stepSamples
    const passMs = best.paddedSampleMs === undefined ? script.passMs * this.#passFactor(best, growth) : total * best.paddedSampleMs
    const ms = passMs + growth * best.dataWaitMs + this.#betweenMs(best)
    return { rate: samples / ms, betweenMs: this.#betweenMs(best) / samples }
  }

  /** Returns how long a trainer's script would need between two steps if it also ran the main trainer's code. */
  #betweenMs(one: Measured): number {
    const main = this.trainers.find(({ isMain }) => isMain) ?? one
    const slowdown = Math.max(1, sampleMs(main, 0) / sampleMs(one, 0))
    return Math.max(one.script?.betweenMs ?? 0, (main.script?.betweenMs ?? 0) / slowdown)
  }

  /** Returns the factor by which a trainer's passes would take longer with `growth` times its samples. */
  #passFactor({ fixedShare = this.#fixedShare, script }: Measured, growth: number): number {
    // A script's passes grow only to the size of its batches, and then become more.
    const filled = script?.samples ? script.samples / script.uncutSamples : 0
    const passes = filled >= 1 ? growth : Math.max(1, growth * filled)
    return fixedShare * passes + (1 - fixedShare) * growth
  }

  /** Returns how long a trainer would need to read and compute a share. */
  #shareMs(one: Measured, share: number, loader = 1): number {
    const growth = share / one.samples
    return Math.max(1e-6, one.computeMs * this.#passFactor(one, growth) + loader * growth * one.dataWaitMs)
  }

  #rateOf(trainers: Measured[], machines: number, conditions: Conditions): number {
    const { loader, link = 1, saving = 1, evaluation = 1 } = conditions
    const isAlone = machines === 1 && (this.speeds.size > 1 || trainers.length < this.trainers.length)
    const shares = this.#sharesOf(trainers, conditions)
    const loads = trainers.map((one, i) => ({ one, share: shares[i], ms: this.#shareMs(one, shares[i], loader) + this.#updateMs(one) }))
    if (this.choices.meets === 'never') {
      return sumOf(loads, ({ one, share, ms }) => share / (ms + saving * one.saveMs + (isAlone ? 0 : link * one.exchangeMs)))
    }
    const samples = sumOf(shares, share => share)
    const workMs = maxOf(loads, ({ ms }) => ms)
    const mainMs = saving * this.#saveMs + evaluation * this.#evaluationMs
    const [{ paddedSampleMs, script, dataWaitMs }] = trainers
    if (isAlone && trainers.length === 1 && paddedSampleMs !== undefined && script !== undefined) {
      // A single trainer cuts no batch, and so does not sort.
      const shareMs = script.samples * paddedSampleMs + (loader ?? 1) * dataWaitMs
      return samples / ((shareMs * samples) / trainers[0].samples + this.#updateMs(trainers[0]) + mainMs)
    }
    if (isAlone) return samples / (workMs + mainMs)
    const stretch =
      maxOf(loads, ({ one, share }) => this.#shareMs(one, share, 0)) / maxOf(this.trainers, one => one.samples * sampleMs(one, 0))
    // Random delays partly cancel out over the local steps of a round.
    const unevenMs = this.#unevenMs / Math.sqrt(conditions.interval ?? 1)
    return samples / (workMs + this.#awaited * mainMs + unevenMs + link * this.#linkMs(machines, stretch, conditions))
  }

  #updateMs(one: Measured): number {
    return otherMs(one) - (one.isMain ? this.#evaluationMs : 0)
  }

  #sharesOf(trainers: Measured[], { balance, loader }: Conditions): number[] {
    const { balance: units, hasGlobalBatch, meets } = this.choices
    const isSameGroup = trainers.length === this.trainers.length
    const splitsAnew = balance || !isSameGroup || (units?.isOn && loader !== undefined)
    if (!splitsAnew || meets === 'never' || !(hasGlobalBatch || balance)) return trainers.map(one => one.samples)
    const total = hasGlobalBatch ? this.stepSamples : sumOf(trainers, one => one.samples)
    if (units === undefined) return trainers.map(() => total / trainers.length)
    const samplesOf = (share: number) => (share * total) / units.count
    const even = apportion(units.count, new Array<number>(trainers.length).fill(1), units.least)
    if (!balance && !units.isOn) return even.map(samplesOf)
    return equalizeTimes(even, units.least, (share, i) => this.#shareMs(trainers[i], samplesOf(share), loader)).map(samplesOf)
  }

  /**
   * Returns how long the exchange would go on after the backward pass.
   *
   * @param stretch - the factor by which that pass would change
   */
  #linkMs(machines: number, stretch: number, { codec, interval }: Conditions): number {
    const { leastExchangeMs, aheadMs, lastBucket } = this.#last
    const { codecs, values } = this.choices
    if (this.speeds.size === 1) return leastExchangeMs
    // Either the link is busy from the first bucket on, or it keeps up and only the last bucket remains.
    const measuredMs = Math.min(aheadMs + leastExchangeMs, leastExchangeMs / lastBucket)
    const busyMs = (measuredMs * ringFactor(machines)) / ringFactor(this.speeds.size)
    if (interval !== undefined) return busyMs / interval
    const coded = codecs.find(({ name }) => name === codec)
    const wholeMs = coded === undefined ? busyMs : (busyMs * coded.bytes) / this.bytes + values * CODING_MS_PER_VALUE
    return Math.max(wholeMs - stretch * aheadMs, wholeMs * lastBucket)
  }
}

/** A fixed part may rest on a single trial, so equal devices take the largest of theirs, which promises the least gain. */
function withPooledShares(trainers: Measured[]): Measured[] {
  return trainers.map(one => {
    const alike = trainers.filter(other => Math.abs(sampleMs(other, 0) / sampleMs(one, 0) - 1) < ALIKE)
    const shares = alike.flatMap(other => other.fixedShare ?? [])
    return shares.length === 0 ? one : { ...one, fixedShare: Math.max(...shares) }
  })
}

function evaluationMsOf(trainers: Measured[]): number {
  const main = trainers.find(one => one.isMain)
  const others = trainers.filter(one => one !== main)
  if (main === undefined || others.length === 0) return 0
  // A slower machine also needs longer for its optimizer.
  return Math.max(0, otherMs(main) - maxOf(others, one => otherMs(one) * Math.max(1, sampleMs(main, 0) / sampleMs(one, 0))))
}
