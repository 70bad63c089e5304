/*
 * The training loop of synchronous strategies, such as allreduce and local SGD. The strategy is a state machine that drives the loop:
 * `StrategyExecutor` passes events to it and calls back into the session for the effects that it emits.
 *
 * `begin` connects to the other ranks (`#connect`), allocates buffers (`#prepareArenas`), gets the generation's starting state
 * (`#acquireState`) and starts the strategy. One step then runs as follows:
 *
 * 1. The strategy emits `compute`, which calls `#compute`.
 * 2. `#atStepBoundary` writes a checkpoint and evaluates the model if these are due and this rank is the evaluator. After the last step it
 *    also writes the trained model (`Reporter.finish`), and the loop ends.
 * 3. `BatchSlices.next` picks this rank's slice of the global batch, and `TrainingRun.read` loads it unless it was prefetched.
 * 4. `TrainingRun.compute` runs the forward and backward pass. The strategy receives `ready` as gradient buckets complete, so that the
 *    exchange can overlap with the backward pass, and `gradients` at the end.
 * 5. The strategy reduces the gradients, through the transfers of `StrategyExecutor` or through a `NativeAllreduce`.
 * 6. The strategy emits `apply`. `#apply` takes the optimizer step (`TrainingRun.apply`), advances the progress (`BatchSlices.after` and
 *    `SampleCounter`) and reports metrics (`Reporter.applied`). The loop continues at step 1.
 *
 * A strategy with averaging rounds skips step 5 and applies local gradients. Every few steps it averages the replicas and emits `commit`,
 * which calls `#commitRound`. `end` can interrupt the loop anywhere except within `#apply`, and rolls back uncommitted local steps.
 */
import { AbortedError, type Clock, type Logger, type Rng } from '../../../../common/index.ts'
import { evaluatorOf } from '../../../jobs/coordinator/group.ts'
import { type GroupMember, type GroupRecord, parseProgress, samplesOf } from '../../../jobs/records.ts'
import { synchronousManifestFields } from '../../checkpoint/saved-run.ts'
import { joinNativeAllreduce, type NativeAllreduce } from '../../collectives/native/allreduce.ts'
import { describeSharedMemory } from '../../collectives/native/shared-memory.ts'
import type { Batch, Outcome } from '../../engines/engine.ts'
import { type ExchangeStrategy, matricesOf, strategyNamed, view } from '../../strategies/index.ts'
import { bytesOf, resizeArenas, type StateArenas, TAIL } from '../arenas.ts'
import type { TrainerMessage } from '../network/messages.ts'
import type { Peers } from '../network/peers.ts'
import type { Reporter } from '../reporter.ts'
import type { TrainingRun } from '../run.ts'
import { type BatchSlice, BatchSlices } from './batch-slices.ts'
import { CommittedState } from './committed-state.ts'
import type { RoundCountsProbe } from './round-counts.ts'
import { type EpochCount, SampleCounter } from './sample-counter.ts'
import { dueAt, evaluatedEpoch } from './step-boundaries.ts'
import { StepTimes } from './step-times.ts'
import { StrategyExecutor, transferName } from './strategy-executor.ts'

/** What a trainer provides to a synchronous or an asynchronous session. */
export interface SessionInit {
  run: TrainingRun
  /** This trainer's peer id. */
  self: string
  peers: Peers
  reporter: Reporter
  clock: Clock
  random: Rng
  logger: Logger
  /** Whether other trainers on this host may read this trainer's memory. */
  sharesMemory: boolean
  /** Asks whether the other trainers can send sample counts with each averaging round. If it is omitted, all of them can. */
  roundCounts?: RoundCountsProbe
  /** Called when the channel to a trainer, or a transfer over it, fails during a generation. */
  fault(trainer: string, error: Error): void
  /** Called when connecting to these members of the generation has timed out. */
  unreachable(trainers: string[]): void
}

/**
 * How long to wait for connections to the other ranks before reporting them unreachable. The timeout grows with the group, because every
 * rank connects to every other rank.
 */
const CONNECT_TIMEOUT_MS = 20_000
const CONNECT_TIMEOUT_PER_PEER_MS = 50
/** With short epochs, the reports of several can be lost together with the node that had to store them. */
const REMEMBERED_EPOCHS = 32

