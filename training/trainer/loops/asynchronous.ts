import { AbortedError, hash32, pause } from '../../../common/index.ts'
import { committedSamples, encodeLedger, type Ledger, sampleCounts } from '../../../jobs/ledger/index.ts'
import { mainOrder, originalNodeOf, type Progress, samplesOf } from '../../../jobs/records.ts'
import type { CheckpointExtra, SavedRun } from '../../checkpoint/saved-run.ts'
import { freeBuffers, resizeArenas } from '../../engines/arenas.ts'
import type { ResidentArena } from '../../engines/engine.ts'
import { nextTurn } from '../../engines/sliced-work.ts'
import { copySlices, type Slices, silenceMs } from '../../exchange/slices.ts'
import type { Evaluation } from '../../job/trainer-actor.ts'
import { nextStepSize, samplesPerWorker } from '../../spec/spec.ts'
import { type Group, STRATEGY_STATE_VERSION, strategyNamed } from '../../strategies/index.ts'
import type { FinalMessage, SnapshotMessage, TrainerMessage } from '../network/messages.ts'
import type { PeerAddress } from '../network/peers.ts'
import type { BestModel } from '../run/best-model.ts'
import { copyParameters } from '../run/state-readers.ts'
import { evaluateForBest } from '../session/best-model-tasks.ts'
import { type Ending, endJob } from '../session/ending.ts'
import { GENERATION, type SessionInit } from '../session/session.ts'
import { BoundaryTasks, type Due } from '../session/step-boundaries.ts'
import { type Apply, StrategyExecutor, type TrainingLoop } from '../session/strategy-executor.ts'
import { EpochReports } from './epoch-reports.ts'
import { FinalModel, minAccuracy } from './final-model.ts'
import type { AsynchronousHooks } from './hooks.ts'
import { JobSteps, stepsTaken } from './job-steps.ts'
import { type LedgerDecision, LedgerExecutor, ledgerOf } from './ledger-executor.ts'
import { asynchronousHooks } from './owners.ts'
import { FINISH_RANGE_TIMEOUT_MS, StopBarrier } from './stop-barrier.ts'
import { type Computed, Leader, type ListedTrainer } from './workers/leader.ts'

/** How long a trainer waits for channels to all others before its first step. */
const CONNECT_TIMEOUT_MS = 10_000
/** How long a trainer waits for updates that are in flight when the last epoch ends, but do not move. */
const DRAIN_TIMEOUT_MS = 3000

interface Range {
  epoch: number
  range: number
  /** The next position to train on. */
  next: number
  end: number
}

/** What a trainer needs to lead its node in a job with `--worker node`. */
export interface Leading {
  node: string
  /** The number of the job's trainers, including all followers. */
  trainers: number
  /** Whether it has the loop's state from the node's previous leader. */
  hasLoopState: boolean
}

/**
 * Runs an asynchronous job, such as gossip or a parameter server, on one trainer. `#train` is the training loop. The sample ledger decides
 * what to train on, and the strategy decides when to compute, exchange and apply. docs/internals/asynchronous.md explains both.
 */
