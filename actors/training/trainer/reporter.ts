import { InvalidParametersError, type Logger } from '../../../common/index.ts'
import type { Score, Work } from '../../jobs/records.ts'
import type { Handle } from '../../runtime/index.ts'
import type { CheckpointExtra } from '../checkpoint/saved-run.ts'
import type { JobEvent } from '../service-types.ts'
import type { Evaluation, TrainerNotice } from './definition.ts'
import type { EvaluatorCalls } from './evaluator.ts'
import type { TrainingRun } from './run.ts'
import { SerialQueue } from './serial-queue.ts'

/** When more events than this wait to be sent to the node, the oldest are dropped. */
const MAX_QUEUED_EVENTS = 4096
/** A test loss of this many times the first training loss gives a warning. */
const SUSPICIOUS_GROWTH = 10

/** The metrics of one applied step. */
export interface AppliedStep {
  rank: number
  epoch: number
  step: number
  /** The samples that the whole job has committed, as far as this trainer knows. */
  samples: number
  loss: number
  /** The samples that this trainer processed in this step. */
  trained: number
  computeMs: number
  /** The time spent on the exchange after the backward pass ended. */
  exchangeMs: number
  /** The time that the optimizer took, if it is measured separately. */
  updateMs?: number
  /** How long the exchange overlapped with the backward pass. */
  aheadMs?: number
  bytesSent: number
  staleness?: number
  /** Whether the step ends an epoch, a ledger range or the run. It is logged regardless of `logEvery`, so that short runs log something. */
  last: boolean
}

/** Reports a trainer's metrics, results and failures to its node, and writes its checkpoints and final model. Events are batched. */
export class Reporter {
  readonly #run: TrainingRun
  readonly #evaluator: Handle<EvaluatorCalls>
  readonly #self: string
  readonly #node: string
  readonly #channels: () => Record<string, number>
  readonly #send: (notice: TrainerNotice) => Promise<unknown>
  readonly #loadInitialState: (checkpoint?: string, signal?: AbortSignal) => Promise<void>
  readonly #logger: Logger
  #queued: JobEvent[] = []
  #warnedOfLoss = false
  #flushing: Promise<void> | undefined
  #failedPermanently = false
  readonly #writing = new SerialQueue()
  #window = { trained: 0, computeMs: 0, exchangeMs: 0, updateMs: 0, aheadMs: 0, steps: 0, since: performance.now() }
  /** The latest metrics and accuracy, which each heartbeat passes on to the coordinator. */
  readonly latest: { work?: Work; score?: Score } = {}

  constructor(init: {
    run: TrainingRun
    evaluator: Handle<EvaluatorCalls>
    self: string
    /** The node that supervises this trainer. */
    node: string
    /** Returns the number of open channels for each transport. */
    channels(): Record<string, number>
    send(notice: TrainerNotice): Promise<unknown>
    loadInitialState(checkpoint?: string, signal?: AbortSignal): Promise<void>
    logger: Logger
  }) {
    this.#run = init.run
    this.#evaluator = init.evaluator
    this.#self = init.self
    this.#node = init.node
    this.#channels = init.channels
    this.#send = init.send
    this.#loadInitialState = init.loadInitialState
    this.#logger = init.logger
    init.run.divergence.onDiverged = error => this.failed(error)
    init.run.divergence.onSkipped = message => this.warn(message)
  }

  /** Loads the given checkpoint of this job or, by default, the state that the job started from. */
  loadInitialState(checkpoint?: string, signal?: AbortSignal): Promise<void> {
    return this.#loadInitialState(checkpoint, signal)
  }

  /** Evaluates parameters on the test set. */
  evaluate(parameters: Float32Array, signal: AbortSignal): Promise<Evaluation> {
    return this.#evaluator.call('evaluate', parameters, { signal })
  }

