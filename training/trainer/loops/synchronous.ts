import { AbortedError, CrashedError } from '../../../common/index.ts'
import { REASONS } from '../../../jobs/events/generation-cause.ts'
import { type GroupMember, type Progress, replicaMembers } from '../../../jobs/records.ts'
import { scaledByLoad } from '../../../mesh/index.ts'
import { NativeBackend, type NativeObserver } from '../../collectives/native/allreduce.ts'
import { arenaSizes } from '../../collectives/runner.ts'
import type { TensorExchange } from '../../collectives/tensors/exchange.ts'
import { TwoLevelBackend } from '../../collectives/two-level.ts'
import { partsOf } from '../../collectives/two-level-core.ts'
import { resizeArenas } from '../../engines/arenas.ts'
import { codecBetweenGroups } from '../../job/checks.ts'
import { keepsLocalSteps } from '../../job/features.ts'
import type { StepGroup } from '../../job/speed/meter.ts'
import { commitPlanOf } from '../../job/strategy-memory.ts'
import { wireOf } from '../../job/wire.ts'
import { type ExchangeStrategy, type Group, strategyNamed, view, withNodeWorkers } from '../../strategies/index.ts'
import { isCopyingFromLeader, type NodeWorkersState } from '../../strategies/sync/node-workers.ts'
import type { Announcements } from '../network/ask-peers.ts'
import type { TrainerMessage } from '../network/messages.ts'
import { type Apply, StrategyExecutor, type TrainingLoop, type Update } from '../session/strategy-executor.ts'
import { Balancer } from './balancer.ts'
import { type BatchSlice, BatchSlices } from './batch-slices.ts'
import { Boundaries } from './boundaries.ts'
import { agreeOnBuckets } from './buckets.ts'
import { agreeOnTensors, createPartSum, createTensorExchange, has16Bits, type SumsInit } from './by-tensor.ts'
import { CommittedState } from './committed-state.ts'
import type { DeviceGroups } from './devices/device-groups.ts'
import { DriftCheck, type DriftInit } from './drift.ts'
import { EpochAnnouncements } from './epoch-announcements.ts'
import { handleFailedPass } from './failed-pass.ts'
import type { Generation } from './generations-core.ts'
import type { SynchronousHooks, SynchronousHost } from './hooks.ts'
import { FirstStep } from './joining/first-step.ts'
import type { StateDonor } from './joining/state-pieces.ts'
import { synchronousHooks } from './owners.ts'
import { Replica } from './replica.ts'
import { LocalSteps } from './rounds/local-steps.ts'
import { type EpochCount, SampleCounter } from './sample-counter.ts'
import { acquireState, downloadForStart, offerState } from './state-transfer.ts'
import { StepTimes } from './step-times.ts'
import { NodeWorker, strategyOptionsOf } from './workers/node-worker.ts'

/**
 * How long to wait for connections to the other ranks before reporting them unreachable. The timeout grows with the group, because every
 * rank connects to every other rank.
 */
const CONNECT_TIMEOUT_MS = 20_000
const CONNECT_TIMEOUT_PER_PEER_MS = 50

export interface SynchronousInit extends DriftInit {
  /** Whether other trainers on this host may read this trainer's memory. */
  sharesMemory: boolean
  chosenBuckets?: Announcements
  /** Without it, gradients are always exchanged on the host. */
  deviceGroups?: DeviceGroups
  /** Called when the loop has paused between two steps. */
  onPaused?(): void
}

/** The progress after a step or a round, and the epochs that it ends. */
interface Counted {
  progress: Progress
  epochs: EpochCount[]
}

/**
 * Runs one generation of a synchronous job, such as allreduce or local SGD, on one trainer. `#train` is the training loop.
 *
 * If the model is split, the ranks are the holders of this trainer's part, one in each replica, and `Replica` connects it to the others.
 */
