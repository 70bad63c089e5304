/*
 * The training loop of asynchronous strategies, such as gossip and parameter servers. Trainers never wait at a barrier. The loop is driven
 * by two state machines: the sample ledger decides what to train on, and the strategy decides when to compute, exchange and apply.
 *
 * `begin` loads the initial state, connects to the other trainers and starts both. One step then runs as follows:
 *
 * 1. The ledger assigns this trainer a range of samples, which `#onLedgerDecision` stores. A range usually lasts for several steps.
 * 2. The strategy emits `compute`, and `StrategyExecutor` calls `#compute`. Without a range, that sends `idle` and is repeated once there
 *    is one.
 * 3. `#compute` reads the next batch of the range (`TrainingRun.read`), runs the forward and backward pass (`TrainingRun.compute`) and
 *    sends `gradients` to the strategy.
 * 4. The strategy exchanges gradients or parameters with other trainers, through the transfers of `StrategyExecutor` and through `message`.
 *    Depending on the strategy, this happens before, after or alongside step 5.
 * 5. The strategy emits `apply`. `#apply` takes the optimizer step (`TrainingRun.apply`), or only counts the step if the strategy updates
 *    the parameters itself. It commits the range to the ledger if this was its last batch, and reports metrics (`Reporter.applied`).
 * 6. `#atStepBoundary` starts `#checkpointAndEvaluate` if anything is due. That runs in the background, and the loop continues at step 2.
 *
 * When the ledger has finished the last epoch, `#finish` averages the replicas (`collectModel`) and writes the model (`Reporter.finish`).
 */
import { AbortedError, pause } from '../../../../common/index.ts'
import { evaluatorOf } from '../../../jobs/coordinator/group.ts'
import { committedSamples, encodeLedger, type Ledger, sampleCounts } from '../../../jobs/ledger/index.ts'
import { type Progress, samplesOf } from '../../../jobs/records.ts'
import type { CheckpointExtra, SavedRun } from '../../checkpoint/saved-run.ts'
import { samplesPerStep } from '../../job/records.ts'
import { STRATEGY_STATE_VERSION, strategyNamed } from '../../strategies/index.ts'
import { resizeArenas, TAIL } from '../arenas.ts'
import type { TrainerMessage } from '../network/messages.ts'
import type { PeerAddress } from '../network/peers.ts'
import { EpochReports } from './epoch-reports.ts'
import { collectModel, minAccuracy, sendReplica } from './final-model.ts'
import { JobSteps, stepsTaken } from './job-steps.ts'
import { type LedgerDecision, LedgerExecutor, ledgerOf } from './ledger-executor.ts'
import { BoundaryTasks, type Due } from './step-boundaries.ts'
import { StrategyExecutor } from './strategy-executor.ts'
import type { SessionInit } from './synchronous.ts'

/** An asynchronous job has only one generation, because its trainers need no consensus on membership. */
const GENERATION = 1
/** How long a trainer waits for channels to all others before its first step. */
const CONNECT_TIMEOUT_MS = 10_000
/** How long a trainer waits for the updates that are in flight when the last epoch ends. */
const DRAIN_TIMEOUT_MS = 3000
/** How long a trainer that leaves may take to finish its range. The rest of the time that its node allows is needed for the handover. */
const FINISH_RANGE_TIMEOUT_MS = 5000

interface Range {
  epoch: number
  range: number
  /** The next position to train on. */
  next: number
  end: number
}

/** Runs an asynchronous job on one trainer. It takes local steps on ranges from the ledger and exchanges updates with the live trainers. */
export class AsynchronousSession {
  readonly #init: SessionInit
  readonly #founders: string[]
  readonly #ended = new AbortController()
  readonly #executor: StrategyExecutor
  readonly #ledger: Ledger
  readonly #ledgerExecutor: LedgerExecutor
  readonly #known = new Map<string, PeerAddress>()
  readonly #steps = new JobSteps()
  readonly #epochReports: EpochReports
  readonly #stepsTaken: () => number
  #range: Range | undefined
  /** The step that the strategy requested while the ledger had no range to assign. */
  #waitingStep: number | undefined
  #computing = false
  #lastBatchSize = 0
  #computeMs = 0
  #lastStepAt = 0
  #staleness: number | undefined
  #started = false
  #leaving = false
  #boundaryTasks: BoundaryTasks | undefined
  #final: { round: number; weights: Map<string, (weight: number) => void> } | undefined

