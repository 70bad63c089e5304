import { type Clock, CrashedError, repeat } from '../../../../common/index.ts'
import type { NodeLevel, NodeSum } from '../../../collectives/two-level.ts'
import type { DeviceExchange } from '../../../engines/device-exchange.ts'
import type { Votes } from './votes.ts'

/** NCCL can take half a minute to connect eight GPUs. The engine gets half of this time, so that it can reject before it is restarted. */
export const OPEN_TIMEOUT_MS = 120_000
/** A collective may still succeed after a member has left, if that member had finished its own part. */
export const LOST_MEMBER_GRACE_MS = 5000
/** A group that spans nodes is aborted this long after its generation has ended, or after a member was lost. */
export const ABORT_GRACE_MS = 2000
/** An engine that has not left its collective this long after that is restarted. */
export const ABORT_TIMEOUT_MS = 30_000
const TICK_MS = 250
/** Its length is a prime, so that the last slice has a remainder. */
const KNOWN = Array.from({ length: 61 }, (_, i) => i + 1)

/** What a member says in a vote. */
interface Vote {
  /** The step statistics. */
  tail: Float32Array
  /** The number of its buckets that are final. */
  ready: number
  /** Whether it has taken back buckets in this step. */
  isRevised: boolean
}

export interface MemberInit {
  engine: DeviceExchange
  votes: Pick<Votes, 'cast' | 'isGone'>
  /** The members in the order of their ranks in the group. */
  trainers: string[]
  rank: number
  /** The step statistics at the end of the `gradients` arena. The last one counts the samples. */
  tail: Float32Array
  /** How long a collective may take. */
  timeoutMs: number
  clock: Clock
  /** The generation's signal. */
  signal: AbortSignal
  /** It is set if the members are on several nodes. */
  span?: {
    invitation: string
    /** The members of each node, which vote through the first of them. */
    nodes: string[][]
    /** Ends this member's wait for votes. */
    abandonVotes(): void
    /** Reports that the group has failed, although this trainer's state is intact. */
    fault(error: Error): void
  }
  /** Has this trainer restarted. */
  restart(error: Error): void
  /** Called if forming the group has cost a timeout or a restart, although no member was lost, so that it should not be tried again. */
  giveUp(): void
}

/**
 * One trainer's membership of a device group for one generation.
 *
 * A collective blocks the engine until every member has entered it, and cannot be cancelled safely. The members therefore vote before each
 * one, so that all enter it or none does, wherever the generation ends. Only a death or a hang can then leave a member inside, and that
 * member is restarted. The votes also carry the step statistics.
 *
 * A member votes whenever it has buckets that have not been summed, and the collective covers those that all members have. No member
 * promises gradients that it has yet to compute, so a step may fail at any point.
 *
 * A group that spans nodes holds all copies of the state, so its members must not restart together. They abort the collective instead. An
 * aborted kernel may still send wrong values to the others, so each step ends with a vote in which all members confirm their sums.
 */
export class DeviceGroup implements NodeLevel {
  /** Whether the engine is in a call that involves the other members. */
  busy = false
  onWithdrawn: (() => void) | undefined
  readonly #init: MemberInit
  /** The latest vote with its collective. It never rejects. */
  #current: Promise<unknown> = Promise.resolve()
  #hasWorked = false
  /** Whether a member has taken back its buckets. */
  #isWithdrawn = false
  /** It is set if each bucket is divided among the members, which then exchange it with the other nodes at once. */
  #onSummed: ((count: number) => void) | undefined
  /** The number of buckets. Without any, all gradients count as one. */
  readonly #buckets: number
  /** How many buckets of the current step this member has computed, and how many the group has summed. */
  #step = { ready: 0, summed: 0, isRevised: false }
  /** Resolves to true when the buckets that are ready have been summed, and to false for good if that will not happen. */
  #summing = Promise.resolve(true)

  constructor(init: MemberInit) {
    this.#init = init
    this.#buckets = init.engine.buckets?.length ?? 1
    const { span, signal, clock } = init
    if (span !== undefined) signal.addEventListener('abort', () => clock.setTimer(ABORT_GRACE_MS, span.abandonVotes))
  }

  get hasBuckets(): boolean {
    return this.#buckets > 1
  }