/** Runs one generation of a synchronous job on one trainer, until the job finishes or the generation ends. */
export class SynchronousSession {
  readonly group: GroupRecord
  readonly #init: SessionInit
  readonly #ended = new AbortController()
  readonly #executor: StrategyExecutor
  readonly #strategy: ExchangeStrategy<any>
  /** The state of the strategy's state machine. */
  readonly strategyState: unknown
  readonly #rank: number
  #nativeAllreduce: NativeAllreduce | undefined
  /** The trainers that requested the starting state before this trainer had it. */
  readonly #stateRequests = new Set<string>()
  readonly #stateSentTo = new Set<string>()
  /** The trainer that reports epochs, evaluates the model and writes checkpoints. */
  readonly #evaluator: string
  readonly #shares: BatchSlices
  /** How many ranks a step may leave out. If there are any, steps can be applied while this rank is still computing. */
  readonly #backups: number
  #prefetched: { share: BatchSlice; batch: Batch } | undefined
  #outcome: Outcome | undefined
  readonly #times: StepTimes
  /** Whether this trainer has reached the generation's starting state and can send it to others. */
  #hasStartingState = false
  readonly #rounds: boolean
  /** Whether the strategy's allreduce can run in the native layer. */
  readonly #usesNativeAllreduce: boolean
  readonly #counter: SampleCounter
  /** Whether the ranks send their sample counts with each averaging round. */
  #roundCounts = false
  /** Whether this trainer has warned that some rank cannot send sample counts. */
  #warned = false
  /** The most recent epochs, each with the trainer that had to report it. */
  #lastEpochs: (EpochCount & { reporter: string })[] = []
  /** The last epoch that has ended since the previous step boundary. */
  #endedEpoch: number | undefined
  readonly #committed: CommittedState
  /** The step of the last boundary that was handled. */
  #lastBoundary: number | undefined