  constructor(init: SessionInit, founders: string[], saved?: SavedRun) {
    this.#init = init
    this.#founders = founders
    const { run } = init
    const { spec } = run.job
    this.#ledger = ledgerOf(run, saved)
    this.#epochReports = new EpochReports(this.#ledger, (...counts) => init.reporter.epoch(...counts))
    this.#stepsTaken = stepsTaken(spec, founders.length, () => samplesOf(this.progress(), run.dataset.train.count), saved)
    this.#ledgerExecutor = new LedgerExecutor(init, this.#ledger, effect => this.#onLedgerDecision(effect))
    const strategy = strategyNamed(spec.strategy)
    const options = spec.strategyOptions ?? {}
    // The strategy's saved state belongs to the checkpoint's parameters, which a joining trainer does not load.
    const restored = this.founder && saved?.strategy.name === strategy.name
    const state = restored ? strategy.restore(options, saved.strategy) : strategy.create(options)
    resizeArenas(
      run.arenas,
      strategy.arenas(state, {
        size: run.arenas.parameters.length,
        tail: TAIL,
        optimizer: run.arenas.optimizer.length,
        members: founders.map(trainer => ({ trainer })),
        statistics: run.training.state.total
      })
    )
    this.#executor = new StrategyExecutor(strategy, state, {
      clock: init.clock,
      random: init.random,
      logger: init.logger,
      arenas: run.arenas,
      channel: trainer => init.peers.channel(trainer),
      compute: (_, step) => this.#compute(step),
      apply: (_, scale) => this.#apply(scale),
      message: (to, body) => init.peers.send(to, { type: 'strategy', generation: GENERATION, body }),
      report: (name, value) => {
        if (name === 'staleness') this.#staleness = value
      },
      fault: (trainer, error) => init.logger.debug(`a transfer with ${trainer} failed: ${error.message}`)
    })
  }

  /** Whether this trainer is one of the initial members, which all start from the same parameters. */
  get founder(): boolean {
    return this.#founders.includes(this.#init.self)
  }

  /** Whether this trainer has parameters. A joining trainer has none until a neighbour sends them. */
  get holdsState(): boolean {
    return this.#started && this.#init.run.initialised
  }

  /** Whether this trainer is computing a step or assembling the final model. */
  get busy(): boolean {
    return this.#computing || this.#final !== undefined
  }

  /** The samples in all ranges that this trainer knows to be finished. */
  get samples(): number {
    return committedSamples(this.#ledger)
  }

  async begin(): Promise<void> {
    const { run, self, reporter } = this.#init
    const rank = this.#founders.indexOf(self)
    // Initial members load the same parameters. A joining trainer receives a neighbour's before its first step.
    if (rank >= 0) await reporter.loadInitialState()
    await this.#connect()
    // A joining trainer continues the learning rate schedule of the others.
    if (rank < 0) run.progress = { ...run.progress, step: this.#steps.furthest }
    if (this.#ended.signal.aborted) return
    this.#started = true
    this.#lastStepAt = this.#init.clock.now()
    const perform = (due: Due, epoch?: number) => this.#checkpointAndEvaluate(due, epoch).catch(error => this.#failed(error))
    this.#boundaryTasks = new BoundaryTasks(run.job.spec, rank >= 0 && run.progress.step === 0 ? -1 : run.progress.step, perform)
    this.#atStepBoundary()
    this.#ledgerExecutor.event({ type: 'start', alive: this.#alive(), joining: rank < 0 })
    this.#executor.start(
      {
        job: run.job.job,
        generation: GENERATION,
        self,
        members: this.#founders.map(trainer => ({ trainer })),
        rank,
        size: run.arenas.parameters.length,
        tail: TAIL,
        optimizer: run.arenas.optimizer.length,
        statistics: run.training.state.total
      },
      // The strategy counts only this trainer's own steps, and a joining trainer has taken none.
      rank < 0 ? 0 : run.progress.step
    )
    this.#notifyPeersChanged([])
  }

  /**
   * Waits for channels to the other trainers. Without them this trainer would act as one side of a partition: it would train ranges that
   * others train too, and own all shards, whose updates are discarded when the sides meet.
   */
  async #connect(): Promise<void> {
    const { peers, logger } = this.#init
    const signal = AbortSignal.any([this.#ended.signal, AbortSignal.timeout(CONNECT_TIMEOUT_MS)])
    await peers.connect([...this.#known.values()], signal).catch(() => logger.debug('starting without channels to some trainers'))
  }

  /** Updates the live trainers and the step of the furthest one. Call it with every heartbeat reply. */
  peers(peers: readonly PeerAddress[], step: number): void {
    this.#steps.setFurthest(step)
    // This is counted even while another trainer writes the checkpoints, because the furthest one may be dead when this one takes over.
    if (this.#started) this.#steps.count(this.#init.run.progress.step)
    const { self } = this.#init
    const listed = new Map(peers.filter(p => p.trainer !== self).map(p => [p.trainer, p]))
    const dead = [...this.#known.keys()].filter(p => !listed.has(p))
    const joined = [...listed.keys()].some(p => !this.#known.has(p))
    for (const peer of dead) this.#known.delete(peer)
    for (const [peer, address] of listed) this.#known.set(peer, address)
    if (dead.length > 0 || joined) {
      this.#warnOfLoss(dead)
      this.#init.peers.allow(this.#known.keys())
      this.#notifyPeersChanged(dead)
    }
    for (const address of listed.values()) this.#init.peers.dial(address, this.#ended.signal)
  }

  /** Warns the user, because the ledger cannot know how far a lost trainer got or which of its updates had reached the others. */
  #warnOfLoss(dead: string[]): void {
    const lost = dead.filter(trainer => this.#ledgerExecutor.isBusy(trainer)).length
    if (lost === 0) return
    // Only one trainer warns. It must have trained already, because a joining trainer may never have heard from the lost ones.
    const { run, self, reporter } = this.#init
    const witnesses = this.#alive().filter(trainer => this.#ledger.indices.has(trainer))
    if ((evaluatorOf(run.job.job, witnesses) ?? self) !== self) return
    reporter.warn(
      `${lost === 1 ? 'a trainer was' : `${lost} trainers were`} lost while training: ` +
        `up to ${lost * this.#ledger.spec.rangeSize} samples ` +
        'may be applied twice, and samples whose updates had not reached another trainer count as committed but are not in the model'
    )
  }

  channelChanged(peer: string): void {
    this.#notifyPeersChanged([])
    const address = this.#known.get(peer)
    if (address !== undefined) this.#init.peers.dial(address, this.#ended.signal)
  }

  message(from: string, message: TrainerMessage): void {
    // After the end the ledger stays as it is, because a last checkpoint may have been written from it.
    if (!this.#started || this.#ended.signal.aborted) return
    switch (message.type) {
      case 'strategy':
        this.#executor.event({ type: 'message', from, body: message.body })
        break
      case 'ledger':
        this.#ledgerExecutor.event({ type: 'message', from, body: message.body })
        break
      case 'final':
        void this.#sendReplica(from, message.round)
        break
      case 'weight':
        if (this.#final?.round === message.round) this.#final.weights.get(from)?.(message.weight)
        break
    }
  }

  progress(): Progress {
    const ledger = this.#ledger
    const epoch = ledger.low
    return { step: this.#init.run.progress.step, epoch, position: epoch < ledger.spec.epochs ? sampleCounts(ledger, epoch).committed : 0 }
  }

  /** Returns the fields that this session adds to a checkpoint's manifest. */
  checkpoint(): CheckpointExtra {
    return {
      ...this.progress(),
      step: this.#steps.count(this.#init.run.progress.step),
      taken: this.#stepsTaken(),
      strategy: { name: this.#init.run.job.spec.strategy, version: STRATEGY_STATE_VERSION, ...(this.#executor.checkpoint() as object) },
      ledger: Buffer.from(encodeLedger(this.#ledger, true)).toString('base64')
    }
  }

  /**
   * Finishes the current range and then hands over what only this trainer holds. Another trainer would start an unfinished range from
   * its beginning, so its first samples would be applied twice.
   */
  async leave(): Promise<void> {
    const { clock } = this.#init
    const { signal } = this.#ended
    this.#leaving = true
    const deadline = clock.now() + FINISH_RANGE_TIMEOUT_MS
    while (this.#range !== undefined && !signal.aborted && clock.now() < deadline) {
      // The pause fails only when the session ends, which also ends the loop.
      await pause(clock, 10, signal).catch(() => {})
    }
    this.#ledgerExecutor.event({ type: 'leave' })
    await this.#executor.settle('leave', signal)
  }

  /** Permanently ends the session. When it returns, no update is applied any more. */
  end(): void {
    this.#executor.freeze()
    this.#ledgerExecutor.end()
    this.#ended.abort(new AbortedError('the run has ended on this trainer'))
  }

  #alive(): string[] {
    return [this.#init.self, ...this.#known.keys()]
  }

  #notifyPeersChanged(dead: string[]): void {
    if (!this.#started) return
    this.#ledgerExecutor.event({ type: 'peers', alive: this.#alive() })
    const connected = this.#alive().filter(p => p === this.#init.self || this.#init.peers.channel(p) !== undefined)
    this.#executor.event({ type: 'peers', alive: connected, dead })
  }

  #onLedgerDecision(effect: LedgerDecision): void {
    switch (effect.type) {
      case 'train':
        if (this.#leaving) break
        this.#range = { epoch: effect.epoch, range: effect.range, next: effect.start, end: effect.end }
        if (this.#waitingStep !== undefined) this.#compute(this.#waitingStep)
        break
      case 'complete':
        this.#epochOver(effect.epoch)
        break
      case 'finished':
        void this.#finish().catch(error => this.#failed(error))
        break
    }
  }

  /** Returns the number of samples in one local step. */
  #batchSize(): number {
    const { spec } = this.#init.run.job
    return samplesPerStep(spec) ?? Math.max(1, Math.ceil(spec.globalBatch! / this.#alive().length))
  }

  #compute(step: number): void {
    const { run } = this.#init
    const range = this.#range
    // A strategy requests gradients only once it has parameters.
    run.initialised = true
    if (this.#computing) return
    if (range === undefined) {
      this.#waitingStep = step
      this.#executor.event({ type: 'idle', generation: GENERATION, step })
      return
    }
    this.#computing = true
    this.#waitingStep = undefined
    const end = Math.min(range.next + this.#batchSize(), range.end)
    const batch = run.read(range.epoch, range.next, end)
    range.next = end
    this.#lastBatchSize = batch.count
    run.compute(batch, undefined, this.#ended.signal).then(
      outcome => {
        this.#computing = false
        if (this.#ended.signal.aborted) return
        this.#computeMs = outcome.computeMs
        this.#executor.event({ type: 'gradients', generation: GENERATION, step, samples: outcome.denominator, rate: run.rate() })
      },
      error => this.#failed(error)
    )
  }

  #apply(scale: number): void {
    const { run, self, clock, reporter, peers } = this.#init
    const { lossSum, denominator } = run.tail()
    run.apply(scale)
    const range = this.#range
    if (range !== undefined && range.next >= range.end) {
      this.#range = undefined
      this.#ledgerExecutor.event({ type: 'trained', epoch: range.epoch, range: range.range })
    }
    run.progress = this.progress()
    const now = clock.now()
    reporter.applied({
      rank: this.#alive().sort().indexOf(self),
      epoch: range?.epoch ?? 0,
      step: run.progress.step,
      samples: this.samples,
      loss: denominator > 0 ? lossSum / denominator : 0,
      trained: this.#lastBatchSize,
      computeMs: this.#computeMs,
      exchangeMs: Math.max(0, now - this.#lastStepAt - this.#computeMs),
      bytesSent: peers.bytesSent([...this.#known.keys()]),
      last: this.#range === undefined || run.finished,
      ...(this.#staleness === undefined ? {} : { staleness: this.#staleness })
    })
    this.#lastStepAt = now
    this.#atStepBoundary()
  }

  #isEvaluator(): boolean {
    return evaluatorOf(this.#init.run.job.job, this.#alive()) === this.#init.self
  }

  #epochOver(epoch: number): void {
    // The trainer that finishes the run handles the last epoch. Epochs that ended before this trainer joined were handled by others.
    if (epoch === this.#ledger.spec.epochs - 1 || this.#ledgerExecutor.joining) return
    if (this.#isEvaluator()) this.#epochReports.report(epoch)
    this.#boundaryTasks?.epochOver(epoch)
    this.#atStepBoundary()
  }

  /** The check is deferred until the strategy's pending effects have run, so that its state matches the parameters in a checkpoint. */
  #atStepBoundary(): void {
    const { run } = this.#init
    queueMicrotask(() => {
      // A joining trainer has nothing to evaluate before its first step.
      if (run.initialised && !this.#ended.signal.aborted) this.#boundaryTasks?.after(run.progress.step)
    })
  }

  async #checkpointAndEvaluate(due: Due, endedEpoch?: number): Promise<void> {
    const { run, reporter } = this.#init
    if (!this.#isEvaluator()) return
    if (due.checkpoint) await reporter.checkpoint(this.checkpoint())
    if (!due.evaluate || this.#ended.signal.aborted) return
    const epoch = endedEpoch ?? this.#ledger.low
    reporter.evaluation(epoch, run.progress.step, await reporter.evaluate(run.arenas.parameters, this.#ended.signal))
  }

  /**
   * Finishes the run after the last epoch. The evaluator collects the replicas of all live trainers and writes their weighted mean. Every
   * trainer drains its strategy right away, because an update sent to a trainer whose replica was already collected would be lost.
   */
  async #finish(): Promise<void> {
    const { run, reporter, clock } = this.#init
    const { signal } = this.#ended
    const tasks = this.#boundaryTasks
    this.#boundaryTasks = undefined
    await tasks?.idle()
    await this.#executor.settle('drain', signal, DRAIN_TIMEOUT_MS)
    for (let round = 1; !signal.aborted; round++) {
      // The other trainers keep waiting, because the next one in order takes over if the evaluator dies.
      if (!this.#isEvaluator()) {
        // The pause rejects only when the session ends, which also ends the loop.
        await pause(clock, 200, signal).catch(() => {})
        continue
      }
      await this.#executor.settle('drain', signal, DRAIN_TIMEOUT_MS)
      const weights = new Map<string, (weight: number) => void>()
      this.#final = { round, weights }
      let worst: number | undefined = 1
      const model = await collectModel({
        ...this.#init,
        round,
        weight: this.#weight(),
        peers: [...this.#known.keys()],
        channels: this.#init.peers,
        weights,
        onReplica: async local => {
          worst = minAccuracy(worst, (await reporter.evaluate(local, signal)).accuracy)
        },
        signal
      })
      // If every trainer that had parameters has died, the coordinator makes the others start over.
      if (model === undefined) continue
      const { replicas, missing } = model
      if (missing > 0) reporter.warn(`the final model averages ${replicas} of ${replicas + missing} replicas; the others did not arrive`)
      run.arenas.parameters.set(model.mean)
      this.#epochReports.reportAll()
      await reporter.checkpoint(this.checkpoint())
      const evaluation = await reporter.evaluate(model.mean, signal)
      const { epochs } = this.#ledger.spec
      reporter.evaluation(epochs - 1, run.progress.step, evaluation, minAccuracy(worst, evaluation.accuracy))
      await reporter.finish(model.mean, evaluation, this.samples)
      return
    }
  }

  async #sendReplica(to: string, round: number): Promise<void> {
    const { peers, run } = this.#init
    await this.#executor.settle('drain', this.#ended.signal, DRAIN_TIMEOUT_MS)
    if (!this.#ended.signal.aborted)
      await sendReplica({ to, round, weight: this.#weight(), parameters: run.arenas.parameters, channels: peers })
  }

  /** Returns the weight of this trainer's replica in the final model, or 0 if it has not received parameters yet. */
  #weight(): number {
    if (!this.holdsState) return 0
    return (this.#executor.checkpoint() as { weight?: number } | undefined)?.weight ?? 1
  }

  #failed(error: Error): void {
    if (!this.#ended.signal.aborted) this.#init.reporter.failed(error)
  }
}
