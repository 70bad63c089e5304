import { AbortedError, pause } from '../../../../common/index.ts'
import type { CheckpointExtra, SavedRun } from '../../checkpoint/saved-run.ts'
import { evaluatorOf } from '../../job/group.ts'
import { type Progress, samplesAStep, samplesOf } from '../../job/records.ts'
import { committedSamples, encodeLedger, figures, type Ledger } from '../../ledger/index.ts'
import { STRATEGY_STATE_VERSION, strategyNamed } from '../../strategies/index.ts'
import { resizeArenas, TAIL } from '../arenas.ts'
import type { TrainerMessage } from '../network/messages.ts'
import type { PeerAddress } from '../network/peers.ts'
import { EpochAccounts } from './epoch-reports.ts'
import { collectModel, giveModel, lower } from './final-model.ts'
import { JobSteps, stepsTaken } from './job-steps.ts'
import { type LedgerDecision, LedgerExecutor, ledgerOf } from './ledger-executor.ts'
import { Borders, type Due } from './step-boundaries.ts'
import { StrategyExecutor } from './strategy-executor.ts'
import type { SessionInit } from './synchronous.ts'

/** An asynchronous job has one generation: nobody has to agree on who takes part. */
const GENERATION = 1
/** How long a trainer waits for channels to all others before its first step, in milliseconds. */
const CONNECT_PATIENCE = 10_000
/** What is on its way when the epochs are over is waited for so long, ms. */
const DRAIN_PATIENCE = 3000
/** How long a trainer that leaves may take to finish its range. The rest of the time that its node allows is needed for the handover. */
const FINISH_RANGE_TIMEOUT_MS = 5000

interface Range {
  epoch: number
  range: number
  /** Next position to train. */
  next: number
  end: number
}

/** An asynchronous job on one trainer: local steps on ranges of the ledger, exchange with whoever lives, no barrier. */
export class AsynchronousSession {
  readonly #init: SessionInit
  readonly #founders: string[]
  readonly #ended = new AbortController()
  readonly #driver: StrategyExecutor
  readonly #ledger: Ledger
  readonly #ledgerDriver: LedgerExecutor
  readonly #known = new Map<string, PeerAddress>()
  readonly #steps = new JobSteps()
  readonly #accounts: EpochAccounts
  readonly #taken: () => number
  #range: Range | undefined
  /** The step the strategy asked for while the ledger had no range. */
  #waitingStep: number | undefined
  #computing = false
  #batch = 0
  #computeMs = 0
  #stepped = 0
  #staleness: number | undefined
  #started = false
  #leaving = false
  #borders: Borders | undefined
  #final: { round: number; weights: Map<string, (weight: number) => void> } | undefined

