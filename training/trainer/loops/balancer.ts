import { invariant } from '../../../common/index.ts'
import { transferName } from '../../collectives/collective.ts'
import { scriptLoopOf } from '../../engines/pytorch/own-data.ts'
import type { ScriptLoop } from '../../engines/pytorch/schema.ts'
import { MIN_SHARE } from '../../job/batch-sizes.ts'
import { apportion, type StepUnits, samplesOfShares, stepUnits } from '../../job/step-units.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'
import { SplitPlanner, type Timing, timingOf } from './split-planner.ts'
import { withChannel } from './with-channel.ts'

/**
 * The ranks report their times `leadSteps` before a period ends, so that the next split arrives in time to read its data ahead. The
 * shortest period has a first step, some measured steps and the lead. A script's steps are long, and its loader reads further ahead than
 * any lead. Other jobs start each generation with an even split.
 */
const RULES = {
  trainer: { leadSteps: 2, minSteps: 6, remembersSpeeds: false },
  script: { leadSteps: 0, minSteps: 3, remembersSpeeds: true }
}
/** A period lasts about this long, within the limits on its steps. */
const PERIOD_MS = 1000
const MAX_PERIOD_STEPS = 200
/** A split is logged if a share differs from the last logged one by this fraction. */
const LOGGED_CHANGE = 0.1
/** The log names the shares of at most this many ranks. */
const MAX_LOGGED_RANKS = 16
/** A rank's speed at the start of a generation is that of this many steps. */
const REMEMBERED_STEPS = 8

type BalancerInit = Pick<SessionInit, 'run' | 'peers' | 'coordinator' | 'reporter'>

/** Returns the next period's length, and its shares in units. */
type ChoosePeriod = (timings: Timing[]) => { steps: number; shares: readonly number[] }

/** The steps from `first` to `last`, in which rank r trains on `shares[r]` samples of each full step. */
interface Period {
  first: number
  last: number
  shares: readonly number[]
}

/**
 * Splits the steps of one generation among its ranks in proportion to their speed.
 *
 * The steps are grouped into periods with one split each. Near the end of a period, every rank
 * sends rank 0 how long its share took. Rank 0 chooses the next period's split and length and sends them to all ranks. No rank starts a step
 * before it has that step's split, so all ranks agree on it.
 *
 * The split decides only who trains on which of a step's samples. It is not part of the job's progress, so nothing has to be saved or
 * recovered: when a generation ends, the next one repeats the unfinished step with a split of its own.
 */
export class Balancer {
  readonly #init: BalancerInit
  readonly #generation: Generation
  readonly #rules: (typeof RULES)['script']
  readonly #total: number
  readonly #units: StepUnits
  /** Only rank 0 uses the planner. It counts in units. */
  #planner: SplitPlanner
  /** This rank's latest times for one sample, which may be from earlier generations. */
  #sampleTimes: number[]
  #period: Period
  /** The next period, from the moment that it is known until it starts. */
  #next: Period | undefined
  /** Resolves when the next period is known. */
  #agreeing: Promise<void> | undefined
  #times: number[] = []
  #logged: readonly number[]
  /** Whether this rank is waiting for the next split. */
  waiting = false
  /** The last step before the first split that this generation has measured. */
  readonly settlesAfter: number