  /** @param before - the previous generation's session; its strategy state is reused, because it holds a codec's residual */
  constructor(init: SessionInit, group: GroupRecord, before?: SynchronousSession) {
    this.#init = init
    this.group = group
    if (before !== undefined) {
      before.#nativeAllreduce?.close()
      this.#lastEpochs = before.#lastEpochs
      this.#warned = before.#warned
    }
    this.#rank = group.members.findIndex(m => m.trainer === init.self)
    const trainers = group.members.map(m => m.trainer)
    this.#evaluator = evaluatorOf(group.job, trainers)!
    const strategy = strategyNamed(group.algorithm)
    const { arenas, job } = init.run
    this.#committed = new CommittedState(init.run)
    this.#strategy = strategy
    this.strategyState =
      before?.group.algorithm === group.algorithm ? before.strategyState : strategy.create(job.spec.strategyOptions ?? {})
    this.#rounds = strategy.rounds ?? false
    this.#times = new StepTimes(init.clock, this.#rounds)
    this.#backups = strategy.backups?.(this.strategyState) ?? 0
    this.#usesNativeAllreduce = strategy.sums?.(this.strategyState) ?? false
    const { count } = init.run.dataset.train
    this.#counter = new SampleCounter(count)
    this.#shares = new BatchSlices({ spec: job.spec, count, world: group.members.length, rank: this.#rank, backups: this.#backups })
    this.#executor = new StrategyExecutor(strategy, this.strategyState, {
      clock: init.clock,
      random: init.random,
      logger: init.logger,
      arenas,
      channel: trainer => init.peers.channel(trainer),
      compute: () => void this.#compute().catch(error => this.#failed(error)),
      apply: (_, scale, of) => this.#apply(scale, of),
      commit: () => this.#commitRound(),
      sum: (...what) => this.#nativeAllreduce!.sum(...what),
      allreduce: (...what) => this.#nativeAllreduce!.allreduce(...what),
      onSend: () => this.#times.exchangeStarted(),
      message: (to, body) => init.peers.send(to, { type: 'strategy', generation: group.generation, body }),
      report: () => {},
      fault: (trainer, error) => init.fault(trainer, error)
    })
  }

  /** Whether the generation has ended on this trainer. */
  get over(): boolean {
    return this.#ended.signal.aborted
  }

  /** Whether this trainer is computing, evaluating, writing a checkpoint, or moving data in a native allreduce. */
  get busy(): boolean {
    return this.#executor.computing || this.#nativeAllreduce?.transferring === true
  }

  /** Reports that a channel has closed. If it led to a member, the generation cannot continue. */
  channelLost(peer: string): void {
    if (this.over || !this.#hasStartingState || !this.group.members.some(m => m.trainer === peer)) return
    this.#init.fault(peer, new Error('the channel closed'))
  }

  /**
   * Connects to the other ranks, gets the starting state and starts the loop. Call it once, after the previous session has ended. It
   * resolves when the loop has started, and rejects if the setup fails or the generation ends first.
   */
  async begin(): Promise<void> {
    const { run, peers, self } = this.#init
    const others = this.group.members.filter(m => m.trainer !== self)
    peers.allow(others.map(m => m.trainer))
    await this.#connect(others)
    if (this.#rounds) await this.#agreeOnCounts(others)
    await this.#prepareArenas()
    await this.#acquireState()
    this.#ended.signal.throwIfAborted()
    const members = this.group.members.map(({ trainer, node }) => ({ trainer, node }))
    this.#hasStartingState = true
    this.#catchUp()
    if (this.#rounds) this.#committed.commit()
    for (const trainer of this.#stateRequests) this.#sendState(trainer)
    this.#executor.start(
      {
        job: this.group.job,
        generation: this.group.generation,
        self,
        members,
        rank: this.#rank,
        size: run.arenas.parameters.length,
        tail: TAIL,
        optimizer: run.arenas.optimizer.length,
        statistics: run.training.state.total,
        matrices: matricesOf(run.training.layout.parameters),
        buckets: run.buckets,
        counts: this.#roundCounts,
        ...this.#nativeAllreduce?.group
      },
      run.progress.step
    )
  }

  async #agreeOnCounts(others: readonly GroupMember[]): Promise<void> {
    const { roundCounts, reporter } = this.#init
    const trainers = others.map(m => m.trainer)
    this.#roundCounts = (await roundCounts?.(trainers, this.#ended.signal)) ?? true
    if (this.#roundCounts || this.#warned) return
    this.#warned = true
    reporter.warn('a trainer of release 0.1.0 cannot count samples, so this job reports the assigned samples instead; upgrade its node')
  }

  /** Repeats the reports that the previous generation may have missed at its last step. Users see each event only once. */
  #catchUp(): void {
    const { run } = this.#init
    const { from, checkpoint } = this.group.resume
    const { step, epoch, position } = run.progress
    if (from.length === 0 && checkpoint === undefined) {
      // The job starts here. If it resumes an earlier run, that run has already saved and reported this step.
      if (step > 0) this.#lastBoundary = step
      return
    }
    if (position === 0 && epoch > 0) this.#endedEpoch = epoch - 1
    if (from.length === 0) return
    const unconfirmed = this.#lastEpochs.filter(({ reporter }) => !from.includes(reporter))
    this.#lastEpochs = this.#lastEpochs.filter(({ reporter }) => from.includes(reporter))
    this.#announce(unconfirmed, from[0]!)
  }

  /** Waits for channels to all other ranks. It reports those that it cannot reach, so that the coordinator can evict one side. */
  async #connect(others: readonly GroupMember[]): Promise<void> {
    const { peers, unreachable } = this.#init
    const { signal } = this.#ended
    const timeoutMs = CONNECT_TIMEOUT_MS + CONNECT_TIMEOUT_PER_PEER_MS * others.length
    for (;;) {
      try {
        return await peers.connect(others, AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)]))
      } catch {
        signal.throwIfAborted()
        const missing = others.map(m => m.trainer).filter(trainer => peers.channel(trainer) === undefined)
        if (missing.length > 0) unreachable(missing)
      }
    }
  }

  /**
   * Permanently ends the generation on this trainer. It is synchronous and idempotent, and `Trainer.freeze` relies on it.
   *
   * When it returns, no step of the generation is applied any more, its transfers are cancelled, and the run is at its last committed step.
   * If the starting state was still being received, the run has no state and `run.initialised` is false.
   */
  end(): void {
    const first = !this.over
    this.#executor.freeze()
    this.#nativeAllreduce?.stop()
    this.#ended.abort(new AbortedError(`generation ${this.group.generation} has ended`))
    this.#committed.rollBack()
    if (first) this.#init.peers.endGeneration(this.group.generation)
  }

  /** Sets up the native allreduce, if the strategy can use it, and allocates the strategy's buffers, which are smaller in that case. */
  async #prepareArenas(): Promise<void> {
    const { run, peers, logger, clock, fault } = this.#init
    const { generation, members } = this.group
    const { parameters, optimizer, gradients } = run.arenas
    const group = { size: parameters.length, tail: TAIL, optimizer: optimizer.length, members, rank: this.#rank }
    if (this.#usesNativeAllreduce) {
      this.#nativeAllreduce = await joinNativeAllreduce({
        ...{ generation, members, rank: this.#rank, array: gradients, allowed: this.#init.sharesMemory },
        ...{ clock, logger, fault, signal: this.#ended.signal },
        channel: trainer => peers.channel(trainer),
        lanes: trainer => peers.lanes(trainer),
        partners: shared => this.#strategy.partners?.(this.strategyState, { ...group, ...shared }),
        sent: bytes => peers.addBytesSent(bytes)
      })
      if (this.over) this.#nativeAllreduce.stop()
      this.#ended.signal.throwIfAborted()
      const { shared, lanes } = this.#nativeAllreduce.group
      if (shared) logger.info(describeSharedMemory(shared, members.length, run.job.spec.strategyOptions?.['algorithm']))
      if (lanes) logger.info('sums gradients natively over encrypted lanes')
    }
    const statistics = run.training.state.total
    const matrices = matricesOf(run.training.layout.parameters)
    const counts = this.#roundCounts
    const sizes = this.#strategy.arenas(this.strategyState, { ...group, statistics, matrices, counts, ...this.#nativeAllreduce?.group })
    resizeArenas(run.arenas, sizes)
  }

  message(from: string, message: TrainerMessage): void {
    if (!this.group.members.some(m => m.trainer === from)) return
    if (message.type === 'strategy' && message.generation === this.group.generation)
      this.#executor.event({ type: 'message', from, body: message.body })
    else if (message.type === 'state' && message.generation === this.group.generation) {
      if (this.#hasStartingState) this.#sendState(from)
      else this.#stateRequests.add(from)
    }
  }

  /**
   * Brings this trainer to the generation's starting state. It keeps its own state if that matches, and otherwise copies the state from
   * another member and verifies the hash. `run.initialised` is false during the copy, so a partial state is never reported in a vote.
   */
  async #acquireState(): Promise<void> {
    const { run, peers, self, logger } = this.#init
    const { resume } = this.group
    const { signal } = this.#ended
    const { step } = resume
    const progress = parseProgress(resume)!
    if (resume.from.length === 0) {
      // No member has a state, so each one loads the checkpoint or the initial weights by itself.
      if (!run.initialised || run.progress.step !== step) await this.#init.reporter.loadInitialState(resume.checkpoint, signal)
      signal.throwIfAborted()
      run.progress = progress
      return
    }
    // This trainer may have the right state even though its node did not vote. It keeps it, because a copy might never arrive.
    const same = run.initialised && run.progress.step === step
    if (resume.from.includes(self) || (same && (await run.hash(this.#rounds)) === resume.hash)) return
    signal.throwIfAborted()
    const donor = resume.from[this.#rank % resume.from.length]!
    logger.debug(`fetching the state of step ${step} from ${donor}`)
    const channel = peers.channel(donor)
    if (channel === undefined) throw new AbortedError(`the channel to ${donor} has closed`)
    run.initialised = false
    const transfers = this.#stateArenas().map(([name, arena]) =>
      channel.receive(transferName(this.group.generation, `state/${name}`), bytesOf(arena), { signal })
    )
    // The request is repeated until the state arrives, because a donor that is still in the previous generation ignores it.
    let cancel = () => {}
    const ask = () => {
      peers.send(donor, { type: 'state', generation: this.group.generation })
      cancel = this.#init.clock.setTimer(500, ask)
    }
    ask()
    try {
      await Promise.all(transfers)
    } catch (error) {
      if (!signal.aborted) this.#init.fault(donor, error as Error)
      throw error
    } finally {
      cancel()
    }
    run.progress = progress
    // The copy is complete, so if this generation ends while it is hashed, the next one may start from it.
    run.initialised = true
    const hash = await run.hash(this.#rounds)
    signal.throwIfAborted()
    run.initialised = hash === resume.hash
    if (!run.initialised) throw new Error(`the state received from ${donor} has hash ${hash}, but the group agreed on ${resume.hash}`)
  }

  /** Sends the generation's starting state to a member, at most once. */
  #sendState(to: string): void {
    if (this.#stateSentTo.has(to)) return
    this.#stateSentTo.add(to)
    const channel = this.#init.peers.channel(to)
    // The arenas need no copy, because no step is committed until the receiver takes part. Local steps leave the committed state alone.
    for (const [name, arena] of this.#stateArenas(this.#committed.arenas)) {
      channel
        ?.send(transferName(this.group.generation, `state/${name}`), bytesOf(arena), { signal: this.#ended.signal })
        .catch(error => this.#ended.signal.aborted || this.#init.fault(to, error))
    }
  }

  #stateArenas({ parameters, optimizer, state }: StateArenas = this.#init.run.arenas): [string, Float32Array][] {
    return Object.entries({ parameters, optimizer, strategy: state }).filter(([, arena]) => arena.length > 0)
  }

  async #compute(): Promise<void> {
    this.#times.stepRequested()
    const { run } = this.#init
    let { step } = run.progress
    // With backup workers, more steps can be applied while a boundary is handled, so this repeats until it has caught up.
    for (let handled = -1; handled !== step; { step } = run.progress) {
      handled = step
      await this.#atStepBoundary()
      if (this.#ended.signal.aborted) return
    }
    if (run.finished) return
    const { generation } = this.group
    const share = this.#shares.next(run.progress)
    const { epoch, start, end, sharers } = share
    step++
    if (this.#backups > 0 && start === end) return this.#executor.event({ type: 'idle', generation, step })
    const prefetched = this.#prefetched
    this.#prefetched = undefined
    const batch = prefetched?.share.epoch === epoch && prefetched.share.start === start ? prefetched.batch : run.read(epoch, start, end)
    this.#times.computeStarted()
    const running = run.compute(batch, from => this.#executor.event({ type: 'ready', generation, step, from }), this.#ended.signal)
    const following = this.#shares.after(run.progress)
    // The next batch is prefetched while the engine computes, if it is already known.
    if (this.#backups === 0 && following.epoch === epoch) {
      const next = this.#shares.next({ step, ...following })
      this.#prefetched = { share: next, batch: run.read(epoch, next.start, next.end) }
    }
    const outcome = await running
    if (this.#ended.signal.aborted) return
    this.#outcome = outcome
    this.#times.computeFinished()
    this.#executor.event({
      type: 'gradients',
      generation,
      step,
      samples: outcome.denominator,
      count: outcome.batch.count,
      rate: run.rate() * this.#lrScale(),
      last: run.isLast(following.epoch !== epoch),
      sharers
    })
  }

  #apply(scale: number, { gradients, ranks }: { gradients?: Float32Array; ranks?: readonly number[] }): void {
    const { run, reporter, peers } = this.#init
    const { count } = run.dataset.train
    const before = run.progress
    const { epoch } = before
    const { exchangeMs, aheadMs } = this.#times.exchangeFinished()
    run.apply(this.#lrScale() * scale, gradients)
    const { lossSum, denominator, samples } = run.tail(gradients)
    run.progress = this.#counter.step(before, { step: run.progress.step, ...this.#shares.after(before, ranks) })
    // Without rounds every step is committed at once, and the tail is the sum over the ranks whose gradients it applied.
    const epochs = this.#rounds ? [] : this.#count([samples])
    const updateMs = this.#times.updateFinished()
    // A local step without samples has no loss to report.
    if (this.#rounds && samples === 0) return
    const counts = ranks?.includes(this.#rank) ?? true
    reporter.applied({
      rank: this.#rank,
      epoch,
      step: run.progress.step,
      samples: samplesOf(run.progress, count),
      loss: denominator > 0 ? lossSum / denominator : 0,
      trained: counts ? (this.#outcome?.batch.count ?? 0) : 0,
      computeMs: counts ? (this.#outcome?.computeMs ?? 0) : 0,
      exchangeMs: counts ? exchangeMs : 0,
      updateMs,
      staleness: 0,
      aheadMs: this.#backups > 0 ? 0 : aheadMs,
      bytesSent: peers.bytesSent(this.group.members.map(m => m.trainer)),
      last: run.progress.epoch !== epoch || run.finished
    })
    this.#endEpochs(epochs)
  }

  /** All ranks have averaged their local steps, so these can no longer be undone. */
  #commitRound(): void {
    const counts = this.#strategy.counts?.(this.strategyState)
    const epochs = this.#count(counts === undefined ? this.#counter.assigned() : view(this.#init.run.arenas, counts))
    this.#committed.commit()
    this.#endEpochs(epochs)
  }

  /** Adds the samples of each step since the last commit to the run's progress. Returns the epochs that these steps finished. */
  #count(samples: ArrayLike<number>): EpochCount[] {
    const { run } = this.#init
    const { progress, epochs } = this.#counter.commit(run.progress, samples)
    run.progress = progress
    return epochs
  }

  #endEpochs(epochs: EpochCount[]): void {
    if (epochs.length === 0) return
    this.#endedEpoch = epochs.at(-1)!.epoch
    this.#announce(epochs, this.#evaluator)
  }

  /** Reports finished epochs if this trainer is `by`. Every rank remembers them, in case that trainer fails first. */
  #announce(epochs: EpochCount[], by: string): void {
    const { run, reporter, self } = this.#init
    this.#lastEpochs = [...this.#lastEpochs, ...epochs.map(count => ({ ...count, reporter: by }))].slice(-REMEMBERED_EPOCHS)
    if (by !== self) return
    const { count } = run.dataset.train
    for (const { epoch, samples } of epochs) {
      reporter.epoch(epoch, Math.min(samples, count), Math.max(0, samples - count))
      if (samples !== count) reporter.warn(`epoch ${epoch + 1} applied ${samples} samples, but the training set has ${count}`)
    }
  }

  /** Runs the tasks that are due between two steps: a checkpoint, an evaluation, and writing the model at the end of the run. */
  async #atStepBoundary(): Promise<void> {
    const { run, reporter } = this.#init
    const { step } = run.progress
    // Between averaging rounds the replicas differ, so these tasks wait until the round is committed.
    if (this.#rounds && step !== this.#committed.step) return
    const before = this.#lastBoundary ?? step - 1
    this.#lastBoundary = step
    const { finished } = run
    const over = this.#endedEpoch
    this.#endedEpoch = undefined
    const due = dueAt(run.job.spec, before, step, over !== undefined)
    if (this.#evaluator !== this.#init.self) return
    const epoch = evaluatedEpoch(run.progress, over)
    // With backup workers, the other ranks keep applying steps meanwhile, so the parameters are copied.
    const parameters = this.#backups > 0 && due.evaluate ? run.arenas.parameters.slice() : run.arenas.parameters
    // The checkpoint comes first, because a model that fits in memory for training may still be too large to evaluate.
    if (due.checkpoint || finished) await reporter.checkpoint(synchronousManifestFields(this.group))
    // A generation that starts after the last step evaluates again, because the previous evaluator may have died before it finished.
    if (due.evaluate || finished) {
      const evaluation = await reporter.evaluate(parameters, this.#ended.signal)
      reporter.evaluation(epoch, step, evaluation)
      if (finished) await reporter.finish(parameters, evaluation)
    }
  }

  #lrScale(): number {
    return this.#init.run.job.spec.scaleLr ? this.group.members.length / this.group.founders : 1
  }

  #failed(error: Error): void {
    if (!this.#ended.signal.aborted) this.#init.reporter.failed(error)
  }
}