  applied(step: AppliedStep): void {
    const w = this.#window
    w.trained += step.trained
    w.computeMs += step.computeMs
    w.exchangeMs += step.exchangeMs
    w.updateMs += step.updateMs ?? 0
    w.aheadMs += step.aheadMs ?? 0
    w.steps++
    if (step.step % this.#run.job.spec.logEvery !== 0 && !step.last) return
    const elapsed = Math.max(performance.now() - w.since, 1e-3)
    const work = { samples: step.samples, loss: step.loss, samplesPerSecond: (w.trained / elapsed) * 1000 }
    this.latest.work = work
    this.event({
      type: 'metrics',
      job: this.#run.job.job,
      trainer: this.#self,
      rank: step.rank,
      step: step.step,
      epoch: step.epoch,
      ...work,
      ...(step.staleness === undefined ? {} : { staleness: step.staleness }),
      bytesSent: step.bytesSent,
      channels: this.#channels(),
      computeMs: w.computeMs / w.steps,
      exchangeMs: w.exchangeMs / w.steps,
      ...(w.updateMs > 0 ? { updateMs: w.updateMs / w.steps } : {}),
      ...(w.aheadMs > 0 ? { aheadMs: w.aheadMs / w.steps } : {}),
      time: Date.now()
    })
    this.#window = { trained: 0, computeMs: 0, exchangeMs: 0, updateMs: 0, aheadMs: 0, steps: 0, since: performance.now() }
  }

  epoch(epoch: number, committed: number, duplicated: number): void {
    this.event({ type: 'epoch', job: this.#run.job.job, epoch, committed, duplicated })
  }

  evaluation(epoch: number, step: number, evaluation: Evaluation, worstLocalAccuracy?: number): void {
    const first = this.#run.initialLoss
    if (!this.#warnedOfLoss && first !== undefined && evaluation.loss > SUSPICIOUS_GROWTH * Math.max(Math.abs(first), 1)) {
      this.#warnedOfLoss = true
      const growth = `the test loss at step ${step} is ${evaluation.loss.toPrecision(3)}, but training began at ${first.toPrecision(3)}`
      this.warn(`${growth}; the run may be diverging, so consider a lower --lr and an earlier checkpoint`)
    }
    if (evaluation.accuracy !== undefined) this.latest.score = { step, accuracy: evaluation.accuracy }
    this.event({
      type: 'evaluation',
      job: this.#run.job.job,
      epoch,
      step,
      ...(evaluation.accuracy === undefined ? {} : { accuracy: evaluation.accuracy }),
      loss: evaluation.loss,
      ...(worstLocalAccuracy === undefined ? {} : { worstLocalAccuracy })
    })
  }

  /** Adds a warning to the job's log. */
  warn(message: string): void {
    this.event({ type: 'log', level: 'warn', message, node: this.#node })
  }

  event(event: JobEvent): void {
    if (this.#queued.length >= MAX_QUEUED_EVENTS) this.#queued.shift()
    this.#queued.push(event)
    this.#flushing ??= this.#flush().finally(() => {
      this.#flushing = undefined
    })
  }

  /** Writes a checkpoint and announces it to the node. Writes are serialized, because two checkpoints of one step use the same files. */
  checkpoint(extra: CheckpointExtra): Promise<{ name: string; step: number }> {
    return this.#writing.do(async () => {
      const { name, step, files } = await this.#run.checkpoint(extra)
      await this.#send({ type: 'files', names: files })
      this.event({ type: 'checkpoint', job: this.#run.job.job, step, name })
      return { name, step }
    })
  }

  /** Writes the trained model and notifies the node that the run has finished. */
  async finish(parameters: Float32Array, evaluation: Evaluation, samples = this.#run.samples): Promise<void> {
    const names = await this.#evaluator.call('exportModel', { parameters, evaluation })
    await this.#send({ type: 'files', names })
    await this.#flushing
    const { step } = this.#run.progress
    await this.#send({ type: 'finished', ...evaluation, samples, step })
  }

  /** Reports that the trainer cannot continue. An error that every trainer would hit fails the job; any other restarts this trainer. */
  failed(error: Error): void {
    if (this.#failedPermanently) return
    const permanent = this.#run.divergence.error ?? (error instanceof InvalidParametersError ? error : undefined)
    this.#failedPermanently = permanent !== undefined
    const sending =
      permanent === undefined ? this.#send({ type: 'failed', message: error.message, mends: 'restart' }) : this.#failJob(permanent)
    sending.catch(cause => this.#logger.error(`could not report this trainer's failure to its node (${cause.message}): ${error.message}`))
  }

  async #failJob({ message }: Error): Promise<void> {
    // The node ends the trainer when the job fails, so a checkpoint in progress and the last metrics have to reach it first.
    await this.#writing.do(async () => {})
    await this.#flushing
    await this.#send({ type: 'failed', message, mends: 'nothing' })
  }

  async #flush(): Promise<void> {
    // Waiting for one turn of the event loop puts simultaneous events into the same batch.
    await new Promise(resolve => setImmediate(resolve))
    while (this.#queued.length > 0) {
      const events = this.#queued.splice(0, 256)
      try {
        await this.#send({ type: 'events', events })
      } catch (error) {
        this.#logger.warn(`${events.length} events were lost: ${error instanceof Error ? error.message : error}`)
      }
    }
  }
}
