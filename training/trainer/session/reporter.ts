import { InvalidParametersError, type Logger, NotFoundError } from '../../../common/index.ts'
import type { StepError, WorkerNotice } from '../../../jobs/index.ts'
import type { Heartbeat, Score } from '../../../jobs/records.ts'
import type { JobEvent } from '../../../jobs/types.ts'
import { describeStack, grouped, readStacks } from '../../../jobs/worker-process/index.ts'
import { SpeedMeter, type StepGroup } from '../../job/speed/meter.ts'
import { type EndReport, REPORT_FORMAT } from '../../job/speed/report.ts'
import type { Evaluation } from '../../job/trainer-actor.ts'
import {
  blamesFullDisk,
  differenceMessage,
  isDivergence,
  isException,
  isOutOfMemory,
  isSystemException
} from '../../spec/failure-message.ts'
import { DEFAULT_LOG_EVERY } from '../../spec/options/training.ts'
import type { NodeClient } from '../network/node-client.ts'
import type { Peers } from '../network/peers.ts'
import type { TrainingRun } from '../run/run.ts'
import { choicesOf } from './speed-choices.ts'
import { StepWaits } from './step-waits.ts'

/** When more events than this wait to be sent to the node, the oldest are dropped. */
const MAX_QUEUED_EVENTS = 4096
/** A test loss of this many times the first training loss gives a warning. */
const SUSPICIOUS_GROWTH = 10

type Metrics = Extract<JobEvent, { type: 'metrics' }>
type StepTimes = Pick<Metrics, 'computeMs' | 'exchangeMs' | 'updateMs' | 'aheadMs' | 'saveMs'>

/** The metrics of one applied step. The event reports the mean of the times since the previous event. */
export interface AppliedStep
  extends StepTimes,
    Pick<Metrics, 'rank' | 'epoch' | 'step' | 'samples' | 'loss' | 'share' | 'bytesSent' | 'staleness'> {
  /** The samples that this trainer processed in this step. */
  trained: number
  /** The number of samples whose mean `loss` is, if it includes those of other trainers. */
  lossSamples?: number
  /** Without it, the step does not count towards the verdict on the job's speed. */
  group?: StepGroup | undefined
  /** Whether the step ends an epoch, a ledger range or the run. It is logged regardless of `logEvery`, so that short runs log something. */
  last: boolean
}

/** @param stageWaitMs - how long the trainer has waited so far for the other stages of a pipeline */
function emptyWindow(stageWaitMs = 0) {
  return {
    trained: 0,
    computeMs: 0,
    exchangeMs: 0,
    updateMs: 0,
    aheadMs: 0,
    dataWaitMs: 0,
    saveMs: 0,
    steps: 0,
    since: performance.now(),
    stageWaitMs
  }
}

/** Reports a trainer's metrics, results and failures to its node. Events are batched. */
export class Reporter {
  readonly #run: TrainingRun
  readonly #peers: Peers
  readonly #node: NodeClient
  readonly #logger: Logger
  #queued: JobEvent[] = []
  #warnedOfLoss = false
  /** The transports that were last reported, as JSON. They are reported only when they change. */
  #reportedLinks = ''
  #flushing: Promise<void> | undefined
  #failedPermanently = false
  /** The sums over the steps since the last metrics event. */
  #window = emptyWindow()
  readonly #waits = new StepWaits()
  readonly #meter: SpeedMeter
  /** The training losses of the latest epoch, weighted by their samples. */
  #epochLoss = { epoch: -1, sum: 0, samples: 0 }
  /** The latest metrics and accuracy, which each heartbeat passes on to the coordinator. */
  readonly latest: Pick<Heartbeat, 'work' | 'score' | 'tested' | 'scriptScore'> = {}
  /** Called when the run has diverged. It returns whether this trainer is `cut off` from the job's other trainers, or `alone`. */
  onDiverged: (() => 'cut off' | 'alone' | undefined) | undefined
  /** Resolves when no checkpoint is being written. The node ends a trainer that fails, which would lose that. */
  checkpointsWritten = async (): Promise<void> => {}
  /** Whether the trainer has failed because a disk is full. Its script's latest files may then be cut off. */
  hasFullDisk = false

