import { hostname } from 'node:os'
import { AbortedError, InvalidParametersError } from '../../../../common/index.ts'
import { matesOf, originalNodeOf } from '../../../../jobs/records.ts'
import type { ScriptControl, ScriptDecisions, StepOptions } from '../../../engines/engine.ts'
import type { SessionInit } from '../../session/session.ts'
import { BatchStatistics } from '../batch-statistics.ts'
import type { SynchronousHooks, SynchronousHost } from '../hooks.ts'
import { Agreement } from './agreement.ts'
import { awaitOwnerOfFiles, checkLostMain, skippedCode } from './lost-main.ts'
import { seeksSlowly } from './read-ahead.ts'
import { startFromFirstTrainer } from './start.ts'

/** What a script has decided after a step. */
const GOES_ON = 0
const ENDS_EPOCH = 1
const STOPS = 2

/**
 * The sums of the code after a step have that step's number plus these fractions. A script may stop without the validation in which the
 * others are, so the vote counts as a step of its own. So does the code after a merge, which must not wait for a rank that is before it.
 */
const AFTER_STEP = { code: 0, vote: 0.25 }
const AFTER_MERGE = { code: 0.3125, vote: 0.375 }

/** Keeps a script in step with one generation. A script may end an epoch or the job early, and its trainer follows that decision. */
export class SynchronousScript implements SynchronousHooks {
  readonly statistics: BatchStatistics | undefined
  readonly comparison: Agreement | undefined
  readonly logs: StepOptions['logs']
  isBusy = false
  readonly #init: SessionInit
  readonly #host: SynchronousHost
  /** Without it, the script has a state of a fixed size, and takes no decisions. */
  readonly #control: ScriptControl | undefined
  /** Whether this trainer has just ceased to be the one that writes the script's files. */
  #wasMain = false
  #ownLogs: Float64Array | undefined