export class SynchronousSession implements TrainingLoop, NativeObserver {
  readonly generation: Generation
  /** The state of the strategy's state machine. */
  readonly strategyState: unknown
  /** It is present if local steps survive a change of the group. */
  readonly localSteps: LocalSteps | undefined
  /** Why this trainer cannot take a step until the group changes. */
  waits: string | undefined
  readonly #init: SynchronousInit
  readonly #strategy: ExchangeStrategy<any>
  readonly #rounds: boolean
  /** How many ranks a step may leave out. If there are any, steps can be applied while this rank is still computing. */
  readonly #backups: number
  readonly #hooks: SynchronousHooks
  readonly #boundaries: Boundaries
  /** It is present if the model is split. */
  readonly #replica: Replica | undefined
  /** It is present if the trainers of each node are one rank of the strategy. */
  readonly #worker: NodeWorker | undefined
  /** With a split model: the update that would commit the current step or round. It has to wait for the other parts. */
  #held: Update | undefined
  /** With a split model: the norm of all its gradients in the current step, if they are clipped. */
  #gradientNorm: number | undefined
  readonly #executor: StrategyExecutor
  readonly #ownSlices: BatchSlices
  readonly #times: StepTimes
  readonly #counter: SampleCounter
  readonly #committed: CommittedState
  readonly #epochs: EpochAnnouncements
  readonly #firstStep: FirstStep
  #donor: StateDonor | undefined
  /** It is absent with averaging rounds, which leave all replicas equal, and with backup workers, which update on the host. */
  readonly #drift: DriftCheck | undefined
  /** It is present if the job splits its steps by the speed of the ranks. */
  readonly #balancer: Balancer | undefined
  #native: NativeBackend | undefined
  /** It is present if the trainers of any node sum their gradients on their devices. */
  #twoLevel: TwoLevelBackend | undefined
  /** It is present if a script's gradients are summed tensor by tensor. */
  #tensors: TensorExchange | undefined
  /** The size and the duration of this rank's last forward and backward pass. */
  #computed = { trained: 0, computeMs: 0 }
  /** Whether the exchange starts before all gradients are computed. */
  #hasBuckets = false
  /** The fraction of the gradients that is ready only at the end of the backward pass. */
  #lastBucket = 1
  /** Whether this rank has made its last step and only waits for the job to end, without writing the model. */
  #awaitsEnd = false
  /** Whether this rank has joined without samples, and has yet to finish its first passes. */
  #isWarmingUp = false
  /** Whether the strategy is being told of steps that were applied in an earlier generation. */
  #isReplaying = false
  /** The messages that have arrived before the strategy's start, as those of a leader that takes over a round do. */
  #earlyMessages: { from: string; body: Uint8Array }[] | undefined = []