  constructor(init: SessionInit, founders: string[], saved?: SavedRun) {
    this.#init = init
    this.#founders = founders
    const { run } = init
    const { spec } = run.job
    this.#ledger = ledgerOf(run, saved)
    this.#accounts = new EpochAccounts(this.#ledger, (...figures) => init.reporter.epoch(...figures))
    this.#taken = stepsTaken(spec, founders.length, () => samplesOf(this.progress(), run.dataset.train.count), saved)
    this.#ledgerDriver = new LedgerExecutor(init, this.#ledger, effect => this.#carryOut(effect))
    const strategy = strategyNamed(spec.strategy)
    const options = spec.strategyOptions ?? {}
    // The strategy's state belongs to the checkpoint's parameters, which a newcomer does not take up.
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
    this.#driver = new StrategyExecutor(strategy, state, {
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

  /** Whether it is one of those that begin together, from the same parameters. */
  get founder(): boolean {
    return this.#founders.includes(this.#init.self)
  }

  /** Whether it has parameters of the job: a newcomer has none before a neighbour gave it some. */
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
    // Founders begin from the same parameters; a joiner takes a neighbour's before its first step.
    if (rank >= 0) await reporter.initial()
    await this.#connect()
    // A newcomer continues the learning rate schedule of the others.
    if (rank < 0) run.progress = { ...run.progress, step: this.#steps.furthest }
    if (this.#ended.signal.aborted) return
    this.#started = true
    this.#stepped = this.#init.clock.now()
    const deal = (due: Due, epoch?: number) => this.#deal(due, epoch).catch(error => this.#failed(error))
    this.#borders = new Borders(run.job.spec, rank >= 0 && run.progress.step === 0 ? -1 : run.progress.step, deal)
    this.#atBorder()
    this.#ledgerDriver.event({ type: 'start', alive: this.#alive(), joining: rank < 0 })
    this.#driver.start(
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
      // Of this trainer alone: a newcomer has taken none.
      rank < 0 ? 0 : run.progress.step
    )
    this.#tellPeers([])
  }

  /**
   * Waits for channels to the other trainers. Without them this trainer would act as one side of a partition: it would train ranges that
   * others train too, and own all shards, whose updates are discarded when the sides meet.
   */
  async #connect(): Promise<void> {
    const { peers, logger } = this.#init
    const signal = AbortSignal.any([this.#ended.signal, AbortSignal.timeout(CONNECT_PATIENCE)])
    await peers.connect([...this.#known.values()], signal).catch(() => logger.debug('starts without channels to some trainers'))
  }

  /** Who lives, as the job's actor says, and the steps of the one that is furthest. */
  peers(peers: readonly PeerAddress[], step: number): void {
    this.#steps.heard(step)
    // Also while others write the checkpoints: the one that is furthest may be gone when this one has to.
    if (this.#started) this.#steps.count(this.#init.run.progress.step)
    const { self } = this.#init
    const listed = new Map(peers.filter(p => p.trainer !== self).map(p => [p.trainer, p]))
    const dead = [...this.#known.keys()].filter(p => !listed.has(p))
    const news = [...listed.keys()].some(p => !this.#known.has(p))
    for (const peer of dead) this.#known.delete(peer)
    for (const [peer, address] of listed) this.#known.set(peer, address)
    if (dead.length > 0 || news) {
      this.#warnOfLoss(dead)
      this.#init.peers.allow(this.#known.keys())
      this.#tellPeers(dead)
    }
    for (const address of listed.values()) this.#init.peers.dial(address, this.#ended.signal)
  }

  /** The ledger cannot know how far a lost trainer got, or which of its updates had reached the others, so the user is told. */
  #warnOfLoss(dead: string[]): void {
    const lost = dead.filter(trainer => this.#ledgerDriver.isBusy(trainer)).length
    if (lost === 0) return
    // One trainer warns. It must have trained already, because a newcomer may never have heard from the lost ones.
    const { run, self, reporter } = this.#init
    const witnesses = this.#alive().filter(trainer => this.#ledger.indices.has(trainer))
    if ((evaluatorOf(run.job.job, witnesses) ?? self) !== self) return
    reporter.warn(
      `${lost === 1 ? 'a trainer was' : `${lost} trainers were`} lost while training: up to ${lost * this.#ledger.spec.rangeSize} samples ` +
        'may be applied twice, and samples whose updates had not reached another trainer count as committed but are not in the model'
    )
  }

  channelChanged(peer: string, _connected: boolean): void {
    this.#tellPeers([])
    const address = this.#known.get(peer)
    if (address !== undefined) this.#init.peers.dial(address, this.#ended.signal)
  }

  message(from: string, message: TrainerMessage): void {
    // After the end the ledger stays as it is, because a last checkpoint may have been written from it.
    if (!this.#started || this.#ended.signal.aborted) return
    switch (message.type) {
      case 'strategy':
        this.#driver.event({ type: 'message', from, body: message.body })
        break
      case 'ledger':
        this.#ledgerDriver.event({ type: 'message', from, body: message.body })
        break
      case 'final':
        void this.#give(from, message.round)
        break
      case 'weight':
        if (this.#final?.round === message.round) this.#final.weights.get(from)?.(message.weight)
        break
    }
  }

  progress(): Progress {
    const ledger = this.#ledger
    const epoch = ledger.low
    return { step: this.#init.run.progress.step, epoch, position: epoch < ledger.spec.epochs ? figures(ledger, epoch).committed : 0 }
  }

  /** What a checkpoint holds besides parameters and optimizer. */
  checkpoint(): CheckpointExtra {
    return {
      ...this.progress(),
      step: this.#steps.count(this.#init.run.progress.step),
      taken: this.#taken(),
      strategy: { name: this.#init.run.job.spec.strategy, version: STRATEGY_STATE_VERSION, ...(this.#driver.checkpoint() as object) },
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
    this.#ledgerDriver.event({ type: 'leave' })
    await this.#driver.settle('leave', signal)
  }

  end(): void {
    this.#driver.freeze()
    this.#ledgerDriver.end()
    this.#ended.abort(new AbortedError('the run has ended on this trainer'))
  }

  #alive(): string[] {
    return [this.#init.self, ...this.#known.keys()]
  }

  #tellPeers(dead: string[]): void {
    if (!this.#started) return
    this.#ledgerDriver.event({ type: 'peers', alive: this.#alive() })
    const connected = this.#alive().filter(p => p === this.#init.self || this.#init.peers.channel(p) !== undefined)
    this.#driver.event({ type: 'peers', alive: connected, dead })
  }

  #carryOut(effect: LedgerDecision): void {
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

  /** Samples of one local step. */
  #batchSize(): number {
    const { spec } = this.#init.run.job
    return samplesAStep(spec) ?? Math.max(1, Math.ceil(spec.globalBatch! / this.#alive().length))
  }

  #compute(step: number): void {
    const { run } = this.#init
    const range = this.#range
    // A strategy asks for gradients only where it has parameters.
    run.initialised = true
    if (this.#computing) return
    if (range === undefined) {
      this.#waitingStep = step
      this.#driver.event({ type: 'idle', generation: GENERATION, step })
      return
    }
    this.#computing = true
    this.#waitingStep = undefined
    const end = Math.min(range.next + this.#batchSize(), range.end)
    const batch = run.read(range.epoch, range.next, end)
    range.next = end
    this.#batch = batch.count
    run.compute(batch, undefined, this.#ended.signal).then(
      outcome => {
        this.#computing = false
        if (this.#ended.signal.aborted) return
        this.#computeMs = outcome.computeMs
        this.#driver.event({ type: 'gradients', generation: GENERATION, step, samples: outcome.denominator, rate: run.rate() })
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
      this.#ledgerDriver.event({ type: 'trained', epoch: range.epoch, range: range.range })
    }
    run.progress = this.progress()
    const now = clock.now()
    reporter.applied({
      rank: this.#alive().sort().indexOf(self),
      epoch: range?.epoch ?? 0,
      step: run.progress.step,
      samples: this.samples,
      loss: denominator > 0 ? lossSum / denominator : 0,
      trained: this.#batch,
      computeMs: this.#computeMs,
      exchangeMs: Math.max(0, now - this.#stepped - this.#computeMs),
      bytesSent: peers.bytesSent([...this.#known.keys()]),
      last: this.#range === undefined || run.finished,
      ...(this.#staleness === undefined ? {} : { staleness: this.#staleness })
    })
    this.#stepped = now
    this.#atBorder()
  }

  #evaluates(): boolean {
    return evaluatorOf(this.#init.run.job.job, this.#alive()) === this.#init.self
  }

  #epochOver(epoch: number): void {
    // The trainer that finishes the run handles the last epoch. Epochs that ended before this trainer joined were handled by others.
    if (epoch === this.#ledger.spec.epochs - 1 || this.#ledgerDriver.joining) return
    if (this.#evaluates()) this.#accounts.tell(epoch)
    this.#borders?.epochOver(epoch)
    this.#atBorder()
  }

  /** Later, once what the strategy has begun is carried out: its own state then belongs to the parameters. */
  #atBorder(): void {
    const { run } = this.#init
    queueMicrotask(() => {
      // A newcomer has nothing to score before its first step.
      if (run.initialised && !this.#ended.signal.aborted) this.#borders?.after(run.progress.step)
    })
  }

  async #deal({ saved, scored }: Due, over?: number): Promise<void> {
    const { run, reporter } = this.#init
    if (!this.#evaluates()) return
    if (saved) await reporter.checkpoint(this.checkpoint())
    if (!scored || this.#ended.signal.aborted) return
    reporter.evaluation(over ?? this.#ledger.low, run.progress.step, await reporter.evaluate(run.arenas.parameters, this.#ended.signal))
  }

  /** The epochs are over: all drain at once (a share for one whose replica was taken would be in none), then the evaluator collects every live replica and leaves their weighted mean. */
  async #finish(): Promise<void> {
    const { run, reporter, clock } = this.#init
    const { signal } = this.#ended
    const borders = this.#borders
    this.#borders = undefined
    await borders?.idle()
    await this.#driver.settle('drain', signal, DRAIN_PATIENCE)
    for (let round = 1; !signal.aborted; round++) {
      // Whoever evaluates may die in this; the next in order then finds itself the evaluator.
      if (!this.#evaluates()) {
        await pause(clock, 200, signal).catch(() => {})
        continue
      }
      await this.#driver.settle('drain', signal, DRAIN_PATIENCE)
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
        score: async local => {
          worst = lower(worst, (await reporter.evaluate(local, signal)).accuracy)
        },
        signal
      })
      // With all that had parameters gone, the job's actor has the others begin anew.
      if (model === undefined) continue
      const { replicas, missing } = model
      if (missing > 0) reporter.warn(`the model is made of ${replicas} of ${replicas + missing} replicas: the others did not come`)
      run.arenas.parameters.set(model.mean)
      this.#accounts.tellAll()
      await reporter.checkpoint(this.checkpoint())
      const evaluation = await reporter.evaluate(model.mean, signal)
      const { epochs } = this.#ledger.spec
      reporter.evaluation(epochs - 1, run.progress.step, evaluation, lower(worst, evaluation.accuracy))
      await reporter.finish(model.mean, evaluation, this.samples)
      return
    }
  }

  async #give(to: string, round: number): Promise<void> {
    const { peers, run } = this.#init
    await this.#driver.settle('drain', this.#ended.signal, DRAIN_PATIENCE)
    if (!this.#ended.signal.aborted)
      await giveModel({ to, round, weight: this.#weight(), parameters: run.arenas.parameters, channels: peers })
  }

  /** Of this trainer's parameters in the model; 0 where it was given none yet. */
  #weight(): number {
    if (!this.holdsState) return 0
    return (this.#driver.checkpoint() as { weight?: number } | undefined)?.weight ?? 1
  }

  #failed(error: Error): void {
    if (!this.#ended.signal.aborted) this.#init.reporter.failed(error)
  }
}