  /** Forms the group and sums a known vector. @returns the reason if the group cannot be used */
  async open(folder: string): Promise<string | undefined> {
    const { engine, rank, trainers, span } = this.#init
    const size = trainers.length
    const known = KNOWN.map(value => value * (rank + 1))
    let problem: string | undefined = 'a member has left'
    await this.#together(async () => {
      try {
        const opening = engine.open({ folder, invitation: span?.invitation, rank, size, known, timeoutMs: OPEN_TIMEOUT_MS / 2 })
        const sum = await this.#watch('forming its group', OPEN_TIMEOUT_MS, opening, this.#init.giveUp)
        const isRight = KNOWN.every((value, i) => sum[i] === (value * size * (size + 1)) / 2)
        problem = isRight ? undefined : 'the devices gave a wrong sum for a known vector'
      } catch (error) {
        problem = (error as Error).message
        if ((error as Error).name === 'DeadlineError' && !this.#hasLostMember()) this.#init.giveUp()
      }
    })
    this.#hasWorked = problem === undefined
    return problem
  }

  divideBuckets(onSummed: (count: number) => void): void {
    this.#onSummed = onSummed
  }

  sumFrom(collective: NodeSum, from: number): void {
    const ready = this.#init.engine.buckets!.findIndex(([start]) => start < from)
    this.#step.isRevised ||= ready === 0
    void this.#sumUpTo(collective, ready)
  }

  async sum(collective: NodeSum): Promise<boolean> {
    const isSummed = await this.#sumUpTo(collective, this.#buckets)
    this.#step = { ready: 0, summed: 0, isRevised: false }
    return isSummed && (this.#init.span === undefined || (await this.#together(async () => {})))
  }

  upload(bucket: number): void {
    const { engine, signal } = this.#init
    if (!signal.aborted) engine.upload?.(engine.buckets![bucket]!)
  }

  allGather(): Promise<boolean> {
    const { engine, tail, timeoutMs } = this.#init
    return this.#together(votes => {
      tail.set(votes.at(-1)!.tail)
      return this.#watch('gathering gradients', timeoutMs, engine.allGather(this.#onSummed && engine.buckets))
    })
  }

  /** Resolves when this member has left its last collective. Call it after the generation has ended. */
  async settled(): Promise<void> {
    await this.#current
  }

  /** Releases the engine's group. The engine must be idle, because this is timed. */
  async close(): Promise<void> {
    const { engine, timeoutMs } = this.#init
    const giveUp = () => this.#hasWorked || this.#hasLostMember() || this.#init.giveUp()
    await this.#watch('leaving its group', timeoutMs, engine.close(), giveUp, false).catch(error => {
      giveUp()
      this.#restart(error)
      throw error
    })
  }

  #sumUpTo(collective: NodeSum, ready: number): Promise<boolean> {
    const step = this.#step
    step.ready = ready
    this.#summing = this.#summing.then(async isSummed => {
      while (isSummed && step.summed < step.ready) isSummed = await this.#together(votes => this.#sumReady(collective, votes))
      return isSummed
    })
    return this.#summing
  }

  /** Sums the buckets that all members have. It depends only on the votes, so all members make the same calls. */
  async #sumReady(collective: NodeSum, votes: Vote[]): Promise<void> {
    const { engine, tail, timeoutMs } = this.#init
    const step = this.#step
    const end = Math.min(...votes.map(vote => vote.ready))
    const isLast = end === this.#buckets
    if (isLast && votes.some(vote => vote.isRevised)) {
      this.#isWithdrawn = true
      return this.onWithdrawn?.()
    }
    const buckets = engine.buckets?.slice(step.summed, end)
    const isComputing = step.ready < this.#buckets
    const empty = !isComputing && tail.at(-1) === 0
    step.summed = end
    if (isLast) {
      tail.fill(0)
      for (const vote of votes) for (const [i, value] of vote.tail.entries()) tail[i]! += value
    }
    const dividesBuckets = this.#onSummed !== undefined
    const contribution = buckets === undefined ? { empty } : { empty, buckets, isLast, isComputing, dividesBuckets }
    await this.#watch('summing gradients', timeoutMs, engine[collective](contribution))
    this.#onSummed?.(end)
  }

  /** Runs `collective` if all members vote for it. A member that has voted must enter it, even if the generation has ended meanwhile. */
  #together(collective: (votes: Vote[]) => Promise<void>): Promise<boolean> {
    const { votes, trainers, tail, signal, span } = this.#init
    if (signal.aborted) return Promise.resolve(false)
    const run = async () => {
      const { ready, isRevised } = this.#step
      const cast = await votes.cast(trainers, Float32Array.of(ready, Number(isRevised), ...tail), span?.nodes)
      if (cast === undefined) return false
      await collective(cast.map(values => ({ ready: values[0]!, isRevised: values[1]! > 0, tail: values.subarray(2) })))
      return !this.#isWithdrawn
    }
    const outcome = run().catch(error => {
      if (span === undefined) this.#restart(error)
      else span.fault(error)
      return false
    })
    this.#current = outcome
    return outcome
  }

  #hasLostMember(): boolean {
    return this.#init.trainers.some(trainer => this.#init.votes.isGone(trainer))
  }

  /** The error is wrapped, because an engine's `InvalidParametersError` would fail the whole job. */
  #restart(cause: Error): void {
    this.#init.restart(new CrashedError(`the exchange on the devices failed: ${cause.message}`, { cause }))
  }

  /**
   * Restarts the trainer if `work` hangs, after it has tried to abort a group that spans nodes. Time is counted in ticks, so that a
   * suspension of the machine does not count.
   */
  async #watch<T>(activity: string, timeoutMs: number, work: Promise<T>, onHung?: () => void, needsMembers = true): Promise<T> {
    const { clock, engine, span, signal } = this.#init
    const canAbort = span !== undefined && needsMembers
    let [elapsedMs, lostMs] = [0, 0]
    let abortedAtMs: number | undefined
    const cancel = repeat(clock, TICK_MS, () => {
      elapsedMs += TICK_MS
      if (needsMembers && (this.#hasLostMember() || (canAbort && signal.aborted))) lostMs += TICK_MS
      if (elapsedMs < timeoutMs && lostMs < (canAbort ? ABORT_GRACE_MS : LOST_MEMBER_GRACE_MS)) return
      if (canAbort && abortedAtMs === undefined) {
        abortedAtMs = elapsedMs
        engine.abort!()
      }
      if (abortedAtMs !== undefined && elapsedMs < abortedAtMs + ABORT_TIMEOUT_MS) return
      cancel()
      if (lostMs === 0) onHung?.()
      const lost = span === undefined ? 'when another trainer of its node was lost' : 'after its group was aborted'
      this.#restart(new Error(`the trainer was still ${activity} ${lostMs > 0 ? lost : `after ${Math.round(timeoutMs / 1000)} s`}`))
    })
    this.busy = true
    try {
      return await work
    } finally {
      this.busy = false
      cancel()
    }
  }
}