export class AsynchronousSession implements TrainingLoop {
  /** Called when another trainer stops this one permanently. The promise resolves when that trainer is gone. */
  onStopped: ((collectorGone: Promise<void>) => void) | undefined
  readonly #init: SessionInit
  /** Its members are the job's initial members. */
  readonly #group: Group
  readonly #ended = new AbortController()
  readonly #executor: StrategyExecutor
  readonly #ledger: Ledger
  readonly #ledgerExecutor: LedgerExecutor
  readonly #known = new Map<string, PeerAddress>()
  /** The coordinator's latest list, which also has this trainer. */
  #listed = new Map<string, ListedTrainer>()
  readonly #steps = new JobSteps()
  readonly #epochReports: EpochReports
  readonly #stepsTaken: () => number
  #range: Range | undefined
  /** The step that the strategy requested while the ledger had no range to assign. */
  #waitingStep: number | undefined
  /** The size and the duration of the last forward and backward pass. */
  #computed = { trained: 0, computeMs: 0 }
  #lastStepAt = 0
  #staleness: number | undefined
  #started = false
  #hadPeers = false
  readonly #losses = { seen: 0, reported: 0 }
  #stoppingTraining: Promise<void> | undefined
  #stoppingAll: Promise<void> | undefined
  /** Whether the parameters are the mean that `stopAll` has collected. */
  #gathered = false
  readonly #barrier: StopBarrier
  readonly #hooks: AsynchronousHooks
  readonly #hasLoopState: boolean
  /** It is present if the node is one worker. The other trainers that this session knows are then the leaders of the other nodes. */
  readonly #leader: Leader | undefined
  readonly #hasLocalUpdates: boolean
  /** The trainers that have stopped this one, each with a function to call when it is gone. */
  readonly #collectors = new Map<string, () => void>()
  #finishing: Promise<void> | undefined
  /** Whether the loop's owner has stopped the job, on this trainer or another. */
  #finishesEarly = false
  #ending: Promise<void> | undefined
  #boundaryTasks: BoundaryTasks | undefined
  readonly #finalModel: FinalModel

