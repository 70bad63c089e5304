/**
 * Decides from a script's timings which of its calls are worth dividing, and how.
 *
 * The shares follow a model of each device's cost. Whether dividing pays is measured instead: the time from one call to the next, which
 * includes all that the model leaves out, must be shorter than it was while the calls were whole. Those first calls are few and
 * often slow, so whole calls are timed once more unless the gain is beyond doubt.
 */
import type { Division as Figures } from '../../../jobs/types.ts'
import { type Advice, type Report, SCRIPT } from './messages.ts'
import { balancedShares, type Cost, type Costs, type Division, secondsOf, totalOf } from './shares-core.ts'
import { describeRun, figuresOf, type History, median, seconds, type Times, timeAloneOf, timesWith } from './verdict-core.ts'

/** A shorter forward pass cannot pay for its checks and messages. */
const MIN_FORWARD_SECONDS = 0.004
/** A first call is slower than the others, but not by this much. */
const CERTAINLY_HEAVY_SECONDS = 0.25
/** Dividing is tried if the model predicts at most this share of the script's own time. */
const MAX_PREDICTED_SHARE = 0.95
/** The first divided calls bring the weights and fill caches. The decision needs this many after them, and whole steps of accumulation. */
const WARM_CALLS = 2
const JUDGED_CALLS = 6
/** A smaller gain may be due to slow first calls. It is checked as soon as that costs at most this share of the divided calls' time. */
const CERTAIN_GAIN = 2
const MAX_RETIMING_SHARE = 0.01
const KEPT_SAMPLES = 16
const KEPT_PASSES = 5
/** A transfer below this size says nothing about a link's speed. */
const MIN_MEASURED_BYTES = 2 ** 20
const LATENCY_SECONDS = 0.002
/** Calls that have not paid are tried again once there have been this many times as many. */
const RETRY_FACTOR = 8
const MAX_CALLS_PER_STEP = 256
/** New sizes of the parts are traced, tuned and compiled anew. They must save this share of the time, and more after each change. */
const MIN_SAVING = 0.01
const MAX_NEEDED_SAVING = 0.16
const MAX_SITES = 1024

type Passes = Record<'forward' | 'backward', Cost[]>

interface Site extends History {
  key: number
  /** Whether its parts exchange the sums of batch normalization. */
  normalizes: boolean
  /** The calls and the time of the present step. Under accumulation, only one of its calls moves the weights and updates them. */
  step: { isDivided: boolean; calls: number; seconds: number }
  /** The times of all sites when its present step began, and at its latest report. */
  before: Times
  reported: Times
  /** The mean times from one divided call to the next, in the recent steps since the trainers last changed. */
  judged: number[]
  warmCalls: number
  /** The measured passes of each device, and for each trainer the time that its link should add to a step. */
  passes: Map<string, Passes>
  transfers: Map<string, number>
  retryAt: number
  /** The shares in use, and how often they have changed among the same trainers. */
  division?: Division | undefined
  changes: number
  /** The latest plan, as text. */
  plan: string
  told: Set<string>
}

/** A time that is far longer than the others has included an evaluation. */
function typical(values: readonly number[]): number {
  const usual = values.filter(value => value <= 8 * median(values))
  return usual.reduce((sum, value) => sum + value, 0) / usual.length
}

function keep<T>(values: T[], value: T, most: number): void {
  if (values.push(value) > most) values.shift()
}

export class Balance {
  readonly #isForced: boolean
  readonly #sites = new Map<number, Site>()
  readonly #names = new Map<string, string>()
  /** The names of the trainers that have computed rows. */
  readonly #used = new Set<string>()
  readonly #blocks = { told: new Set<string>() }
  readonly #times = timesWith(() => 0)
  /** Those of the latest pass. */
  #parts = 1
  #hasThreads = false

  /** @param isForced - whether the script divides all calls equally, so that this only reports */
  constructor(isForced: boolean) {
    this.#isForced = isForced
  }

  addTrainer(trainer: string, name: string): void {
    this.#names.set(trainer, name)
  }

