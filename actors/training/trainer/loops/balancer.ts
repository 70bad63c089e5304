import { invariant } from '../../../../common/index.ts'
import { transferName } from '../../collectives/collective.ts'
import { MIN_SHARE } from '../../job/batch-sizes.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'
import { apportion, SplitPlanner, type Timing, timingOf } from './split-planner.ts'
import { withChannel } from './with-channel.ts'

/** The ranks report their times this many steps before a period ends, so that the next split arrives in time to read its data ahead. */
const LEAD_STEPS = 2
/** A period lasts about this long, within the limits on its steps. The shortest one has a first step, three measured steps and the lead. */
const PERIOD_MS = 1000
const MIN_PERIOD_STEPS = 4 + LEAD_STEPS
const MAX_PERIOD_STEPS = 200
/** A split is logged if a share differs from the last logged one by this fraction. */
const LOGGED_CHANGE = 0.1
/** The log names the shares of at most this many ranks. */
const MAX_LOGGED_RANKS = 16

/** The steps from `first` to `last`, in which rank r trains on `shares[r]` samples of each full step. */
interface Period {
  first: number
  last: number
  shares: readonly number[]
}

/**
 * Splits the steps of one generation among its ranks in proportion to their speed.
 *
 * The steps are grouped into periods with one split each, and the first period has an even split. Near the end of a period, every rank
 * sends rank 0 how long its share took. Rank 0 chooses the next period's split and length and sends them to all ranks. No rank starts a step
 * before it has that step's split, so all ranks agree on it.
 *
 * The split decides only who trains on which of a step's samples. It is not part of the job's progress, so nothing has to be saved or
 * recovered: when a generation ends, the next one repeats the unfinished step with an even split and measures again.
 */
export class Balancer {
  readonly #init: Pick<SessionInit, 'peers' | 'coordinator' | 'reporter'>
  readonly #generation: Generation
  /** Only rank 0 uses the planner. */
  readonly #planner: SplitPlanner
  #period: Period
  /** The next period, from the moment that it is known until it starts. */
  #next: Period | undefined
  /** Resolves when the next period is known. */
  #agreeing: Promise<void> | undefined
  #times: number[] = []
  #logged: readonly number[]
  /** Whether this rank is waiting for the next split. */
  waiting = false

  /** @param total - the samples of a full step */
  constructor(init: Pick<SessionInit, 'peers' | 'coordinator' | 'reporter'>, generation: Generation, total: number) {
    const { members, resume } = generation.record
    const shares = apportion(total, new Array<number>(members.length).fill(1))
    const fixed = members.length === 1 || total <= MIN_SHARE * members.length
    this.#init = init
    this.#generation = generation
    this.#planner = new SplitPlanner(shares)
    this.#period = { first: resume.step + 1, last: fixed ? Number.POSITIVE_INFINITY : resume.step + MIN_PERIOD_STEPS, shares }
    this.#logged = shares
    if (fixed && members.length > 1 && generation.rank === 0) {
      init.reporter.warn(
        `--balance has no effect with ${members.length} trainers and --global-batch ${total}, because each trainer keeps at least ` +
          `${MIN_SHARE} samples; raise --global-batch`
      )
    }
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
    if (last === Number.POSITIVE_INFINITY) return
    // An engine may be slow on its first batch of a new size, and the last step of an epoch may be short.
    if (step > first && samples === shares[this.#generation.rank]) this.#times.push(ms)
    if (step !== last - LEAD_STEPS) return
    this.#agreeing = this.#agree(timingOf(this.#times))
    // `enter` throws the error if another step follows.
    this.#agreeing.catch(() => {})
  }

  async #agree(own: Timing): Promise<void> {
    const { record, rank } = this.#generation
    const first = this.#period.last + 1
    // The number of steps comes first, and the shares follow it.
    const plan = new Float64Array(1 + record.members.length)
    if (rank > 0) {
      const timing = Float64Array.of(own.mean, own.standardError)
      await Promise.all([this.#transfer('send', 0, `${first}/timing`, timing), this.#transfer('receive', 0, `${first}/plan`, plan)])
    } else {
      const others = record.members.slice(1).map(() => new Float64Array(2))
      await Promise.all(others.map((timing, i) => this.#transfer('receive', i + 1, `${first}/timing`, timing)))
      const timings = [own, ...others.map(([mean, standardError]) => ({ mean, standardError }))]
      const steps = Math.round(PERIOD_MS / Math.max(...timings.map(({ mean }) => mean)))
      const shares = this.#planner.next(timings)
      plan.set([Math.min(MAX_PERIOD_STEPS, Math.max(MIN_PERIOD_STEPS, steps)), ...shares])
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