  /**
   * @param total - the samples of a full step
   * @param before - the object of the previous generation
   */
  constructor(init: BalancerInit, generation: Generation, total: number, before?: Balancer) {
    const { members, resume } = generation.record
    const script = scriptLoopOf(init.run.dataset)
    const units = stepUnits(total, members.length, script)
    const even = apportion(units.count, new Array<number>(members.length).fill(1), units.least)
    const shares = samplesOfShares(even, units, total)
    const fixed = members.length === 1 || units.count <= units.least * members.length
    this.#init = init
    this.#generation = generation
    this.#rules = RULES[init.run.engine.loop.name]
    this.#total = total
    this.#units = units
    this.#planner = new SplitPlanner(even, units.least)
    this.#sampleTimes = before === undefined ? [] : before.#sampleTimes
    const evenSteps = this.#rules.remembersSpeeds ? 0 : this.#rules.minSteps
    this.#period = { first: resume.step + 1, last: fixed ? Number.POSITIVE_INFINITY : resume.step + evenSteps, shares }
    this.#logged = shares
    this.settlesAfter = resume.step + (fixed ? 0 : this.#rules.minSteps)
    if (fixed && members.length > 1 && generation.rank === 0) {
      const advice = describeLeast(script, total, members.length)
      init.reporter.warn(`--balance has no effect with ${members.length} trainers, because each trainer keeps at least ${advice}`)
    }
  }

  /** Starts to agree on a first split by the speeds that the ranks have had so far. Call it when they have connected. */
  begin(): void {
    if (this.#period.last >= this.#period.first) return
    this.#startAgreeing(timingOf(this.#sampleTimes), timings => {
      // A new trainer counts as the slowest, because too small a share costs less than too large a one.
      const slowest = Math.max(...timings.map(({ mean }) => mean)) || 1
      const speeds = timings.map(({ mean }) => 1 / (mean || slowest))
      const shares = apportion(this.#units.count, speeds, this.#units.least)
      this.#planner = new SplitPlanner(shares, this.#units.least)
      return { steps: this.#rules.minSteps, shares }
    })
  }

  /** Returns the ranks' shares of `step`. They are certain once {@link enter} has resolved for that step, and a guess before that. */
  sharesAt(step: number): readonly number[] {
    return step > this.#period.last && this.#next !== undefined ? this.#next.shares : this.#period.shares
  }

  /** Waits until the split of `step` is known. Call it before every step. It rejects if the generation ends first. */
  async enter(step: number): Promise<void> {
    if (step <= this.#period.last) return
    this.waiting = true
    await this.#agreeing
    this.waiting = false
    invariant(this.#next?.first === step, 'a period starts right after the previous one')
    this.#period = this.#next
    this.#next = undefined
    this.#times = []
  }

  /** Records how long this rank needed to read and compute its `samples` samples of `step`. Call it once for every step. */
  computed(step: number, samples: number, ms: number): void {
    const { first, last, shares } = this.#period
    // An engine may be slow on its first batch of a new size, and the last step of an epoch may be short.
    const isTypical = step > first && samples > 0 && samples === shares[this.#generation.rank]
    if (isTypical) this.#sampleTimes = [...this.#sampleTimes, ms / samples].slice(-REMEMBERED_STEPS)
    if (last === Number.POSITIVE_INFINITY) return
    if (isTypical) this.#times.push(ms)
    if (step !== last - this.#rules.leadSteps) return
    this.#startAgreeing({ ...timingOf(this.#times), fixedMs: this.#init.reporter.fixedMs }, timings => {
      const longest = Math.max(...timings.map(({ mean }) => mean))
      const steps = longest > 0 ? Math.round(PERIOD_MS / longest) : 0
      return { steps: Math.min(MAX_PERIOD_STEPS, Math.max(this.#rules.minSteps, steps)), shares: this.#planner.next(timings) }
    })
  }

  #startAgreeing(own: Timing, choose: ChoosePeriod): void {
    this.#agreeing = this.#agree(own, choose)
    // `enter` throws the error if another step follows.
    this.#agreeing.catch(() => {})
  }

  async #agree(own: Timing, choose: ChoosePeriod): Promise<void> {
    const { record, rank } = this.#generation
    const first = this.#period.last + 1
    // The number of steps comes first, and the shares follow it.
    const plan = new Float64Array(1 + record.members.length)
    if (rank > 0) {
      const timing = Float64Array.of(own.mean, own.standardError, own.fixedMs ?? 0)
      await Promise.all([this.#transfer('send', 0, `${first}/timing`, timing), this.#transfer('receive', 0, `${first}/plan`, plan)])
    } else {
      const others = record.members.slice(1).map(() => new Float64Array(3))
      await Promise.all(others.map((timing, i) => this.#transfer('receive', i + 1, `${first}/timing`, timing)))
      const timings = [own, ...others.map(([mean, standardError, fixedMs]) => ({ mean, standardError, fixedMs }))]
      const chosen = choose(timings)
      const shares = samplesOfShares(chosen.shares, this.#units, this.#total)
      plan.set([chosen.steps, ...shares])
      await Promise.all(others.map((_, i) => this.#transfer('send', i + 1, `${first}/plan`, plan)))
      this.#log(first, shares)
    }
    const [steps, ...shares] = plan
    this.#next = { first, last: first + steps - 1, shares }
  }

  #transfer(role: 'send' | 'receive', rank: number, name: string, values: Float64Array): Promise<void> {
    const { record, signal } = this.#generation
    const id = transferName(record.generation, `balance/${name}`)
    const bytes = new Uint8Array(values.buffer)
    return withChannel(this.#init, signal, record.members[rank].trainer, channel => channel[role](id, bytes, { signal }))
  }

  #log(step: number, shares: readonly number[]): void {
    if (shares.every((share, rank) => Math.abs(share - this.#logged[rank]) < LOGGED_CHANGE * this.#logged[rank])) return
    this.#logged = shares
    const { members } = this.#generation.record
    const named = shares.map((share, rank) => ({ share, text: `${share} for rank ${rank} on ${members[rank].node}` }))
    const many = named.length > MAX_LOGGED_RANKS
    const shown = many ? named.toSorted((a, b) => a.share - b.share).slice(0, MAX_LOGGED_RANKS) : named
    const rest = many ? `, and up to ${Math.max(...shares)} for each of the other ${named.length - shown.length} ranks` : ''
    const message = `samples per step from step ${step} on: ${shown.map(({ text }) => text).join(', ')}${rest}`
    this.#init.reporter.event({ type: 'log', level: 'info', message, node: members[0].node })
  }
}

/** Names the smallest share, and how to make it a smaller part of the step. */
function describeLeast(script: ScriptLoop | undefined, total: number, trainers: number): string {
  if (script?.ranks !== undefined) return `one of the ${script.ranks} ranks; raise --ranks and lower the loader's batch size`
  if (script?.wholeBatches === trainers) return `one of a step's ${trainers} batches; accumulate more and smaller ones`
  const samples = Math.max(MIN_SHARE, script?.groupSize ?? 1)
  return `${samples} of a step's ${total} samples; raise ${script === undefined ? '--global-batch' : "the loader's batch size"}`
}