  constructor(init: SessionInit, host: SynchronousHost) {
    this.#init = init
    this.#host = host
    this.#control = init.run.engine.script
    this.comparison = Agreement.of(init, host)
    if (this.#control !== undefined || !host.hasRounds || init.run.job.spec.syncBatchNorm)
      this.statistics = new BatchStatistics(init, host.generation)
    const { rank, record } = host.generation
    const take = (values: Float64Array): void => {
      this.#ownLogs = values
    }
    if (!host.hasRounds && record.members.length > 1) this.logs = { rank, ranks: record.members.length, take }
  }

  async connected(): Promise<void> {
    const { device, part } = this.#init.run
    const { evaluates } = this.#host.boundaries
    // The last files of a main trainer that has left may still be on their way.
    this.isBusy = true
    await awaitOwnerOfFiles(this.#init, this.#host.generation, evaluates && (part?.index ?? 0) === 0)
      .then(() => checkLostMain(this.#init, this.#host.generation.whole))
      .finally(() => (this.isBusy = false))
    this.#host.generation.signal.throwIfAborted()
    this.#tellJoinersOfFiles()
    await Promise.all([this.statistics?.begin(), this.comparison?.begin()])
    // All members have finished the code after their last step by now.
    skippedCode.delete(this.#init.run)
    this.#wasMain = device.isMain === true && !evaluates && (part?.index ?? 0) === 0
    device.isMain = evaluates
    device.sumsAfter = this.statistics && (step => ({ ...this.#sumsAfter(step), endsRound: this.#host.endsRound(step) }))
  }

  async stateAcquired(): Promise<void> {
    const { job, folders } = this.#init.run
    const { whole, record, signal } = this.#host.generation
    const isFresh = whole.resume.from.length === 0 && whole.resume.checkpoint === undefined && job.resume === undefined
    if (isFresh) await startFromFirstTrainer(this.#init, this.#mainFirst(), record.generation, signal)
    // The logs of a trainer that was the main one may be newer than their snapshot, and its successor will add to them.
    await (this.#wasMain ? folders?.save() : folders?.update())
    await this.#control?.locate()
    await this.#seek()
  }

  /** Returns the ranks with that of the main trainer's replica first. Without an original they keep their order. */
  #mainFirst(): string[] {
    const { whole, record } = this.#host.generation
    const { evaluator } = this.#host.boundaries
    const trainers = record.members.map(member => member.trainer)
    if (originalNodeOf(this.#init.run.job) === undefined) return trainers
    const replica = [evaluator, ...matesOf(whole, evaluator).map(member => member.trainer)]
    return trainers.sort((a, b) => Number(replica.includes(b)) - Number(replica.includes(a)))
  }

  /** Reading a stream up to the job's position can take hours, which must not count as the time of a step. */
  async #seek(): Promise<void> {
    const { run, reporter } = this.#init
    if (!seeksSlowly(run) || run.finished || run.progress.position === 0) return
    this.isBusy = true
    await this.#control!.seek!({ isMain: this.#host.boundaries.evaluates }).catch(error => {
      reporter.failed(error)
      throw error
    })
    this.isBusy = false
  }

  /** It does not load the state again, because that would undo the first lines of the next step, which the script may already have run. */
  starting(): void {
    this.#follow()
  }

  /** With local steps, the ranks may start from states in which only some scripts have stopped. */
  async beforeFirstStep(): Promise<void> {
    if (this.#control !== undefined) await this.#sumsAfter(this.#init.run.progress.step).finish()
  }

  afterMerge(): void {
    const { device, progress, awaitsMerge } = this.#init.run
    if (awaitsMerge) device.continueUpdate({ step: progress.step, epoch: progress.epoch }, this.#sumsAfter(progress.step, AFTER_MERGE))
  }

  async beforeStep(): Promise<void> {
    await this.#init.run.device.idle()
    // A script whose optimizer has left out the round's last step has not waited for the merge, but the others may have.
    if (this.#host.hasRounds) this.statistics?.after(this.#init.run.progress.step + AFTER_MERGE.vote).finish()
    if (this.#host.hasRounds && this.#init.run.finished && !this.#host.generation.signal.aborted) await this.#finishLastUpdate()
    if (!this.#host.generation.signal.aborted) this.#follow()
  }

  /** Lets the script run its code after the last local step on the merged model. The sums in that code count as those of one more step. */
  async #finishLastUpdate(): Promise<void> {
    const { device, decisions, progress } = this.#init.run
    if (!decisions?.awaitsMerge) return this.statistics?.after(progress.step + 1).finish()
    device.update(0, 0, { step: progress.step, epoch: progress.epoch })
    await device.idle()
    this.#noteEndOfCode(progress.step, this.#host.boundaries.evaluator)
  }

  /** With local steps, a script's sums are among the trainers that have its weights. */
  sumsDuring(step: number): StepOptions['allreduce'] {
    const among = this.#host.nodeMembers()
    if (this.#host.hasRounds && among === undefined) return undefined
    return this.statistics && (values => this.statistics!.allreduce(step, values, among))
  }

  /** A script need not ask for any sum. */
  computed(step: number): void {
    this.statistics?.finish(step, 0)
    if (this.#ownLogs !== undefined) this.statistics!.beginSumAfter(step, this.#ownLogs)
    this.#ownLogs = undefined
  }

  /** It runs before the ranks wait for each other, so the messages arrive before a joiner updates its folders. */
  #tellJoinersOfFiles(): void {
    const { whole, self } = this.#host.generation
    const holders = new Set(whole.resume.from)
    if (whole.resume.from[0] !== self) return
    for (const { trainer } of whole.members) if (!holders.has(trainer)) this.#init.run.folders?.repeatAnnouncements?.(trainer)
  }

  /** Takes over the script's score, and ends the epoch if the script has. */
  #follow(): void {
    const { decisions, progress } = this.#init.run
    if (decisions === undefined) return
    if (this.#host.boundaries.evaluates) this.#init.reporter.scored(decisions.score)
    if (decisions.epoch > progress.epoch) this.#host.skipRestOfEpoch()
  }

  /** Returns the sums for the script's code after a step. At its end, the ranks compare what their scripts have decided. */
  #sumsAfter(step: number, { code, vote: voting } = AFTER_STEP) {
    const { run } = this.#init
    const { generation, hasRounds, boundaries, nodeMembers } = this.#host
    const { finish: leaveCode, ...ranks } = this.statistics!.after(step + code)
    const { finish, ...voters } = this.statistics!.after(step + (hasRounds ? voting : code))
    const { record, whole, rank } = generation
    const evaluator = record.members.findIndex(({ trainer }) =>
      [trainer, ...matesOf(whole, trainer).map(m => m.trainer)].includes(boundaries.evaluator)
    )
    return {
      ranks: hasRounds ? nodeMembers() && this.statistics!.after(step + code, nodeMembers()) : ranks,
      comparesCode: true,
      allreduceJob: hasRounds ? ranks.allreduce : undefined,
      finish: async () => {
        if (hasRounds) leaveCode()
        const decision = decisionOf(run.decisions, run.progress.epoch)
        // The ranks that are ahead have ended this epoch already, and do not vote again.
        const vote = decision === ENDS_EPOCH && this.#host.isCatchingUp(step) ? GOES_ON : decision
        const exporter = await compareDecisions(vote, { ...voters, step, rank, evaluator })
        boundaries.evaluates ||= exporter === rank
        finish()
        if (step <= record.resume.step) return
        if (exporter === rank) this.#reportStop()
        if (hasRounds) await this.#holdScoredWeights()
        // With local steps, the main trainer may be at any other step of the round.
        if (!hasRounds) this.#noteEndOfCode(step, record.members[evaluator]!.trainer)
      }
    }
  }

  #reportStop(): void {
    const { run, reporter } = this.#init
    const { step, emptySteps } = run.decisions!
    if ((run.part?.index ?? 0) === 0) reporter.info(`the script on ${hostname()} has stopped the training after step ${step - emptySteps}`)
  }

  /** If a round ends after the score, the weights are averaged before the best model is recorded. */
  async #holdScoredWeights(): Promise<void> {
    const { best, freshScore, device } = this.#init.run
    if (freshScore === undefined || !best?.isImprovedBy(freshScore) || !device.isMain) return
    const parameters = await this.#control?.copyParameters?.()
    best.scored = parameters && { step: freshScore.step, parameters }
  }

  /** The main trainer confirms that it has run its code after a step. The others remember if they have skipped some. */
  #noteEndOfCode(step: number, main: string): void {
    const { run, peers } = this.#init
    const { decisions, progress, finished } = run
    const endsEpoch = finished || progress.position === 0 || decisionOf(decisions, progress.epoch) === ENDS_EPOCH
    if (main === peers.self) {
      if (endsEpoch || decisions?.askedForMain) this.statistics!.confirmCodeAfter(step)
    } else if (decisions?.askedForMain) {
      skippedCode.set(run, { step, main, isConfirmed: () => this.statistics!.hasConfirmedCodeAfter(step, main) })
    }
  }
}

/** @param epoch - the epoch that follows the step if the script does not end one early */
function decisionOf(decisions: ScriptDecisions | undefined, epoch: number): number {
  if (decisions?.hasStopped) return STOPS
  return decisions !== undefined && decisions.epoch > epoch ? ENDS_EPOCH : GOES_ON
}

interface Ballot {
  step: number
  rank: number
  count: number
  /** The rank that would export the model. */
  evaluator: number
  /** A rank that makes no call counts as zeros, so a step after which all go on costs no message. */
  allreduce(values: Float64Array): Promise<void>
}

/**
 * Compares a decision with those of the other ranks. If only some scripts stop, as after a limit of time, the others are already waiting
 * for them in the next step. The job then ends with the state of one that has stopped.
 *
 * @returns the rank that has to export the model, if this one stops and the generation has not ended
 * @throws InvalidParametersError if only some scripts have ended the epoch
 */
async function compareDecisions(own: number, { step, rank, count, evaluator, allreduce }: Ballot): Promise<number | undefined> {
  if (own === GOES_ON) return undefined
  const votes = new Float64Array(count)
  votes[rank] = own
  try {
    await allreduce(votes)
  } catch (error) {
    // The next generation gives all ranks the same state.
    if (error instanceof AbortedError) return undefined
    throw error
  }
  if (own === STOPS) return votes[evaluator] === STOPS ? evaluator : votes.indexOf(STOPS)
  if (votes.includes(STOPS) || !votes.includes(GOES_ON)) return undefined
  throw new InvalidParametersError(
    `only some of the trainers have left the loop over job.steps() after step ${step}; let the condition depend on step.index, ` +
      'step.loss or job.mean(), which are the same on all of them'
  )
}