  constructor(run: TrainingRun, peers: Peers, node: NodeClient, logger: Logger) {
    this.#run = run
    this.#peers = peers
    this.#node = node
    this.#logger = logger
    const choices = ({ size, sharesBatch = false }: StepGroup) => choicesOf(run, size, sharesBatch)
    this.#meter = new SpeedMeter(peers.self, choices, run.job.spec.timingOnly)
    run.divergence.onDiverged = error => this.failed(error)
    run.divergence.onSkipped = message => this.warn(message)
    run.watchdog.onOverdue = text => this.warn(`the trainer ${node.slot} ${text}`)
    run.watchdog.onTimeout = async error => {
      for (const stack of grouped(await readStacks(node.slot, node.roots))) this.warn(describeStack(stack))
      // The node ends this process when it hears of the failure.
      await this.#flushing
      this.failed(error)
    }
    run.batches.onWarning = message => this.warn(message)
    run.memory.onWarning = message => this.warn(message)
    for (const message of run.engine.report.warnings) this.warn(message)
  }

  applied(applied: AppliedStep): void {
    const { loss = applied.loss, ...scaling } = this.#run.scaler?.metrics() ?? {}
    const step = { ...applied, loss, ...this.#waits.separate(applied, this.#run) }
    const { group, aheadMs = 0, lossSamples = step.trained } = step
    const script = step.trained > 0 ? this.#run.engine.device.times : undefined
    const speed = group && this.#meter.add({ ...step, group, aheadMs, script, isLast: this.#run.finished }, performance.now())
    if (speed !== undefined) this.event({ type: 'log', level: 'debug', message: 'measured its steps', node: this.#node.peer, speed })
    if (this.#run.engine.script?.scalesLoss && !Number.isFinite(loss)) return
    if (lossSamples > 0 && Number.isFinite(step.loss)) {
      if (step.epoch > this.#epochLoss.epoch) this.#epochLoss = { epoch: step.epoch, sum: 0, samples: 0 }
      this.#epochLoss.sum += step.loss * lossSamples
      this.#epochLoss.samples += lossSamples
    }
    const w = this.#window
    w.trained += step.trained
    w.computeMs += step.computeMs
    w.exchangeMs += step.exchangeMs
    w.updateMs += step.updateMs ?? 0
    w.aheadMs += step.aheadMs ?? 0
    w.dataWaitMs += step.dataWaitMs
    w.saveMs += step.saveMs
    w.steps++
    const { logEvery } = this.#run.job.spec
    // By default, a script also reports each step of its first interval, which takes a large model minutes.
    const isEarly = this.#run.job.script !== undefined && logEvery === DEFAULT_LOG_EVERY && step.step < logEvery
    if (step.step % logEvery !== 0 && !step.last && !isEarly) return
    // The time before the first step includes the wait for the other trainers to start.
    const windowMs = isEarly && step.step === 1 ? w.computeMs + w.exchangeMs + w.updateMs + w.dataWaitMs : performance.now() - w.since
    const elapsed = Math.max(windowMs, 1e-3)
    const work = { samples: step.samples, loss: step.loss, samplesPerSecond: (w.trained / elapsed) * 1000 }
    this.latest.work = work
    const { copied, stageWaitMs } = this.#run.engine.device
    const links = this.#peers.usedTransports()
    const linksJson = JSON.stringify(links)
    this.event({
      type: 'metrics',
      job: this.#run.job.job,
      trainer: this.#peers.self,
      node: this.#node.peer,
      rank: step.rank,
      step: step.step,
      epoch: this.#earlierEpochs + step.epoch,
      ...work,
      ...(this.#run.lastRate === undefined ? {} : { lr: this.#run.lastRate }),
      ...(step.staleness === undefined ? {} : { staleness: step.staleness }),
      ...(step.share === undefined ? {} : { share: step.share }),
      ...scaling,
      bytesSent: step.bytesSent,
      ...(copied === undefined ? {} : { bytesToDevice: copied.toDevice, bytesFromDevice: copied.fromDevice }),
      channels: this.#peers.transportCounts(),
      ...(linksJson === this.#reportedLinks ? {} : { links }),
      computeMs: w.computeMs / w.steps,
      exchangeMs: w.exchangeMs / w.steps,
      dataWaitMs: w.dataWaitMs / w.steps,
      saveMs: w.saveMs / w.steps,
      ...(stageWaitMs === undefined ? {} : { stage: this.#run.part!.index, stageWaitMs: (stageWaitMs - w.stageWaitMs) / w.steps }),
      ...(w.updateMs > 0 ? { updateMs: w.updateMs / w.steps } : {}),
      ...(w.aheadMs > 0 ? { aheadMs: w.aheadMs / w.steps } : {}),
      time: Date.now()
    })
    this.#reportedLinks = linksJson
    this.#window = emptyWindow(stageWaitMs)
  }

  /** @see SpeedMeter.fixedMs */
  get fixedMs(): number {
    return this.#meter.fixedMs
  }

  epoch(epoch: number, committed: number, duplicated: number): void {
    this.event({ type: 'epoch', job: this.#run.job.job, epoch: this.#earlierEpochs + epoch, committed, duplicated })
  }

  /** Events count the epochs of all stages of a script. */
  get #earlierEpochs(): number {
    return this.#run.job.script?.stage?.epochs ?? 0
  }

  evaluation(epoch: number, step: number, evaluation: Evaluation | undefined, worstLocalAccuracy?: number): void {
    if (evaluation === undefined) return
    const first = this.#run.initialLoss
    if (!this.#warnedOfLoss && first !== undefined && evaluation.loss > SUSPICIOUS_GROWTH * Math.max(Math.abs(first), 1)) {
      this.#warnedOfLoss = true
      const growth = `the test loss at step ${step} is ${evaluation.loss.toPrecision(3)}, but training began at ${first.toPrecision(3)}`
      this.warn(`${growth}; the run may be diverging, so consider a lower --lr and an earlier checkpoint`)
    }
    if (evaluation.accuracy !== undefined) this.latest.score = { step, accuracy: evaluation.accuracy }
    this.latest.tested = { step, loss: evaluation.loss }
    const local = worstLocalAccuracy === undefined ? {} : { worstLocalAccuracy }
    this.event({ type: 'evaluation', job: this.#run.job.job, epoch, step, ...evaluation, ...local })
  }

  /** Passes a script's latest score on to the job's status. */
  scored(score: Score | undefined): void {
    if (score !== undefined && Number.isFinite(score.value)) this.latest.scriptScore = score
  }

  /** Adds a warning to the job's log. */
  warn(message: string): void {
    this.event({ type: 'log', level: 'warn', message, node: this.#node.peer })
  }

  /** @see NodeClient.missedFiles */
  get missedFiles(): string | undefined {
    return this.#node.missedFiles()
  }

  /** Fails the job, because its result would not be that of plain Python. It only warns if the user has accepted that. */
  difference(message: string): void {
    if (this.#run.job.spec.acceptDifferences) this.warn(message)
    else this.failed(new InvalidParametersError(differenceMessage(message)))
  }

  info(message: string): void {
    this.event({ type: 'log', level: 'info', message, node: this.#node.peer })
  }

  event(event: JobEvent): void {
    if (this.#queued.length >= MAX_QUEUED_EVENTS) this.#queued.shift()
    this.#queued.push(event)
    this.#flushing ??= this.#flush().finally(() => {
      this.#flushing = undefined
    })
  }

  /** Whether a script has failed at a point where its state may hold a part of a step. */
  get isScriptTorn(): boolean {
    const { script } = this.#run.engine
    return this.#failedPermanently && script !== undefined && script.undone === undefined
  }

  /** Whether the trainer has failed in a way that a restart would not mend. */
  get hasFailed(): boolean {
    return this.#failedPermanently
  }

  /** The mean training loss of the latest epoch. It is the result of a job without a test split. */
  get trainingLoss(): number | undefined {
    const { sum, samples } = this.#epochLoss
    return samples > 0 ? sum / samples : this.latest.work?.loss
  }

  /** Whether a job that only times its steps has taken enough of them. */
  get hasTimedEnough(): boolean {
    return this.#run.finished || this.#meter.hasEnough
  }

  /** Tells the node that the job is done, after the last events. */
  async finished(outcome: Omit<Extract<WorkerNotice, { type: 'finished' }>, 'type'>): Promise<void> {
    this.#reportEnd(outcome.samples)
    await this.#flushing
    await this.#node.notify({ type: 'finished', ...outcome })
  }

  #reportEnd(samples: number): void {
    const { engine, job, part } = this.#run
    const outsideMs = engine.script?.outsideMs
    if (outsideMs === undefined || part !== undefined) return
    const stage = job.script?.stage?.number ?? 0
    const speed: EndReport = { format: REPORT_FORMAT, submitted: job.submitted, ended: Date.now(), stage, samples, outsideMs }
    this.event({ type: 'log', level: 'debug', message: 'measured its script', node: this.#node.peer, speed })
  }

  /**
   * Reports that the trainer cannot continue. An error that every trainer would hit fails the job; any other restarts this trainer. So does
   * the divergence of a replica that is cut off, because the other replicas may be healthy. A device that is too small leaves the job.
   *
   * @param pass - set for an error in a forward and backward pass. It says whether the others would compute the same samples.
   */
  failed(error: Error, pass?: { othersRepeat: boolean }): void {
    if (this.#failedPermanently) return
    // Python has found that this node differs from the others, which a restart would not change.
    if (error instanceof NotFoundError && this.#run.engine.script !== undefined && this.#run.part === undefined) {
      this.stayOut(`${this.#node.slot} stays out of the job, because ${error.message}`)
      return
    }
    const permanent = this.#run.divergence.error ?? (error instanceof InvalidParametersError ? error : undefined)
    this.#failedPermanently = permanent !== undefined
    this.hasFullDisk = permanent !== undefined && blamesFullDisk(permanent)
    const isolation = isDivergence(permanent?.message) ? this.onDiverged?.() : undefined
    const restart = (message: string) => this.#node.notify({ type: 'failed', message, mends: 'restart' })
    let sending: Promise<void>
    if (permanent === undefined && isOutOfMemory(error)) sending = this.#giveUpSmallDevice(error)
    else if (permanent === undefined) sending = restart(error.message)
    else if (isolation === 'cut off') sending = restart(`the trainer is cut off from the others, so only it restarts: ${permanent.message}`)
    else sending = this.#failJob(permanent, isolation === 'alone', this.#stepErrorOf(permanent, pass))
    sending.catch(cause => this.#logger.error(`could not report this trainer's failure to its node (${cause.message}): ${error.message}`))
  }

  /** Leaves the job to the other trainers, with a warning. */
  stayOut(message: string): void {
    this.#failedPermanently = true
    this.#node
      .notify({ type: 'failed', message, mends: 'elsewhere', isWarning: true })
      .catch(cause => this.#logger.info(`the node did not confirm that this trainer stays out: ${cause.message}`))
  }

  /** The run has already tried smaller batches, so a restart would not help. */
  #giveUpSmallDevice(error: Error): Promise<void> {
    const remedy = 'use a GPU with more free memory, a smaller model or shorter samples'
    return this.giveUpDevice(`${this.#node.slot} is too small for this job: ${error.message}; ${remedy}`)
  }

  /** Leaves the job to other devices. If there are too few, it fails with this message. */
  async giveUpDevice(message: string): Promise<void> {
    this.#failedPermanently = true
    await this.checkpointsWritten()
    await this.#flushing
    await this.#node.notify({ type: 'failed', message, mends: 'elsewhere', certain: true })
  }

  /** Only code that the others repeat can show that an exception is no mistake of the script. Anywhere else, its type must show that. */
  #stepErrorOf(error: Error, pass: { othersRepeat: boolean } | undefined): StepError | undefined {
    const run = this.#run
    if (this.hasFullDisk) return { step: run.progress.step, mayBeLocal: true, isDiskFull: true }
    if (run.divergence.error !== undefined || !(pass || isException(error)) || run.finished) return undefined
    return { step: run.progress.step, mayBeLocal: pass?.othersRepeat ? isException(error) : isSystemException(error) }
  }

  async #failJob({ message }: Error, alone: boolean, inStep: StepError | undefined): Promise<void> {
    // The node ends the trainer when the job fails, so a checkpoint in progress and the last metrics have to reach it first.
    await this.checkpointsWritten()
    await this.#flushing
    await this.#node.notify({ type: 'failed', message, mends: 'nothing', ...(alone && { alone }), ...(inStep && { inStep }) })
  }

  async #flush(): Promise<void> {
    // Waiting for one turn of the event loop puts simultaneous events into the same batch.
    await new Promise(resolve => setImmediate(resolve))
    while (this.#queued.length > 0) {
      const events = this.#queued.splice(0, 256)
      try {
        await this.#node.notify({ type: 'events', events })
      } catch (error) {
        this.#logger.warn(`${events.length} events were lost: ${error instanceof Error ? error.message : error}`)
      }
    }
  }
}