  /** @param before - the previous generation's session; its strategy state is reused, because it holds a codec's residual */
  constructor(init: SynchronousInit, generation: Generation, before?: SynchronousSession) {
    const { run } = init
    const { spec } = run.job
    const { count } = run.dataset.train
    const { members, algorithm } = generation.record
    this.#init = init
    this.generation = generation
    this.#worker = NodeWorker.of(init, generation, this)
    this.#strategy = this.#worker === undefined ? strategyNamed(algorithm) : withNodeWorkers(strategyNamed(algorithm))
    this.strategyState = before?.strategyState ?? this.#strategy.create(strategyOptionsOf(spec))
    this.#rounds = this.#strategy.rounds ?? false
    this.#backups = this.#strategy.backups?.(this.strategyState) ?? 0
    this.#replica = run.part && new Replica(init, generation)
    if (spec.balance && spec.globalBatch !== undefined)
      this.#balancer = new Balancer(init, generation, spec.globalBatch, before === undefined ? undefined : before.#balancer)
    const ranks = { world: members.length, rank: generation.rank, backups: this.#backups, workers: this.#worker?.workers }
    this.#ownSlices = new BatchSlices({ spec, count, ...ranks, balancer: this.#balancer })
    this.#times = new StepTimes(init.clock, this.#rounds, () => this.#hooks.statistics?.waitMs ?? 0)
    if (keepsLocalSteps(run.job)) this.localSteps = new LocalSteps(init, generation, { spec, count, ...ranks }, before?.localSteps)
    this.#counter = this.localSteps?.counter ?? new SampleCounter(count)
    this.#committed = this.localSteps?.committed ?? new CommittedState(run, commitPlanOf(spec, false))
    this.#executor = new StrategyExecutor(this.#strategy, this.strategyState, {
      ...init,
      arenas: run.arenas,
      device: run.device,
      leavesOptimizer: this.#committed.plan.holdsOptimizer,
      loop: this
    })
    this.#firstStep = new FirstStep(init, generation, before === undefined ? undefined : before.#firstStep)
    this.#epochs = before === undefined ? new EpochAnnouncements(init) : before.#epochs
    if (!this.#rounds && this.#backups === 0)
      this.#drift = new DriftCheck(init, generation, before === undefined ? undefined : before.#drift)
    this.#boundaries = new Boundaries(init, generation, {
      replica: this.#replica,
      committed: this.#rounds ? this.#committed : undefined,
      hasBackups: this.#backups > 0
    })
    const host: SynchronousHost = {
      generation,
      hasRounds: this.#rounds,
      boundaries: this.#boundaries,
      nodeMembers: () => (this.#rounds && this.#worker && this.#worker.members.length > 1 ? this.#worker.members : undefined),
      isCatchingUp: step => step <= (this.localSteps?.continuesUntil ?? -1),
      skipRestOfEpoch: () => this.#advance(this.#counter.skipRestOfEpoch(run.progress))
    }
    this.#hooks = synchronousHooks(init, host, before === undefined ? undefined : before.#hooks)
    before?.close()
    generation.signal.addEventListener('abort', () => this.#stop())
  }

  get #slices(): BatchSlices {
    return this.localSteps?.slices ?? this.#ownSlices
  }

  /** @see StrategyExecutor.betweenEvents */
  betweenEvents<T>(action: () => T | Promise<T>): Promise<T> {
    return this.#executor.betweenEvents(action)
  }

  /** Frees what has outlasted the generation. */
  close(): void {
    this.#native?.close()
    this.#worker?.close()
  }

  /** Whether this trainer is computing, evaluating, writing a checkpoint, or moving data in a native allreduce. */
  get busy(): boolean {
    if (this.#init.deviceGroups?.busy || this.#hooks.isBusy || this.#isWarmingUp || this.#committed.copying !== undefined) return true
    if (this.#replica?.isConnecting) return true
    return (this.#executor.computing && !this.#balancer?.waiting && !this.#awaitsEnd) || this.#native?.transferring === true
  }

  /** @see NativeBackend.traffic */
  nativeTraffic(): { node: string; bytes: number }[] {
    return this.#native?.traffic() ?? []
  }

  /** Whether the loop waits for the next generation. It is undefined unless this trainer takes every step together with all others. */
  get paused(): boolean | undefined {
    const { rank, pause } = this.generation
    if (this.waits !== undefined) return undefined
    return this.#rounds || this.#backups > 0 || rank < 0 || this.#init.run.job.spec.joinsAtOnce ? undefined : pause.isReached
  }

  /** @param requested - the generation that the coordinator wants to pause, if any */
  announcePause(requested: number | undefined): void {
    const { generation, members } = this.generation.whole
    if (requested === generation) this.localSteps?.end.request()
    const step = this.generation.pause.announcement(requested === generation && !this.#rounds)
    if (step !== undefined) for (const { trainer } of members.slice(1)) this.#init.peers.send(trainer, { type: 'pause', generation, step })
  }

  /**
   * Connects to the other ranks, gets the starting state and starts the loop. Call it once, after the previous generation has ended. It
   * resolves when the loop has started, and rejects if the setup fails or the generation ends first.
   */
  async begin(): Promise<void> {
    const { run, peers, deviceGroups } = this.#init
    const { whole, record, rank, signal } = this.generation
    const { job, generation, members } = record
    this.generation.settle(run)
    await downloadForStart(run, this.generation, this.#committed.needed).catch(error => {
      // Any other trainer is restarted when it cannot hash its state for the next vote, but a part is not hashed.
      if (run.part !== undefined) this.#init.reporter.failed(error)
      throw error
    })
    await this.#committed.copying
    await this.#connect(whole.members.filter(m => m.trainer !== peers.self))
    if (rank < 0) return await this.#handOverState()
    this.#balancer?.begin()
    await this.#drift?.begin()
    run.device.updateOnHost = this.#strategy.ownRules === true
    await this.#hooks.connected()
    const isInRound = (await this.localSteps?.takeOver()) ?? false
    const others = members.map(m => m.trainer).toSpliced(rank, 1)
    const encodes = !this.#worker && agreeOnTensors(run, this.generation.wire, this.#init.chosenBuckets, others)
    // With a codec, the engine's buckets serve only device groups.
    const sumsAtOnce = run.part || this.#worker || codecBetweenGroups(run.job.spec)
    const buckets = sumsAtOnce ? [0] : await agreeOnBuckets(run.engine.gradients, this.#init.chosenBuckets, others, signal)
    this.#hasBuckets = buckets.length > 1
    this.#lastBucket = Math.min(1, ...buckets.filter(from => from > 0).map(from => from / run.sizes.size))
    const group: Group = { job, generation, self: peers.self, members, rank, ...run.sizes, buckets, counts: this.#rounds, encodes }
    const triesDevices = deviceGroups !== undefined && (await deviceGroups.applies(this.generation))
    if (!triesDevices || this.#worker !== undefined) await this.#chooseBackend(group)
    await this.#firstStep.agree(encodes && !triesDevices, this.#hooks.comparison !== undefined)
    if (!isInRound) await acquireState(this.#init, this.generation, this.#worker?.donorAmong(record.resume))
    await this.#hooks.stateAcquired()
    // A loop that has ended may answer no further call.
    if (deviceGroups !== undefined && !run.finished) await deviceGroups.leave()
    signal.throwIfAborted()
    // A lone rank's plain allreduce leaves the gradients as they are.
    run.device.localGradients = this.#rounds || (members.length === 1 && this.#native !== undefined)
    run.memory.replicas = members.length
    this.#catchUp()
    this.#hooks.starting()
    if (isInRound) this.#boundaries.lastStep = record.resume.step
    else if (this.#rounds) this.#committed.commit()
    if (this.#committed.copying !== undefined) await this.#committed.copying
    signal.throwIfAborted()
    this.#donor = offerState(this.#init, this.generation, this.#committed.arenas ?? run.arenas)
    // The engine's process may restart to reach the starting state, so the devices form their groups only now.
    if (triesDevices && this.#replica !== undefined && !run.finished) {
      try {
        await this.#replica.connectAtOnce()
      } catch (error) {
        return this.#failed(error as Error)
      }
    }
    if (this.#worker !== undefined) {
      await this.#worker.begin(group, triesDevices ? deviceGroups : undefined, isInRound)
      run.device.localGradients = this.#rounds && !this.#worker.sumsOnHost
    } else if (triesDevices) await this.#chooseDevices(deviceGroups, group)
    signal.throwIfAborted()
    const start = (step: number) => this.#executor.start(group, step, this.#twoLevel ?? this.#tensors ?? this.#native)
    if (this.localSteps === undefined) start(run.progress.step)
    else this.localSteps.start(this.#executor, start)
    for (const message of this.#earlyMessages!) this.#executor.event({ type: 'message', ...message })
    this.#earlyMessages = undefined
    this.#train().catch(error => this.#failed(error))
  }

  /** A member that belongs to no replica only sends its part to the trainers that lack it. */
  async #handOverState(): Promise<void> {
    await acquireState(this.#init, this.generation)
    if (this.generation.hasState) this.#donor = offerState(this.#init, this.generation, this.#init.run.arenas)
    if (!this.#init.run.finished) await this.#init.deviceGroups?.leave()
  }

  /** An engine notices a lost part before the generation ends. After any other error it cannot join another generation. */
  #failed(error: Error): void {
    const { reporter, coordinator } = this.#init
    const hasEnded = this.generation.signal.aborted
    if (this.#replica !== undefined && error instanceof AbortedError) {
      if (!hasEnded) coordinator.reportFault(error)
    } else if (!hasEnded || (this.#replica !== undefined && error instanceof CrashedError)) reporter.failed(error)
  }

  async #passFailed(error: Error): Promise<undefined> {
    if (this.#replica !== undefined) throw error
    this.waits = await handleFailedPass(this.#init, this.generation, error, !this.#rounds && this.#backups === 0)
  }

  /** The training loop. It returns when the job has finished or the generation has ended. */
  async #train(): Promise<void> {
    const { run } = this.#init
    const { signal, record } = this.generation
    await this.#executor.betweenEvents(() => {})
    await this.#replica?.join()
    await this.#boundaries.begin()
    await this.#hooks.beforeFirstStep()
    this.#isReplaying = this.localSteps !== undefined
    await this.localSteps?.replay(this.#executor, () => this.commit())
    this.#isReplaying = false
    // The strategy asks for a step once the previous one has been applied and no peer reads the gradients any more.
    while ((await this.#executor.nextStep()) !== undefined) {
      if (this.#committed.copying !== undefined) await this.#committed.copying
      if (signal.aborted) return
      this.#times.stepRequested()
      await this.#hooks.beforeStep()
      this.#times.updateAwaited()
      // The next generation runs the tasks that are due at this step.
      if (!run.finished && this.generation.pause.holdsAt(run.progress.step)) return this.#init.onPaused?.()

      // Checkpoint and evaluate. With backup workers, more steps can be applied meanwhile, so this repeats until it has caught up.
      for (let handled = -1; handled !== run.progress.step && !signal.aborted; ) {
        handled = run.progress.step
        await this.#boundaries.checkpointAndEvaluate()
        if (this.#boundaries.stoppedEarly) return
      }
      this.#awaitsEnd = run.finished && (!this.#boundaries.evaluates || this.#boundaries.lastStep !== run.progress.step)
      if (this.localSteps?.end.closeIfDue() || signal.aborted || run.finished) return
      const last = run.isLast(this.#slices.after(run.progress).epoch !== run.progress.epoch)
      const compares = (await this.#hooks.comparison?.isDue(last)) ?? false
      if (this.#drift?.isDue(last, compares)) await this.#compareReplicas(this.#drift)
      if (this.#balancer !== undefined) await this.#balancer.enter(run.progress.step + 1)

      // Compute the gradients of this rank's slice of the global batch.
      const step = { generation: record.generation, step: run.progress.step + 1 }
      const { sharers, ...slice } = this.#firstStep.slice(run.progress) ?? this.#slices.next(run.progress)
      if (this.#backups > 0 && slice.start === slice.end) {
        this.#executor.event({ type: 'idle', ...step })
        continue
      }
      this.#isWarmingUp = this.#firstStep.isSpared
      if (compares && !this.#isWarmingUp && !(await this.#runTrials(slice, compares))) return
      const sizes = await this.#compute(step, slice).catch(error => this.#passFailed(error))
      if (sizes === undefined) return
      this.generation.pause.contributed = step.step

      // Exchange and update. Allreduce sums the gradients over the ranks, and then applies the sum. Periodic averaging applies the local
      // gradients, and every few steps it averages the replicas and commits.
      const rate = run.rate() * this.#lrScale()
      const gradients = { type: 'gradients', ...step, ...sizes, rate, last, sharers } as const
      for await (const updates of this.#executor.exchange(this.localSteps ? await this.localSteps.complete(gradients) : gradients)) {
        for (const update of updates) {
          if (update.type === 'apply') this.apply(update)
          else this.commit()
        }
        // The exchange has begun, so a joiner's first passes hold up nobody. It must not apply the sum unless it agrees with the others.
        if (this.#isWarmingUp && !(await this.#runTrials(slice, compares))) return this.#executor.freeze()
      }
      if (this.#replica !== undefined) await this.#commitWithParts(this.#replica)
    }
  }

  async #compareReplicas(drift: DriftCheck): Promise<void> {
    if (await drift.areEqualOnDevices()) return
    // The reference could not copy its state from the device later, when its step waits for a sum with the rank that asks for it.
    if (this.#hooks.statistics !== undefined) await this.#init.run.device.toHost()
    await drift.check()
  }

  /** Runs the passes whose gradients do not count, and returns whether this trainer may go on. */
  async #runTrials(slice: Omit<BatchSlice, 'sharers'>, compares: boolean): Promise<boolean> {
    const { run } = this.#init
    const comparison = this.#hooks.comparison!
    const nextBatch = () => {
      this.#prefetchAfter(run.progress)
      return run.batches.read(slice)
    }
    try {
      if (compares && !(await comparison.compare(nextBatch))) return false
      if (this.#isWarmingUp) await comparison.warmUp(nextBatch)
      return true
    } catch (error) {
      await this.#passFailed(error as Error)
      return false
    } finally {
      this.#isWarmingUp = false
    }
  }

  #prefetchAfter(progress: Progress): void {
    const { batches, job } = this.#init.run
    batches.prefetch(this.#slices.following(progress, batches.depth).filter(({ epoch }) => epoch < job.spec.epochs))
  }

  /**
   * Reads a slice and runs the forward and backward pass. The exchange of each gradient bucket starts as soon as the bucket is ready.
   *
   * @returns the divisor of this rank's loss and the number of its samples, or undefined if the generation has ended
   */
  async #compute(step: { generation: number; step: number }, { pieces, ofNode, ...slice }: Omit<BatchSlice, 'sharers'>) {
    const { run, reporter } = this.#init
    const { signal } = this.generation
    const { progress } = run
    const started = this.#workingTime()
    const batch = await run.batches.read(slice)
    const { count } = batch
    if (signal.aborted) return undefined

    this.#times.computeStarted()
    const onHost = this.#hasBuckets ? (from: number) => this.#executor.event({ type: 'ready', ...step, from }) : undefined
    const onReady = this.#twoLevel === undefined ? onHost : this.#twoLevel.onReady
    const receiver = this.#tensors
    const onNode = this.#worker && { isShare: true, ...(this.#rounds && { summedPositions: ofNode }) }
    const allreduce = this.#hooks.sumsDuring(step.step)
    const computing = this.#firstStep.compute(batch, { onReady, receiver, signal, allreduce, logs: this.#hooks.logs, pieces, ...onNode })
    this.#prefetchAfter(progress)
    const { computeMs, denominator } = await computing
    this.#hooks.computed(step.step, count)
    const waitMs = this.#times.computeFinished()
    this.#balancer?.computed(step.step, count, this.#workingTime() - started)
    this.#computed = { trained: count / (run.part?.count ?? 1), computeMs: Math.max(0, computeMs - waitMs) }

    if (this.#replica !== undefined) {
      // A part's checkpoint is written from the arenas during the pass.
      await reporter.stateReleased()
      await this.#replica.shareOverflow()
      if (this.#rounds) this.#gradientNorm = await this.#replica.gradientNorm()
    }
    if (this.#worker === undefined) return { samples: this.#replica === undefined ? denominator : run.tail().denominator, count }
    if (!(await this.#worker.sum(step.step))) return undefined
    run.adjustGradients()
    return { samples: run.tail().denominator, count: run.tail().samples }
  }

  apply(update: Apply): void {
    if (this.#isReplaying) return
    if (this.#replica !== undefined && !this.#rounds) this.#held = update
    else this.#applyStep(update, this.#countStep(update))
  }

  commit(): void {
    if (this.#replica !== undefined) this.#held = { type: 'commit' }
    else this.#commitRound(this.#countRound())
  }

  /** The loop awaits a commit's copy before its next step, so this blocks only for a strategy that receives right after its commit. */
  beforeWrite(): void {
    this.#committed.finishCopy()
  }

  writable(): Promise<void> | undefined {
    return this.#committed.reading
  }

  /** Carries out the update that was held back, once all parts of all replicas are able to. See commit-core.ts. */
  async #commitWithParts(replica: Replica): Promise<void> {
    await this.#executor.betweenEvents(() => {})
    const held = this.#held
    this.#held = undefined
    if (held === undefined || this.generation.signal.aborted) return
    const before = this.#committed.progress ?? this.#init.run.progress
    if (held.type === 'apply') this.#gradientNorm = await replica.gradientNorm()
    const counted = held.type === 'apply' ? this.#countStep(held) : this.#countRound()
    await replica.commit({
      before,
      after: counted.progress,
      apply: () => (held.type === 'apply' ? this.#applyStep(held, counted) : this.#commitRound(counted)),
      discard: () => this.#committed.rollBack()
    })
  }

  #countStep({ gradients, ranks }: Apply): Counted {
    const { run } = this.#init
    const before = run.progress
    const progress = this.#counter.step(before, { step: before.step + 1, ...this.#slices.after(before, ranks) })
    // Without rounds every step is committed at once, and the tail is the sum over the ranks whose gradients it applies.
    return this.#rounds ? { progress, epochs: [] } : this.#counter.commit(progress, [run.tail(gradients).samples])
  }

  #countRound(): Counted {
    const { run } = this.#init
    const counts = this.#strategy.counts?.(this.strategyState)
    return this.#counter.commit(run.progress, counts ? view(run.arenas, counts) : (this.localSteps?.assigned() ?? this.#counter.assigned()))
  }

  /** Takes the optimizer step and reports it. */
  #applyStep({ scale, gradients, ranks }: Apply, counted: Counted): void {
    const { run, reporter, peers } = this.#init
    const { whole, rank } = this.generation
    const before = run.progress
    const { exchangeMs, aheadMs } = this.#times.exchangeFinished()
    this.beforeWrite()
    run.apply(this.#lrScale() * scale, gradients, this.#gradientNorm)
    if (run.device.updateOnHost) run.device.changed(['parameters'])
    const { lossSum, denominator, samples } = run.tail(gradients)
    run.progress = counted.progress
    this.#drift?.applied()
    this.localSteps?.applied(before)
    const updateMs = this.#times.updateFinished()
    // A step without samples has no loss to report.
    if (samples === 0 && (this.#rounds || run.engine.loop.callsOptimizer)) {
      this.#endEpochs(counted.epochs)
      return
    }
    reporter.applied({
      rank: run.part === undefined ? rank : rank * run.part.count + run.part.index,
      epoch: before.epoch,
      step: run.progress.step,
      samples: run.samples,
      loss: denominator > 0 ? lossSum / denominator : 0,
      lossSamples: samples,
      ...((ranks?.includes(rank) ?? true) ? { ...this.#computed, exchangeMs } : { trained: 0, computeMs: 0, exchangeMs: 0 }),
      updateMs,
      saveMs: this.#boundaries.takeSaveMs(),
      group: this.#stepGroup(before.step),
      share: this.#balancer?.sharesAt(run.progress.step)[rank],
      staleness: 0,
      aheadMs: this.#backups > 0 ? 0 : aheadMs,
      bytesSent: peers.bytesSent(whole.members.map(m => m.trainer)),
      last: run.progress.epoch !== before.epoch || run.finished
    })
    this.#endEpochs(counted.epochs)
  }

  /** All ranks have averaged their local steps, so these can no longer be undone. */
  #commitRound({ progress, epochs }: Counted): void {
    this.localSteps?.nextRound((progress.missing ?? 0) - (this.#init.run.progress.missing ?? 0))
    this.#init.run.progress = progress
    this.#committed.commit(true)
    this.#endEpochs(epochs)
  }

  #advance({ progress, epochs }: Counted): void {
    this.#init.run.progress = progress
    this.#endEpochs(epochs)
  }

  message(from: string, message: TrainerMessage): void {
    const { generation } = this
    if (message.type === 'pause' && message.generation === generation.record.generation) generation.pause.step = message.step
    else if (message.type === 'piece') this.#donor?.requested(from, message)
    else if (message.type === 'statistics') this.#hooks.statistics?.receive(from, message)
    else if (message.type === 'replica') this.#replica?.receive(from, message)
    else if (message.type === 'drift') this.#drift?.requested(from, message)
    else if (message.type === 'strategy' && message.generation === generation.record.generation && generation.includes(from)) {
      if (this.#worker !== undefined && this.#earlyMessages !== undefined) this.#earlyMessages.push({ from, body: message.body.slice() })
      else this.#executor.event({ type: 'message', from, body: message.body })
    }
  }

  /** If the channel to a member closes, the generation cannot continue. */
  channelChanged(peer: string, connected: boolean): void {
    const { generation } = this
    if (connected || generation.signal.aborted || !generation.started || !generation.includes(peer)) return
    this.fault(peer, new Error('the channel closed'))
  }

  fault(trainer: string, error: Error): void {
    this.#init.coordinator.reportFault(error, trainer)
  }

  rdmaReturned(): void {
    if (!this.#init.run.finished) this.#init.coordinator.requestGeneration?.(REASONS.rdma)
  }

  exchangeStarted(): void {
    this.#times.exchangeStarted()
  }

  sentNatively(bytes: number): void {
    this.#init.peers.addBytesSent(bytes)
  }

  /**
   * Runs when the generation ends, which can happen anywhere except within {@link apply}. Afterwards no step is applied, the transfers are
   * cancelled, and the run is at its last committed step. A backward pass in progress may finish, but its gradients are discarded.
   * A step of a split model that is already prepared stays so, until the next generation settles it, and so do {@link localSteps}.
   */
  #stop(): void {
    const isTorn = this.#worker !== undefined && isCopyingFromLeader(this.strategyState as NodeWorkersState)
    this.#executor.freeze()
    this.#native?.stop()
    this.#worker?.stop()
    if (isTorn) this.localSteps?.undo()
    if (this.#init.run.prepared === undefined && this.localSteps === undefined) this.#committed.rollBack()
    this.#init.peers.endGeneration(this.generation.record.generation)
  }

  /** Waits for channels to all other ranks. It reports those that it cannot reach, so that the coordinator can evict one side. */
  async #connect(others: readonly GroupMember[]): Promise<void> {
    const { peers, coordinator } = this.#init
    const { signal } = this.generation
    const trainers = others.map(m => m.trainer)
    const timeoutMs = scaledByLoad(CONNECT_TIMEOUT_MS + CONNECT_TIMEOUT_PER_PEER_MS * others.length)
    peers.allow(trainers)
    for (;;) {
      try {
        await peers.connect(others, AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)]))
        break
      } catch {
        signal.throwIfAborted()
        coordinator.reportUnreachable(trainers.filter(trainer => peers.channel(trainer) === undefined))
      }
    }
    this.generation.wire = wireOf(await peers.wireVersion(trainers, signal), this.#init.run.job)
  }

  /** The native layer sums the gradients themselves, and the plain sum of a round. Any other allreduce uses the channels. */
  async #chooseBackend(group: Group): Promise<void> {
    const spec = this.#allreduceOf(group)
    const byTensor = group.encodes && this.generation.wire.sumsTensorsByNode
    if (spec?.range.arena === 'gradients') await this.#createNative().negotiate(spec, byTensor)
    else if (this.#rounds && this.generation.wire.sumsRoundsNatively) await this.#sumRoundsNatively(group)
    if (group.encodes) this.#tensors = createTensorExchange(this.#sumsInit())
    resizeArenas(this.#init.run.arenas, arenaSizes(this.#strategy, this.strategyState, group, this.#tensors ?? this.#native))
  }

  async #sumRoundsNatively(group: Group): Promise<void> {
    const { arenas } = this.#init.run
    const [spec, ...others] = this.#strategy.allreduces?.(this.strategyState, group, group.generation, 0) ?? []
    if (spec?.range.arena !== 'outgoing' || spec.range.offset > 0 || others.length > 0 || group.members.length === 1) return
    resizeArenas(arenas, { ...this.#strategy.arenas(this.strategyState, group), landing: arenas.landing.length })
    await this.#createNative(arenas.outgoing.subarray(0, spec.range.length)).negotiate(spec)
  }

  /** Sets up the two-level exchange, or the one on the host if no node has a working device group. */
  async #chooseDevices(deviceGroups: DeviceGroups, group: Group): Promise<void> {
    const { run } = this.#init
    const { rank, signal } = this.generation
    const grouping = run.finished ? undefined : await deviceGroups.form(this.generation)
    if (grouping === undefined) return await this.#chooseBackend(group)
    const { algorithm, segment } = this.#allreduceOf(group)!
    const isOneGroup = grouping.groups.length === 1
    const { groups, own: node, buckets } = grouping
    const parts = partsOf(groups, { length: group.size, tail: group.tail, buckets }, algorithm).filter(({ ranks }) => ranks.includes(rank))
    const sumNatively = isOneGroup || segment !== undefined ? undefined : await this.#createNative().negotiateParts(parts)
    signal.throwIfAborted()
    const repeatStep = (reason: string) => this.#init.coordinator.reportFault(new Error(reason))
    const sumParts = group.encodes && !isOneGroup ? createPartSum(this.#sumsInit(), parts) : sumNatively
    this.#twoLevel = new TwoLevelBackend({ node, parts, buckets, isOneGroup, sumParts, overlapsAlone: group.encodes, signal, repeatStep })
    resizeArenas(run.arenas, { ...this.#strategy.arenas(this.strategyState, group), landing: this.#twoLevel.landingFloats })
    run.device.localGradients = node !== undefined
  }

  #sumsInit(): SumsInit {
    return { ...this.#init, generation: this.generation, native: this.#native!, observer: this }
  }

  #allreduceOf(group: Group) {
    const { generation, resume } = this.generation.record
    return this.#strategy.allreduces?.(this.strategyState, group, generation, resume.step)[0]
  }

  #createNative(array = this.#init.run.arenas.gradients): NativeBackend {
    const { run, peers, clock, logger, sharesMemory: allowed } = this.#init
    const { record, rank, signal, wire } = this.generation
    const ranks = {
      generation: record.generation,
      members: record.members,
      rank,
      endpoint: peers.endpoint,
      packs: wire.packsGradients && run.job.spec.scriptArgs !== undefined,
      has16Bits: has16Bits(run, wire)
    }
    this.#native = new NativeBackend({ ...ranks, wireVersion: wire.version, array, allowed, clock, logger, signal, observer: this })
    return this.#native
  }

  /** Repeats the reports that the previous generation may have missed at its last step. */
  #catchUp(): void {
    const { whole } = this.generation
    const { from, checkpoint } = whole.resume
    const { step, epoch, position } = this.#init.run.progress
    if (from.length === 0 && checkpoint === undefined) {
      // The job starts here. If it resumes an earlier run, that run has already saved and reported this step.
      if (step > 0) this.#boundaries.lastStep = step
      return
    }
    if (position === 0 && epoch > 0) this.#boundaries.endedEpoch = epoch - 1
    const training = this.#replica === undefined ? whole.members : replicaMembers(whole)
    const survivors = from.filter(trainer => training.some(m => m.trainer === trainer))
    if (survivors.length > 0) this.#epochs.repeatLost(survivors)
  }

  #endEpochs(epochs: EpochCount[]): void {
    if (epochs.length === 0) return
    this.#boundaries.endedEpoch = epochs.at(-1)!.epoch
    this.#epochs.announce(epochs, this.#boundaries.evaluator)
  }

  /** Reads a clock that stands still while this rank waits for the batch statistics of the others. */
  #workingTime(): number {
    return this.#init.clock.now() - (this.#hooks.statistics?.waitMs ?? 0)
  }

  /** Describes the step after `previous` for the verdict on the job's speed. No machine could train a split model alone. */
  #stepGroup(previous: number): StepGroup | undefined {
    if (this.#replica !== undefined) return undefined
    const { generation, members } = this.generation.record
    return {
      name: String(generation),
      size: members.length,
      isMain: this.#boundaries.evaluates,
      isSettling: this.#balancer && previous <= this.#balancer.settlesAfter,
      followsRound: this.#rounds ? this.#committed.step === previous : undefined,
      lastBucket: this.#tensors?.lastBucket ?? this.#lastBucket,
      sharesBatch: this.#times.hasSums
    }
  }

  #lrScale(): number {
    const { members, founders: initialWorldSize } = this.generation.record
    return this.#init.run.job.spec.scaleLr ? members.length / initialWorldSize : 1
  }
}