  removeTrainer(trainer: string): Advice[] {
    this.#names.delete(trainer)
    return [...this.#sites.values()].flatMap(site => {
      site.passes.delete(trainer)
      if (!site.transfers.delete(trainer)) return []
      restartJudging(site)
      return this.#plan(site)
    })
  }

  /** Whether a report shows that the script has a use for trainers. */
  needsTrainers(report: Report): boolean {
    const site = report.type === 'calls' ? this.#sites.get(report.site) : undefined
    if (site === undefined || report.type !== 'calls') return report.type === 'pass'
    return !report.isRefused && (this.#isForced || (isHeavy(site) && site.calls >= site.retryAt))
  }

  take(report: Report): Advice[] {
    if (report.type === 'site') return this.#add(report)
    if (report.type === 'threads') {
      this.#hasThreads = true
      return [{ type: 'say', text: 'only the calls of the main thread are divided; for parallel trials, use mesh sweep' }]
    }
    const site = this.#sites.get(report.site)
    if (site === undefined) return []
    if (report.type === 'pass') return this.#takePass(site, report)
    if (report.type === 'calls') this.#takeCalls(site, report)
    else if (this.#names.has(report.trainer)) {
      const transfer = report.bytes < MIN_MEASURED_BYTES ? 0 : (report.trainedBytes * report.seconds) / report.bytes
      // The weights and the gradients each cross once, and the computation hides about half of that.
      site.transfers.set(report.trainer, transfer)
      site.retryAt = 0
      forgetDelays(site)
      restartJudging(site)
    }
    return this.#plan(site)
  }

  /** Returns the last line of a run that has lasted so many seconds. */
  verdict(elapsed: number): string {
    const sites = [...this.#sites.values()]
    if (sites.every(site => site.calls === 0))
      return this.#hasThreads ? 'no call was divided' : 'the script has called no module with parameters, so there was nothing to divide'
    if (sites.some(site => site.dividedCalls > 0)) return describeRun(sites, this.#isForced ? undefined : elapsed)
    const areLight = !this.#isForced && !sites.some(isHeavy)
    return `no call was divided${areLight ? `, because each takes less than ${seconds(MIN_FORWARD_SECONDS)}` : ''}`
  }

  /** Returns the figures of that line, for the job's status. */
  division(elapsed: number): Figures {
    return { devices: [...this.#used], ...figuresOf([...this.#sites.values()], this.#isForced ? undefined : elapsed) }
  }

  #add({ site: key, name, trains }: Extract<Report, { type: 'site' }>): Advice[] {
    if (this.#sites.size >= MAX_SITES) this.#sites.delete(this.#sites.keys().next().value!)
    const times = { allSeconds: 0, timedCalls: 0, insideSeconds: 0, before: { ...this.#times }, reported: { ...this.#times } }
    const counts = { ...times, calls: 0, dividedCalls: 0, rows: 0, devices: 0, warmCalls: 0, retryAt: 0, changes: 0, callsPerStep: 1 }
    const samples = { forward: [], whole: [], steps: [], judged: [], passes: new Map(), transfers: new Map() }
    this.#sites.set(key, {
      key,
      name,
      trains,
      isRefused: false,
      normalizes: false,
      isTrimmed: false,
      isRetimed: false,
      ...counts,
      ...samples,
      step: { isDivided: false, calls: 0, seconds: 0 },
      plan: '',
      told: new Set()
    })
    return []
  }

  #takeCalls(
    site: Site,
    {
      calls,
      callsPerStep,
      isDivided,
      isRefused,
      seconds,
      forwardSeconds,
      ownSeconds = 0,
      rowSeconds = 0
    }: Extract<Report, { type: 'calls' }>
  ): void {
    const isFirst = site.calls === 0
    const before = site.reported
    this.#times.own = ownSeconds
    this.#times.computed += (rowSeconds - this.#times.rows) * this.#parts
    this.#times.rows = rowSeconds
    site.reported = { ...this.#times }
    site.calls += calls
    site.isRefused = isRefused
    if (seconds !== null && !isFirst) Object.assign(site, { allSeconds: site.allSeconds + seconds, timedCalls: site.timedCalls + calls })
    if (isDivided) site.dividedCalls += calls
    if (forwardSeconds !== null) keep(site.forward, forwardSeconds, KEPT_SAMPLES)
    const perStep = Math.min(callsPerStep, MAX_CALLS_PER_STEP)
    // The link may have been too slow only because the first step had not ended.
    if (perStep > site.callsPerStep && site.judged.length === 0) site.retryAt = 0
    site.callsPerStep = perStep
    if (seconds === null || (isFirst && !isDivided) || (isDivided && ++site.warmCalls <= WARM_CALLS)) return
    if (site.step.isDivided !== isDivided) site.step = { isDivided, calls: 0, seconds: 0 }
    const { step } = site
    if (step.calls === 0) site.before = before
    step.calls += calls
    step.seconds += seconds
    // The first calls need a time to compare with before their step has ended.
    if (step.calls < perStep && (isDivided || site.isRetimed || site.whole.length > 0)) return
    keep(isDivided ? site.judged : site.whole, step.seconds / step.calls, KEPT_SAMPLES)
    if (isDivided) {
      const times = timesWith(key => (this.#times[key] - site.before[key]) / step.calls)
      keep(site.steps, { ...times, seconds: step.seconds / step.calls }, KEPT_SAMPLES)
    }
    site.step = { isDivided, calls: 0, seconds: 0 }
  }

  #takePass(site: Site, { direction, parts, normalizes = false }: Extract<Report, { type: 'pass' }>): Advice[] {
    site.rows = parts.reduce((sum, part) => sum + part.rows, 0)
    const took = Math.max(...parts.map(part => part.seconds + part.extraSeconds))
    Object.assign(site, { normalizes, devices: this.#names.size + 1 })
    site.insideSeconds += took
    this.#parts = parts.filter(({ rows }) => rows > 0).length
    const computed = parts.reduce((sum, part) => sum + part.seconds, 0)
    this.#times[direction] += took
    this.#times.computed += computed
    this.#times.link += Math.min(took - computed / parts.length, Math.max(...parts.map(part => part.extraSeconds)))
    const work = parts.reduce((sum, part) => sum + (part.tokens ?? part.rows), 0)
    site.isTrimmed = work !== site.rows
    for (const { trainer, rows, tokens = rows, seconds, extraSeconds } of parts) {
      if (rows === 0 || (trainer !== SCRIPT && !this.#names.has(trainer))) continue
      if (trainer !== SCRIPT) this.#used.add(this.#names.get(trainer)!)
      if (!site.passes.has(trainer)) site.passes.set(trainer, { forward: [], backward: [] })
      // A trainer that mostly waits for its link would only wait longer if it had fewer rows.
      const floor = extraSeconds > seconds ? seconds + extraSeconds : 0
      keep(site.passes.get(trainer)![direction], { fixed: extraSeconds, perBatch: (seconds * work) / tokens, floor }, KEPT_PASSES)
    }
    const trainers = parts.slice(1).map(({ trainer, rows }) => `${rows} on ${this.#names.get(trainer) ?? 'a trainer that has left'}`)
    const listed = trainers.length > 4 ? [`${site.rows - parts[0]!.rows} on ${trainers.length} trainers`] : trainers
    // The blocks of one model get one line.
    const model = site.name.replace(/\.\S*/, '')
    return tell(
      site.name === model ? site : this.#blocks,
      `${model} among ${parts.filter(({ rows }) => rows > 0).length}`,
      `${site.name} is divided: ${[`${parts[0]!.rows} of ${site.rows} rows here`, ...listed].join(', ')}`
    )
  }

  #plan(site: Site): Advice[] {
    if (this.#isForced) return []
    const advice: Advice[] = []
    const isWanted = isHeavy(site) && site.calls >= site.retryAt
    const isTimed = site.isRetimed ? areEnough(site, site.whole) : site.whole.length > 0
    const shares = isWanted && site.transfers.size > 0 && isTimed ? this.#sharesOf(site, advice) : undefined
    const plan: Advice = { type: 'plan', site: site.key, isWanted: isWanted && site.calls >= site.retryAt, ...(shares && { shares }) }
    if (JSON.stringify(plan) === site.plan) return advice
    site.plan = JSON.stringify(plan)
    return [...advice, plan]
  }

  /** Returns undefined if the calls should stay whole for a while. */
  #sharesOf(site: Site, advice: Advice[]): Record<string, number> | undefined {
    const decline = (reason: string): undefined => {
      const remedy = `a larger batch${site.normalizes ? ', a faster link or --local-batch-norm' : ' or a faster link'} would change that`
      advice.push(...tell(site, 'declined', `${site.name} stays whole: ${reason}; ${remedy}`))
      site.retryAt = RETRY_FACTOR * site.calls
      site.passes.clear()
      site.division = undefined
      restartJudging(site)
    }
    const isJudged = areEnough(site, site.judged)
    if (isJudged && isRetimingDue(site)) {
      Object.assign(site, { isRetimed: true, whole: [], warmCalls: 0 })
      return undefined
    }
    if (isJudged && typical(site.judged) >= typical(site.whole))
      return decline(`from one call to the next took ${seconds(typical(site.judged))} divided, and ${seconds(typical(site.whole))} alone`)
    const passes = new Map([...site.transfers.keys()].map(trainer => [trainer, trainerCosts(site, trainer)]))
    const balanced = balancedShares(ownCosts(site), passes, Math.min(0.5 / (passes.size + 1), 1 / (site.rows || 32)))
    const own = totalOf(ownCosts(site))
    const costs = new Map([...passes].map(([trainer, each]) => [trainer, totalOf(each)]))
    if (balanced.seconds > MAX_PREDICTED_SHARE * own.perBatch && !site.isTrimmed) {
      const exchange = Math.min(...[...costs.values()].map(cost => cost.fixed))
      return decline(`it takes ${seconds(own.perBatch)} here, and the exchange with a trainer would add ${seconds(exchange)}`)
    }
    for (const [trainer, { fixed, perBatch }] of costs) {
      if (balanced.shares.has(trainer)) continue
      const cause = fixed > balanced.seconds / 2 ? `its exchange takes ${seconds(fixed)}` : `the batch would take it ${seconds(perBatch)}`
      const line = `${this.#names.get(trainer)} is left out of ${site.name}: ${cause}, and the others need ${seconds(balanced.seconds)} for all rows`
      advice.push(...tell(site, `without ${trainer}`, line))
    }
    site.division = settled(site, balanced, passes)
    const shares: [string, number][] = [[SCRIPT, site.division.own], ...site.division.shares]
    return Object.fromEntries(shares.map(([trainer, share]) => [trainer, Number(share.toPrecision(3))]))
  }
}

/** Returns the shares in use, unless the balanced ones are clearly better. */
function settled(site: Site, balanced: Division, trainers: ReadonlyMap<string, Costs>): Division {
  const { division } = site
  const membersOf = ({ own, shares }: Division): string => [own > 0, ...shares.keys()].join()
  if (division === undefined || membersOf(division) !== membersOf(balanced)) return balanced
  const needed = Math.min(MAX_NEEDED_SAVING, MIN_SAVING * 2 ** site.changes)
  if (balanced.seconds > (1 - needed) * secondsOf(division, ownCosts(site), trainers)) return division
  site.changes++
  return balanced
}

function tell(site: Pick<Site, 'told'>, topic: string, text: string): Advice[] {
  if (site.told.has(topic)) return []
  site.told.add(topic)
  return [{ type: 'say', text }]
}

function judgedCalls(site: Site): number {
  return Math.max(2 * site.callsPerStep, JUDGED_CALLS)
}

function areEnough(site: Site, steps: readonly number[]): boolean {
  return steps.length * site.callsPerStep >= judgedCalls(site)
}

function isRetimingDue(site: Site): boolean {
  if (site.isRetimed) return false
  const gain = timeAloneOf(site) / typical(site.judged)
  return gain < CERTAIN_GAIN && judgedCalls(site) * (gain - 1) <= MAX_RETIMING_SHARE * site.dividedCalls
}

function restartJudging(site: Site): void {
  site.judged = []
  site.warmCalls = 0
  site.changes = 0
}

/** The weights of a joining trainer have shared the script's link with the latest passes, which were therefore too slow. */
function forgetDelays({ passes, transfers }: Site): void {
  for (const [trainer, { forward, backward }] of passes) {
    const most = LATENCY_SECONDS + (transfers.get(trainer) ?? 0) / 2
    for (const cost of [...forward, ...backward]) Object.assign(cost, { fixed: Math.min(cost.fixed, most), floor: 0 })
  }
}

function isHeavy({ forward }: Site): boolean {
  return forward.length > 0 && median(forward) >= (forward.length > 1 ? MIN_FORWARD_SECONDS : CERTAINLY_HEAVY_SECONDS)
}

/** Until the script's part has been measured, a backward pass is taken to last twice as long as its forward pass. */
function ownCosts(site: Site): Costs {
  const perBatch = median(site.forward)
  return (
    measuredCosts(site, SCRIPT) ?? { forward: { fixed: 0, perBatch }, backward: { fixed: 0, perBatch: site.trains ? 2 * perBatch : 0 } }
  )
}

/** Until a trainer's part has been measured, its device is taken to be as fast as the script's. */
function trainerCosts(site: Site, trainer: string): Costs {
  const { forward, backward } = ownCosts(site)
  const transfer = 2 * LATENCY_SECONDS + site.transfers.get(trainer)! / site.callsPerStep
  const back = backward.perBatch > 0 ? transfer / 2 : 0
  // However few rows the trainer has, all gradients must cross.
  const estimate = { forward: { ...forward, fixed: transfer - back }, backward: { ...backward, fixed: back, floor: 2 * back } }
  return measuredCosts(site, trainer) ?? estimate
}

/** One pass is not enough, because the first is slower. A link counts with its best time, because other traffic only delays it. */
function measuredCosts(site: Site, trainer: string): Costs | undefined {
  const { forward = [], backward = [] } = site.passes.get(trainer) ?? {}
  if (forward.length < 2) return undefined
  const leastOf = (values: number[]): number => (values.length === 0 ? 0 : Math.min(...values))
  const costOf = (costs: Cost[], least: number): Cost => ({
    fixed: leastOf(costs.map(cost => cost.fixed)),
    perBatch: Math.max(least, median(costs.map(cost => cost.perBatch))),
    floor: leastOf(costs.map(cost => cost.floor ?? 0))
  })
  return { forward: costOf(forward, 1e-6), backward: costOf(backward, 0) }
}