  constructor(init: SessionInit, initialMembers: string[], saved?: SavedRun, leading?: Leading) {
    this.#init = init
    const { run } = init
    const { job, spec } = run.job
    const { self } = init.peers
    const members = initialMembers.map(trainer => ({ trainer }))
    this.#group = { job, generation: GENERATION, self, members, rank: initialMembers.indexOf(self), ...run.sizes }
    this.#barrier = new StopBarrier(init)
    this.#hooks = asynchronousHooks(init, this.#ended.signal)
    this.#hasLoopState = leading?.hasLoopState ?? false
    this.#leader = leading && new Leader(init, leading.node, this.#ended.signal)
    this.#finalModel = new FinalModel({
      ...init,
      weight: () => this.#weight(),
      withParameters: read => run.exclusively!(['parameters'], read)
    })
    this.#ledger = ledgerOf(run, saved)
    this.#epochReports = new EpochReports(this.#ledger, (...counts) => init.reporter.epoch(...counts))
    const trainers = leading?.trainers ?? initialMembers.length
    this.#stepsTaken = stepsTaken(spec, trainers, () => samplesOf(this.progress(), run.dataset.train.count), saved)
    this.#ledgerExecutor = new LedgerExecutor(init, this.#ledger, effect => this.#onLedgerDecision(effect))
    const strategy = strategyNamed(spec.strategy)
    const options = spec.strategyOptions
    // The strategy's saved state belongs to the checkpoint's parameters, which a joining trainer does not load.
    const restored = this.isInitialMember && saved?.strategy.name === spec.strategy
    const state = restored ? strategy.restore(options, saved.strategy) : strategy.create(options)
    resizeArenas(run.arenas, strategy.arenas(state, this.#group))
    this.#hasLocalUpdates = strategy.localUpdates === true
    const { arenas, device } = run
    this.#executor = new StrategyExecutor(strategy, state, { ...init, arenas, device, leavesOptimizer: true, loop: this })
    run.isAtRest = false
    run.exclusively = (needed, work) => this.#onHost(needed, () => this.#runWork(work()))
    if (run.engine.loop.callsOptimizer) run.step.addChange = scale => this.#addChange(scale)
  }

  /** Whether this trainer is one of the initial members, which all start from the same parameters. */
  get isInitialMember(): boolean {
    return this.#group.rank >= 0
  }

  /** Whether this trainer has parameters. A joining trainer has none until a neighbour sends them. */
  get holdsState(): boolean {
    return this.#started && this.#init.run.initialised
  }

  /** Whether this trainer is computing a step, stopping, or assembling the final model. */
  get busy(): boolean {
    return this.#executor.computing || this.#finalModel.hasBegun || this.#stoppingTraining !== undefined
  }

  /** Whether this trainer has lost contact with all others (`cut off`), or has never known another (`alone`). */
  get isolation(): 'cut off' | 'alone' | undefined {
    if (this.#connected().length > 0) return undefined
    return this.#hadPeers ? 'cut off' : 'alone'
  }

  /** The samples in all ranges that this trainer knows to be finished. */
  get samples(): number {
    return committedSamples(this.#ledger)
  }

  /** Loads the initial state, connects to the other trainers, and starts the ledger, the strategy and the loop. */
  async begin(): Promise<void> {
    const { run, initialState } = this.#init
    const { rank } = this.#group
    // Initial members load the same parameters. A joining trainer receives a neighbour's before its first step.
    if (rank >= 0) await initialState.load()
    run.device.changed(run.device.isBlank ? ['parameters'] : undefined)
    await this.#connect()
    const initialMembers = this.#group.members.map(member => member.trainer)
    await this.#hooks.acquireState({
      initialMembers: originalNodeOf(run.job) === undefined ? initialMembers : this.#inMainOrder(initialMembers),
      hasLoopState: this.#hasLoopState,
      connected: () => this.#connected(),
      timeoutMs: CONNECT_TIMEOUT_MS
    })
    // A joining trainer continues the learning rate schedule of the others.
    if (rank < 0) run.progress = { ...run.progress, step: Math.max(run.progress.step, this.#steps.furthest) }
    if (this.#ended.signal.aborted) return
    this.#started = true
    this.#lastStepAt = this.#init.clock.now()
    const perform = (due: Due, epoch?: number) => this.#checkpointAndEvaluate(due, epoch).catch(error => this.#failed(error))
    this.#boundaryTasks = new BoundaryTasks(run.job.spec, rank >= 0 && run.progress.step === 0 ? -1 : run.progress.step, perform)
    this.#atStepBoundary()
    this.#ledgerExecutor.event({ type: 'start', alive: this.#alive(), joining: rank < 0 })
    // The strategy counts only this trainer's own steps, and a joining trainer has taken none.
    this.#executor.start(this.#group, rank < 0 ? 0 : run.progress.step)
    this.#notifyPeersChanged([])
    this.#train().catch(error => this.#failed(error))
  }

  /** The training loop. It never waits at a barrier, and returns when the session ends. After the last epoch, `#finish` writes the model. */
  async #train(): Promise<void> {
    const { run } = this.#init
    const { signal } = this.#ended
    const executor = this.#executor
    for (let step = await executor.nextStep(); step !== undefined; step = await executor.nextStep()) {
      // A strategy requests gradients only once it has parameters.
      run.initialised = true
      if (this.#leader !== undefined) await this.#leader.gather()
      if (signal.aborted) return

      // Take the range of samples that the ledger has assigned. Without one, the request is repeated when the ledger assigns one.
      const range = this.#range
      this.#waitingStep = range === undefined ? step : undefined
      if (range === undefined) {
        executor.event({ type: 'idle', generation: GENERATION, step })
        continue
      }

      // Run the forward and backward pass on a snapshot of the parameters, which updates from other trainers may change meanwhile.
      const computed = await this.#computeNext(range).catch(error => {
        // The job may still be saved, which must not wait for this step.
        this.#range = undefined
        executor.event({ type: 'idle', generation: GENERATION, step })
        throw error
      })
      if (computed === undefined) continue
      const { denominator, trained, computeMs } = computed
      this.#computed = { trained, computeMs }

      // Exchange and update, in the order that the strategy chooses. Transfers that it does not wait for continue during the next step.
      const gradients = { type: 'gradients', generation: GENERATION, step, samples: denominator, rate: run.rate() } as const
      for await (const updates of executor.exchange(gradients)) {
        for (const update of updates) if (update.type === 'apply') this.apply(update)
      }
      if (this.#hooks.afterStep()) this.#finishEarly()
    }
  }

  /** Computes the next batch of a range. It returns undefined if the session has ended, or if the step has to be repeated. */
  async #computeNext(range: Range): Promise<Computed | undefined> {
    const { run } = this.#init
    const { signal } = this.#ended
    let [slice, ...following] = this.#batchesOf(range)
    let pieces = run.job.spec.accumulate
    if (this.#hooks.pace(this.#finishedRanges(), Math.ceil(this.#ledger.spec.rangeSize / this.#batchSize()))) {
      pieces *= Math.ceil((range.end - slice.start) / (slice.end - slice.start))
      slice = { ...slice, end: range.end }
      following = []
    }
    range.next = slice.end
    this.#hooks.beforeStep(() => this.#isEvaluator())
    const isAlone = (this.#leader?.size ?? 1) === 1
    run.device.localGradients = this.#hasLocalUpdates && isAlone
    if (!isAlone) {
      const computed = await this.#leader!.compute({ batch: slice, rangeEnd: range.end, pieces })
      if (computed === undefined) range.next = slice.start
      return computed
    }
    const batch = await run.batches.read(slice)
    const trained = batch.count
    if (signal.aborted) return undefined
    const computing = run.compute(batch, { signal, pieces })
    run.batches.prefetch(following)
    return { ...(await computing), trained }
  }

  /** Takes the optimizer step, commits a finished range to the ledger, and starts a checkpoint or an evaluation that is due. */
  apply({ scale }: Apply): void {
    const { run, clock, reporter, peers } = this.#init
    const { lossSum, denominator } = run.tail()
    run.apply(scale)
    const range = this.#range
    if (range !== undefined && range.next >= range.end) {
      this.#range = undefined
      this.#ledgerExecutor.event({ type: 'trained', epoch: range.epoch, range: range.range })
    }
    run.progress = this.progress()
    const now = clock.now()
    const alive = this.#alive().sort()
    reporter.applied({
      rank: alive.indexOf(peers.self),
      group: { name: String(hash32(alive.join())), size: alive.length },
      epoch: range?.epoch ?? 0,
      step: run.progress.step,
      samples: this.samples,
      loss: denominator > 0 ? lossSum / denominator : 0,
      ...this.#computed,
      exchangeMs: Math.max(0, now - this.#lastStepAt - this.#computed.computeMs),
      bytesSent: peers.bytesSent([...this.#known.keys()]),
      last: this.#range === undefined || run.finished,
      ...(this.#staleness === undefined ? {} : { staleness: this.#staleness })
    })
    this.#lastStepAt = now
    this.#atStepBoundary()
  }

  #addChange(beta: number): void {
    const weights = { offset: 0, length: this.#init.run.engine.layout.total }
    const [into, from] = [{ arena: 'parameters', ...weights } as const, { arena: 'gradients', ...weights } as const]
    this.#executor.addToUpdate({ type: 'combine', into, from, alpha: 1, beta })
  }

  /** @see StrategyExecutor.betweenEvents */
  betweenEvents<T>(action: () => T | Promise<T>): Promise<T> {
    return this.#executor.betweenEvents(action)
  }

  report(name: string, value: number): void {
    if (name === 'staleness') this.#staleness = value
  }

  fault(trainer: string, error: Error): void {
    this.#init.logger.debug(`a transfer with ${trainer} failed: ${error.message}`)
  }

  /**
   * Waits for channels to the other trainers. Without them this trainer would act as one side of a partition: it would train ranges that
   * others train too, and own all shards, whose updates are discarded when the sides meet.
   */
  async #connect(): Promise<void> {
    const { peers, logger } = this.#init
    const signal = AbortSignal.any([this.#ended.signal, AbortSignal.timeout(CONNECT_TIMEOUT_MS)])
    await peers.connect(this.#reachable(), signal).catch(() => logger.debug('starting without channels to some trainers'))
  }

  /** Updates the live trainers and the step of the furthest one. Call it with every heartbeat reply. */
  peers(trainers: readonly ListedTrainer[], step: number): void {
    const peers = this.#leader?.listed(trainers) ?? trainers
    this.#listed = new Map(trainers.map(listed => [listed.trainer, listed]))
    this.#steps.setFurthest(step)
    // This is counted even while another trainer writes the checkpoints, because the furthest one may be dead when this one takes over.
    if (this.#started) this.#steps.count(this.#init.run.progress.step)
    const { self } = this.#group
    const listed = new Map(peers.filter(p => p.trainer !== self).map(p => [p.trainer, p]))
    const dead = [...this.#known.keys()].filter(p => !listed.has(p))
    const joined = [...listed.keys()].some(p => !this.#known.has(p))
    for (const peer of dead) this.#known.delete(peer)
    for (const [peer, address] of listed) this.#known.set(peer, address)
    this.#hadPeers ||= joined
    for (const [collector, gone] of this.#collectors) if (!listed.has(collector)) gone()
    const hasChanged = dead.length > 0 || joined
    if (hasChanged) this.#warnOfLoss(dead)
    if (hasChanged || this.#leader !== undefined) this.#init.peers.allow(this.#reachable().map(({ trainer }) => trainer))
    if (hasChanged) this.#notifyPeersChanged(dead)
    for (const address of this.#reachable()) this.#init.peers.dial(address, this.#ended.signal)
  }

  /** Returns the trainers to which this one keeps channels. */
  #reachable(): PeerAddress[] {
    return [...this.#known.values(), ...(this.#leader?.followers ?? [])]
  }

  /** Passes on the announcement of a script's files. */
  forward(message: SnapshotMessage): void {
    this.#leader?.forward(message)
  }

  /** Warns the user, because the ledger cannot know how far a lost trainer got or which of its updates had reached the others. */
  #warnOfLoss(dead: string[]): void {
    // The trainer that should have warned of earlier losses may have been dead already, so each warning counts them all.
    const earlier = this.#losses.seen
    const lost = earlier + dead.filter(trainer => this.#ledgerExecutor.isBusy(trainer)).length
    this.#losses.seen = lost
    if (dead.length === 0 || lost === this.#losses.reported) return
    // Only one trainer warns. It must have trained already, because a joining trainer may never have heard from the lost ones.
    const { reporter } = this.#init
    const { self } = this.#group
    const witnesses = this.#alive().filter(trainer => this.#ledger.indices.has(trainer))
    if ((this.#inMainOrder(witnesses)[0] ?? self) !== self) return
    this.#losses.reported = lost
    reporter.warn(
      `${earlier > 0 ? 'in total, ' : ''}${lost === 1 ? 'a trainer was' : `${lost} trainers were`} lost while training: ` +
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
    // When all nodes shut down, each has a trainer collect the replicas, so one that has finished that still answers the others.
    if (this.#ended.signal.aborted && !this.#gathered) return
    // After the end the ledger stays as it is, because a last checkpoint may have been written from it.
    const running = this.#started && !this.#ended.signal.aborted
    switch (message.type) {
      case 'strategy':
        if (running) this.#executor.event({ type: 'message', from, body: message.body })
        break
      case 'ledger':
        if (running) this.#ledgerExecutor.event({ type: 'message', from, body: message.body })
        break
      case 'state':
        this.#hooks.stateRequested(from, message.generation, this.holdsState)
        break
      case 'final':
        void this.#sendReplica(from, message)
        break
      case 'weight':
      case 'averaging':
        this.#finalModel.receive(from, message)
        break
      case 'stop':
        void this.#stopFor(from)
        break
      case 'finish':
        if (running) this.#finishEarly()
        break
      case 'stopped':
        this.#barrier.answered(from, message.step)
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

  /** Finishes the current range and then hands over what only this trainer holds. */
  async leave(): Promise<void> {
    await this.#stopTraining()
    await this.#executor.settle('leave', this.#ended.signal)
  }

  /**
   * Stops all trainers of the job and ends the session. This trainer then holds the mean of their replicas and all their commits, so its
   * checkpoint contains every sample that it counts.
   */
  stopAll(): Promise<void> {
    this.#stoppingAll ??= this.#gatherAll().finally(() => this.betweenEvents(() => this.end()))
    return this.#stoppingAll
  }

  async #gatherAll(): Promise<void> {
    const { run, reporter } = this.#init
    const { signal } = this.#ended
    if (!this.#started || signal.aborted) return
    // Draining must wait until all have stopped, because with shards it also ends the training of the others, in the middle of a range.
    const stopping = this.#barrier.stop(() => this.#connected(), signal, this.#stepAllowanceMs())
    const [stopped] = await Promise.all([stopping, this.#stopTraining()])
    const silent = [...this.#known.keys()].filter(trainer => !stopped.has(trainer) && this.#ledger.indices.has(trainer))
    // Messages arrive in order, so a trainer's commits arrive before its replica.
    for (const trainer of stopped.keys()) this.#ledgerExecutor.event({ type: 'compare', with: trainer })
    await this.#executor.settle('drain', signal, DRAIN_TIMEOUT_MS)
    const model = stopped.size === 0 ? undefined : await this.#collect([...stopped.keys()], false, signal)
    const missing = silent.length + (model?.missing ?? 0)
    if (missing > 0) {
      const whose = missing === 1 ? 'one trainer' : `${missing} trainers`
      reporter.warn(`the checkpoint may lack the latest updates of ${whose} that did not answer in time, although their samples count`)
    }
    if (model === undefined) return
    await this.#withParameters(async () => {
      if (signal.aborted) return
      this.end()
      this.#gathered = true
      // This checkpoint must be newer than any that another trainer has written.
      this.#steps.setFurthest(Math.max(this.#steps.count(run.progress.step), ...stopped.values()) + 1)
      this.#steps.count(run.progress.step)
      await this.#adopt(model.mean)
    })
  }

  /** Calls `access` when this trainer's parameters are on the host. It must use the arena before it awaits anything. */
  #withParameters<T>(access: () => T | Promise<T>): Promise<T> {
    return this.#onHost(['parameters'], access)
  }

  #onHost<T>(arenas: ResidentArena[], access: () => T | Promise<T>): Promise<T> {
    const { device } = this.#init.run
    return this.betweenEvents(async () => {
      if (device.isOnHost(arenas) && !this.#executor.hasEffects) return await access()
      await (device.isOnHost(arenas) ? nextTurn() : device.toHost(arenas))
      return await this.#onHost(arenas, access)
    })
  }

  #runWork(slices: Slices): Promise<void> {
    this.#executor.addWork(slices)
    return this.betweenEvents(() => {})
  }

  /** Makes these parameters the last state of the run. */
  async #adopt(parameters: Float32Array): Promise<void> {
    const { run } = this.#init
    this.#executor.freeze()
    await this.#runWork(copySlices(run.arenas.parameters, parameters))
    run.device.changed(['parameters'])
    run.isAtRest = true
    await freeBuffers(run.arenas)
  }

  /** Returns the time that a trainer may need for the step and the exchange that it has begun. */
  #stepAllowanceMs(): number {
    return 3 * this.#computed.computeMs + silenceMs(this.#group.size)
  }

  /** Ends the job with the mean of the replicas as they are. The samples of an unfinished range are not counted. */
  #finishEarly(): void {
    if (this.#finishesEarly) return
    this.#finishesEarly = true
    this.#range = undefined
    this.#announceFinish()
    this.#finishing ??= this.#stopTraining()
      .then(() => this.#finish())
      .catch(error => this.#failed(error))
  }

  #announceFinish(): void {
    for (const trainer of this.#connected()) this.#init.peers.send(trainer, { type: 'finish' })
  }

  /** Stops training because another trainer saves the job. */
  async #stopFor(collector: string): Promise<void> {
    const { run, peers } = this.#init
    if (!this.#collectors.has(collector)) {
      const gone = Promise.withResolvers<void>()
      this.#collectors.set(collector, gone.resolve)
      this.onStopped?.(gone.promise)
    }
    await this.#stopTraining()
    peers.send(collector, { type: 'stopped', step: this.#steps.count(run.progress.step) })
  }

  /**
   * Finishes the current range and takes no other. Another trainer would start an unfinished range from its beginning, so its first
   * samples would be applied twice.
   */
  #stopTraining(): Promise<void> {
    const { clock } = this.#init
    const { signal } = this.#ended
    const finishRange = async (): Promise<void> => {
      const deadline = clock.now() + FINISH_RANGE_TIMEOUT_MS + this.#stepAllowanceMs()
      while (this.#range !== undefined && !signal.aborted && clock.now() < deadline) {
        // The pause fails only when the session ends, which also ends the loop.
        await pause(clock, 10, signal).catch(() => {})
      }
      // A range that ended after this would be counted, although the replica may have been handed over without its last step.
      this.#range = undefined
      if (!signal.aborted) this.#ledgerExecutor.event({ type: 'leave' })
    }
    this.#stoppingTraining ??= finishRange()
    return this.#stoppingTraining
  }

  /** Permanently ends the session. When it returns, no update is applied any more. */
  end(): void {
    this.#executor.freeze()
    this.#ledgerExecutor.end()
    this.#ended.abort(new AbortedError('the run has ended on this trainer'))
  }

  #alive(): string[] {
    return [this.#group.self, ...this.#known.keys()]
  }

  /** Returns the other live trainers to which a channel is open. */
  #connected(): string[] {
    return [...this.#known.keys()].filter(trainer => this.#init.peers.channel(trainer) !== undefined)
  }

  #notifyPeersChanged(dead: string[]): void {
    if (!this.#started) return
    this.#ledgerExecutor.event({ type: 'peers', alive: this.#alive() })
    this.#executor.event({ type: 'peers', alive: [this.#group.self, ...this.#connected()], dead })
  }

  #onLedgerDecision(effect: LedgerDecision): void {
    switch (effect.type) {
      case 'train':
        if (this.#stoppingTraining !== undefined) break
        this.#range = { epoch: effect.epoch, range: effect.range, next: effect.start, end: effect.end }
        if (this.#waitingStep !== undefined) this.#executor.requestStep(this.#waitingStep)
        break
      case 'complete':
        this.#epochOver(effect.epoch)
        break
      case 'finished':
        this.#finishing ??= this.#finish().catch(error => this.#failed(error))
        break
    }
  }

  #batchSize(): number {
    const { size: own = 1, elsewhere = this.#known.size } = this.#leader ?? {}
    return samplesPerWorker(this.#init.run.job.spec, own, own + elsewhere)
  }

  /** Returns the next batch of a range and those to prefetch. */
  #batchesOf({ epoch, next, end }: Range) {
    const { batches, job } = this.#init.run
    const sliceAt = (start: number) => ({ epoch, start, end: start + nextStepSize(job.spec, end - start, this.#batchSize()) })
    const slices = [sliceAt(next)]
    while (slices.length <= batches.depth && slices.at(-1)!.end < end) slices.push(sliceAt(slices.at(-1)!.end))
    return slices
  }

  /** Returns the number of ranges that the whole job has finished. */
  #finishedRanges(): number {
    const { samples, rangeSize } = this.#ledger.spec
    return Math.floor(this.samples / samples) * this.#ledger.ranges + Math.floor((this.samples % samples) / rangeSize)
  }

  #isEvaluator(): boolean {
    return this.#inMainOrder(this.#alive())[0] === this.#group.self
  }

  #inMainOrder(trainers: readonly string[]): string[] {
    const workers = trainers.map(trainer => this.#listed.get(trainer) ?? { trainer })
    return mainOrder(this.#init.run.job, workers)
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
    const check = () => {
      // A joining trainer has nothing to evaluate before its first step.
      const trains = run.initialised && this.#stoppingTraining === undefined && !this.#ended.signal.aborted
      const { checkpoints } = this.#init
      if (trains) this.#boundaryTasks?.after(run.progress.step, checkpoints.isRetryDue, checkpoints.isOverdue && this.#isEvaluator())
    }
    queueMicrotask(() => void this.betweenEvents(check))
  }

  async #checkpointAndEvaluate(due: Due, endedEpoch?: number): Promise<void> {
    const { run, reporter, checkpoints, evaluator } = this.#init
    if (!this.#isEvaluator()) return
    const { best } = run
    if (best !== undefined) {
      const [epoch, step] = [endedEpoch ?? this.#ledger.low, run.progress.step]
      const report = (evaluation: Evaluation | undefined) => reporter.evaluation(epoch, step, evaluation)
      await this.#evaluateForBest(best, due, report)
      if (best.stopsEarly) await this.#endJob(report)
      return
    }
    if (due.checkpoint) await checkpoints.writeBetweenSteps({ ...this.checkpoint(), timed: due.timed })
    if (!due.evaluate || run.dataset.test.count === 0 || this.#ended.signal.aborted) return
    const epoch = endedEpoch ?? this.#ledger.low
    const { step } = run.progress
    const evaluation = await evaluator.evaluate(await copyParameters(run), this.#ended.signal)
    reporter.evaluation(epoch, step, evaluation)
  }

  #evaluateForBest(best: BestModel, due: Due, report: (evaluation: Evaluation | undefined) => void, isLast = false): Promise<void> {
    const boundary = { due, isLast, manifest: () => this.checkpoint(), report, signal: this.#ended.signal }
    return this.#withParameters(() => evaluateForBest(this.#init, best, boundary))
  }

  /** After an early stop, training continues until the node ends this trainer, and may still reach the last epoch. */
  async #endJob(report: Ending['report']): Promise<void> {
    this.#boundaryTasks = undefined
    this.#ending ??= endJob(this.#init, { samples: this.samples, manifest: () => this.checkpoint(), report, signal: this.#ended.signal })
    await this.#ending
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
    while (!signal.aborted) {
      // The other trainers keep waiting, because the next one in order takes over if the evaluator dies.
      if (!this.#isEvaluator()) {
        // The evaluator may have joined since.
        if (this.#finishesEarly) this.#announceFinish()
        // The pause rejects only when the session ends, which also ends the loop.
        await pause(clock, 200, signal).catch(() => {})
        continue
      }
      await this.#executor.settle('drain', signal, DRAIN_TIMEOUT_MS)
      const model = await this.#collect([...this.#known.keys()], true, signal)
      // If every trainer that had parameters has died, the coordinator makes the others start over.
      if (model === undefined) continue
      const { replicas, missing, worst } = model
      if (missing > 0) reporter.warn(`the final model averages ${replicas} of ${replicas + missing} replicas; the others did not arrive`)
      // After a stop, a checkpoint may be reading the arena.
      await this.#withParameters(() => (signal.aborted ? undefined : this.#adopt(model.mean)))
      if (signal.aborted) return
      if (!this.#finishesEarly) {
        this.#epochReports.reportAll()
        this.#hooks.trainedAll?.(this.#finishedRanges())
      }
      const report = (evaluation: Evaluation | undefined) =>
        reporter.evaluation(this.#ledger.spec.epochs - 1, run.progress.step, evaluation, minAccuracy(worst, evaluation?.accuracy))
      if (run.best !== undefined) await this.#evaluateForBest(run.best, { checkpoint: true, evaluate: true }, report, true)
      return await this.#endJob(report)
    }
  }

  /** Averages this trainer's replica and those of `peers`. It returns undefined if none has parameters. */
  async #collect(peers: string[], isFinal: boolean, signal: AbortSignal) {
    const byNode = Map.groupBy(peers.toSorted(), trainer => this.#listed.get(trainer)?.node)
    const model = await this.#finalModel.collect([...byNode.values()].flat(), isFinal, signal)
    return model.replicas > 0 ? model : undefined
  }

  async #sendReplica(to: string, request: FinalMessage): Promise<void> {
    const { signal } = this.#ended
    const drained = this.#executor.settle('drain', signal, DRAIN_TIMEOUT_MS).then(() => this.#gathered || !signal.aborted)
    await this.#finalModel.answer(to, request, drained, signal).catch(error => this.#failed(error))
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
