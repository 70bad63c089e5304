import type { Progress } from '../../../jobs/records.ts'
import type { StepGroup } from '../../job/speed/meter.ts'
import { isCopyingFromLeader, type NodeWorkersState } from '../../strategies/sync/node-workers.ts'
import type { TrainerMessage } from '../network/messages.ts'
import type { ComputeOptions } from '../run/run.ts'
import { type Apply, StrategyExecutor, type TrainingLoop } from '../session/strategy-executor.ts'
import { Balancer } from './balancer.ts'
import type { BatchSlice } from './batch-slices.ts'
import { Boundaries } from './boundaries.ts'
import { DriftCheck, type DriftInit } from './drift.ts'
import type { Exchange } from './exchange/exchange.ts'
import { donorOfWorker, workerMembers } from './exchange/node-worker.ts'
import { planSteps, type StepPlan } from './exchange/plan-core.ts'
import { ExchangeSetup, type SetupInit } from './exchange/setup.ts'
import type { Generation } from './generations-core.ts'
import type { SynchronousHooks, SynchronousHost } from './hooks.ts'
import { agreeOnFirstStep, type FirstStep } from './joining/first-step.ts'
import type { StateDonor } from './joining/state-pieces.ts'
import { synchronousHooks } from './owners.ts'
import { LocalSteps } from './rounds/local-steps.ts'
import type { Counted } from './sample-counter.ts'
import { acquireState, downloadForStart, offerState } from './state-transfer.ts'
import { StepTimes } from './step-times.ts'
import { Passes } from './steps/passes.ts'
import { Replica } from './steps/replica.ts'
import { Rounds, type Steps, type StepsInit, WholeSteps } from './steps/steps.ts'
import { type Model, wholeModel } from './steps/whole-model.ts'

const STEPS: Record<StepPlan['commits'], new (init: StepsInit, before?: LocalSteps) => Steps> = {
  steps: WholeSteps,
  rounds: Rounds,
  'kept rounds': LocalSteps
}

export interface SynchronousInit extends DriftInit, SetupInit {
  /** Called when the loop has paused between two steps. */
  onPaused?(): void
}

/**
 * Runs one generation of a synchronous job, such as allreduce or local SGD, on one trainer. `#train` is the training loop.
 *
 * The plan (exchange/plan-core.ts) chooses three pieces for it: the {@link Exchange} sums, the {@link Steps} say when a step is final, and
 * the {@link Model} is whole or split. The ranks of a split model are the holders of this trainer's part, one in each replica.
 */
export class SynchronousSession {
  readonly generation: Generation
  readonly plan: StepPlan
  /** Why this trainer cannot take a step until the group changes. */
  waits: string | undefined
  readonly #init: SynchronousInit
  readonly #model: Model
  readonly #steps: Steps
  readonly #setup: ExchangeSetup
  /** These two are set before the loop starts. With several buckets, the exchange starts before all gradients are computed. */
  #exchange!: Exchange
  #buckets: readonly number[] = []
  readonly #hooks: SynchronousHooks
  readonly #boundaries: Boundaries
  readonly #executor: StrategyExecutor
  readonly #times: StepTimes
  readonly #passes: Passes
  #donor: StateDonor | undefined
  /** It is absent with averaging rounds, which leave all replicas equal, and with backup workers, which update on the host. */
  readonly #drift: DriftCheck | undefined
  /** It is present if the job splits its steps by the speed of the ranks. */
  readonly #balancer: Balancer | undefined
  /** The size and the duration of this rank's last forward and backward pass. */
  #computed = { trained: 0, computeMs: 0 }
  /** Whether this rank has made its last step and only waits for the job to end, without writing the model. */
  #awaitsEnd = false
  /** Whether this rank has joined without samples, and has yet to finish its first passes. */
  #isWarmingUp = false
  /** The messages for a node's worker before the strategy's start, such as those of a leader that takes over a round. */
  #earlyMessages: { from: string; body: Uint8Array }[] | undefined

  /** @param before - the previous generation's session */
  constructor(init: SynchronousInit, generation: Generation, before?: SynchronousSession) {
    const { run } = init
    const { record, rank } = generation
    const plan = planSteps(run.job, record, before?.plan.state)
    const { spec, backups, workers } = plan
    const hasRounds = plan.commits !== 'steps'
    this.#init = init
    this.generation = generation
    this.plan = plan
    this.#earlyMessages = workers && []
    this.#passes = before ? before.#passes : new Passes()
    this.#times = new StepTimes(init.clock, hasRounds, () => this.#hooks.statistics?.waitMs ?? 0)
    this.#setup = new ExchangeSetup(init, generation, () => this.#times.exchangeStarted())
    if (spec.balance && spec.globalBatch)
      this.#balancer = new Balancer(init, generation, spec.globalBatch, before ? before.#balancer : undefined)
    if (plan.isLockstep) this.#drift = new DriftCheck(init, generation, before ? before.#drift : undefined)

    const model = plan.isSplit ? new Replica(init, generation, hasRounds) : wholeModel(init, generation, plan.isLockstep)
    const { count } = run.dataset.train
    const assignment = { spec, count, world: record.members.length, rank, backups, workers, balancer: this.#balancer }
    const [applyStep, advance] = [this.#applyStep.bind(this), (counted: Counted) => this.#boundaries.advance(counted)]
    this.#model = model
    this.#steps = new STEPS[plan.commits]({ ...init, generation, plan, model, assignment, applyStep, advance }, before?.localSteps)
    const { committed, counter } = this.#steps
    const parts = { model, committed: hasRounds ? committed : undefined, hasBackups: backups > 0 }
    this.#boundaries = new Boundaries(init, generation, parts, before ? before.#boundaries : undefined)

    const loop: TrainingLoop = {
      ...this.#setup.observer,
      apply: update => this.#steps.apply(update),
      commit: () => this.#steps.commit?.(),
      // The loop awaits a commit's copy before its next step, so this blocks only for a strategy that receives right after its commit.
      beforeWrite: () => committed.finishCopy(),
      writable: () => committed.reading
    }
    const memory = { arenas: run.arenas, device: run.device, leavesOptimizer: committed.plan.holdsOptimizer }
    this.#executor = new StrategyExecutor(plan.strategy, plan.state, { ...init, ...memory, loop })
    const mates = workerMembers(plan, generation)
    const host: SynchronousHost = {
      generation,
      hasRounds,
      boundaries: this.#boundaries,
      nodeMembers: () => (hasRounds && mates.length > 1 ? mates : undefined),
      isCatchingUp: step => step <= (this.localSteps?.continuesUntil ?? -1),
      endsRound: step => hasRounds && step === plan.strategy.roundEnd?.(plan.state, committed.step!),
      skipRestOfEpoch: () => advance(counter.skipRestOfEpoch(run.progress))
    }
    this.#hooks = synchronousHooks(init, host, before ? before.#hooks : undefined)
    before?.close()
    generation.signal.addEventListener('abort', () => this.#stop())
  }

  /**
   * Connects to the other ranks, gets the starting state and starts the loop. Call it once, after the previous generation has ended. It
   * resolves when the loop has started, and rejects if the setup fails or the generation ends first.
   */
  async begin(): Promise<void> {
    const { run, reporter } = this.#init
    const { rank, signal } = this.generation
    this.generation.settle(run)
    await downloadForStart(run, this.generation, this.#steps.committed.needed).catch(error => {
      // Any other trainer is restarted when it cannot hash its state for the next vote, but a part is not hashed.
      if (this.plan.isSplit) reporter.failed(error)
      throw error
    })
    await this.#steps.committed.copying
    await this.#setup.connect()
    if (rank < 0) return await this.#handOverState()

    this.#balancer?.begin()
    await this.#drift?.begin()
    run.device.updateOnHost = this.plan.strategy.ownRules === true
    await this.#hooks.connected()
    const isInRound = (await this.#steps.takeOver?.()) ?? false
    const plan = await this.#setup.prepare(this.plan)
    const first = await agreeOnFirstStep(this.#init, this.generation, plan, this.#passes, this.#hooks.comparison !== undefined)
    await this.#reachStartingState(isInRound)
    try {
      if (plan.devices !== 'none' && !run.finished) await this.#model.connectAtOnce?.()
    } catch (error) {
      return this.#model.failed(error as Error)
    }
    this.#exchange = await this.#setup.open(plan, isInRound)
    signal.throwIfAborted()

    this.#buckets = plan.group.buckets!
    run.device.localGradients = this.#exchange.leavesGradients
    const start = (step: number) => this.#executor.start(plan.group, step, this.#exchange.backend)
    if (this.#steps.start === undefined) start(run.progress.step)
    else this.#steps.start(this.#executor, start)
    for (const message of this.#earlyMessages ?? []) this.#executor.event({ type: 'message', ...message })
    this.#earlyMessages = undefined
    this.#train(first).catch(error => this.#model.failed(error))
  }

  /** Gets the state that the generation starts from, unless it continues a round, and offers it to the other members. */
  async #reachStartingState(isInRound: boolean): Promise<void> {
    const { run, deviceGroups } = this.#init
    const { record, signal } = this.generation
    const { committed } = this.#steps
    if (!isInRound) await acquireState(this.#init, this.generation, donorOfWorker(this.plan, this.generation))
    await this.#hooks.stateAcquired()
    // A loop that has ended may answer no further call.
    if (!run.finished) await deviceGroups?.leave()
    signal.throwIfAborted()
    run.memory.replicas = record.members.length
    this.#boundaries.catchUp()
    this.#hooks.starting()
    if (isInRound) this.#boundaries.lastStep = record.resume.step
    else this.#steps.stateAcquired?.()
    await committed.copying
    signal.throwIfAborted()
    this.#donor = offerState(this.#init, this.generation, committed.arenas ?? run.arenas)
  }

  /** A member that belongs to no replica only sends its part to the trainers that lack it. */
  async #handOverState(): Promise<void> {
    await acquireState(this.#init, this.generation)
    if (this.generation.hasState) this.#donor = offerState(this.#init, this.generation, this.#init.run.arenas)
    if (!this.#init.run.finished) await this.#init.deviceGroups?.leave()
  }

  /** The training loop. It returns when the job has finished or the generation has ended. */
  async #train(first: FirstStep | undefined): Promise<void> {
    const { run } = this.#init
    const { signal, record } = this.generation
    await this.#executor.betweenEvents(() => {})
    await this.#model.join?.()
    await this.#boundaries.begin()
    await this.#hooks.beforeFirstStep()
    await this.#steps.beforeFirstStep?.(this.#executor)
    // The strategy asks for a step once the previous one has been applied and no peer reads the gradients any more.
    while ((await this.#executor.nextStep()) !== undefined) {
      this.#continueAfterMerge()
      if (this.#steps.committed.copying !== undefined) await this.#steps.committed.copying
      if (signal.aborted) return
      this.#times.stepRequested()
      await this.#hooks.beforeStep()
      this.#times.updateAwaited()
      // The next generation runs the tasks that are due at this step.
      if (!run.finished && this.generation.pause.holdsAt(run.progress.step)) return this.#init.onPaused?.()

      await this.#runDueTasks()
      if (this.#boundaries.stoppedEarly) return
      this.#awaitsEnd = run.finished && (!this.#boundaries.evaluates || this.#boundaries.lastStep !== run.progress.step)
      if (this.#steps.closeIfDue?.() || signal.aborted || run.finished) return
      const last = run.isLast(this.#steps.slices.after(run.progress).epoch !== run.progress.epoch)
      const compares = (await this.#hooks.comparison?.isDue(last)) ?? false
      if (this.#drift?.isDue(last, compares)) await this.#compareReplicas(this.#drift)
      if (this.#balancer !== undefined) await this.#balancer.enter(run.progress.step + 1)

      // A joiner without samples runs its trial passes during the exchange, where they hold up nobody.
      const isFirst = run.progress.step === record.resume.step && run.progress.epoch === record.resume.epoch
      const agreed = isFirst ? first : undefined
      const slice = agreed?.slice ?? this.#steps.slices.next(run.progress)
      this.#isWarmingUp = agreed?.isSpared === true
      if (compares && !this.#isWarmingUp) {
        const agrees = await this.#runTrials(slice, true)
        if (!agrees) return
      }
      const step = { generation: record.generation, step: run.progress.step + 1 }
      if (this.plan.backups > 0 && slice.start === slice.end) {
        this.#executor.event({ type: 'idle', ...step })
        continue
      }

      // Compute this rank's gradients.
      const sizes = await this.#compute(step, slice, agreed?.options).catch(error => this.#passFailed(error))
      if (sizes === undefined) return
      this.generation.pause.contributed = step.step
      const own = { type: 'gradients', ...step, ...sizes, rate: run.rate() * this.#lrScale(), last, sharers: slice.sharers } as const
      const gradients = (await this.#steps.complete?.(own)) ?? own

      // Exchange and apply them. Allreduce applies their sum. Periodic averaging applies this rank's, and every few steps it commits.
      for await (const updates of this.#executor.exchange(gradients)) {
        for (const update of updates) {
          if (update.type === 'apply') this.#steps.apply(update)
          else this.#steps.commit?.()
        }
        if (!this.#isWarmingUp) continue
        const agrees = await this.#runTrials(slice, compares)
        // The joiner must not apply the sum unless it agrees with the others.
        if (!agrees) return this.#executor.freeze()
      }
      await this.#model.afterExchange?.(this.#executor.betweenEvents(() => {}))
    }
  }

  /** The strategy must have finished the round, because it may read the parameters after its commit, and the script may wait for peers. */
  #continueAfterMerge(): void {
    this.#steps.committed.continueScript(() => this.#hooks.afterMerge?.())
  }

  /** Writes a checkpoint, evaluates or ends the job. With backup workers, more steps can be applied meanwhile, so this may repeat. */
  async #runDueTasks(): Promise<void> {
    const { run } = this.#init
    for (let handled = -1; handled !== run.progress.step && !this.generation.signal.aborted && !this.#boundaries.stoppedEarly;) {
      handled = run.progress.step
      await this.#boundaries.checkpointAndEvaluate()
    }
  }

  /**
   * Reads a slice and runs the forward and backward pass. The exchange of each gradient bucket starts as soon as the bucket is ready.
   *
   * @returns the divisor of this rank's loss and the number of its samples, or undefined if the generation has ended
   */
  async #compute(step: { generation: number; step: number }, slice: BatchSlice, given?: ComputeOptions) {
    const { run } = this.#init
    const { signal, record } = this.generation
    const { progress } = run
    const started = this.#workingTime()
    const batch = await run.batches.read(slice)
    const { count } = batch
    if (signal.aborted) return undefined

    this.#times.computeStarted()
    const onReady = this.#buckets.length > 1 ? (from: number) => this.#executor.event({ type: 'ready', ...step, from }) : undefined
    const sums = { allreduce: this.#hooks.sumsDuring(step.step), logs: this.#hooks.logs, onReady, ...this.#exchange.passOptions?.(slice) }
    const computing = this.#passes.compute(run, batch, { ...sums, signal, pieces: slice.pieces, replicas: record.members.length, ...given })
    this.#prefetchAfter(progress)
    const { computeMs, denominator } = await computing
    this.#hooks.computed(step.step, count)
    const waitMs = this.#times.computeFinished()
    this.#balancer?.computed(step.step, count, this.#workingTime() - started)
    this.#computed = { trained: count / (run.part?.count ?? 1), computeMs: Math.max(0, computeMs - waitMs) }

    const samples = (await this.#model.afterPass?.()) ?? denominator
    if (this.#exchange.sumWithinWorker === undefined) return { samples, count }
    if (!(await this.#exchange.sumWithinWorker(step.step)) || signal.aborted) return undefined
    run.adjustGradients()
    return { samples: run.tail().denominator, count: run.tail().samples }
  }

  async #passFailed(error: Error): Promise<undefined> {
    this.waits = await this.#model.passFailed(error)
  }

  async #compareReplicas(drift: DriftCheck): Promise<void> {
    if (await drift.areEqualOnDevices()) return
    // The reference could not copy its state from the device later, when its step waits for a sum with the rank that asks for it.
    // A script could do so only after its next pass, and the other ranks would begin theirs that much later.
    const { run } = this.#init
    if (this.#hooks.statistics !== undefined || run.engine.loop.callsOptimizer) await run.device.toHost()
    await drift.check()
  }

  /** Runs the passes whose gradients do not count, and returns whether this trainer may go on. */
  async #runTrials(slice: BatchSlice, compares: boolean): Promise<boolean> {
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
    batches.prefetch(this.#steps.slices.following(progress, batches.depth).filter(({ epoch }) => epoch < job.spec.epochs))
  }

  /** Takes the optimizer step and reports it. */
  #applyStep({ scale, gradients, ranks }: Apply, counted: Counted): void {
    const { run, reporter, peers } = this.#init
    const { whole, rank } = this.generation
    const before = run.progress
    const { exchangeMs, aheadMs } = this.#times.exchangeFinished()
    this.#steps.committed.finishCopy()
    run.apply(this.#lrScale() * scale, gradients, this.#model.gradientNorm)
    if (run.device.updateOnHost) run.device.changed(['parameters'])
    const { lossSum, denominator, samples } = run.tail(gradients)
    run.progress = counted.progress
    this.#drift?.applied()
    const updateMs = this.#times.updateFinished()
    // A step without samples has no loss to report.
    if (samples === 0 && (this.plan.commits !== 'steps' || run.engine.loop.callsOptimizer)) {
      this.#boundaries.advance(counted)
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
      aheadMs: this.plan.backups > 0 ? 0 : aheadMs,
      bytesSent: peers.bytesSent(whole.members.map(m => m.trainer)),
      last: run.progress.epoch !== before.epoch || run.finished
    })
    this.#boundaries.advance(counted)
  }

  /** Reads a clock that stands still while this rank waits for the batch statistics of the others. */
  #workingTime(): number {
    return this.#init.clock.now() - (this.#hooks.statistics?.waitMs ?? 0)
  }

  /** Describes the step after `previous` for the verdict on the job's speed. No machine could train a split model alone. */
  #stepGroup(previous: number): StepGroup | undefined {
    if (this.plan.isSplit) return undefined
    const { generation, members } = this.generation.record
    const { size } = this.#init.run.sizes
    return {
      name: String(generation),
      size: members.length,
      isMain: this.#boundaries.evaluates,
      isSettling: this.#balancer && previous <= this.#balancer.settlesAfter,
      followsRound: this.plan.commits === 'steps' ? undefined : this.#steps.committed.step === previous,
      lastBucket: this.#exchange.backend?.lastBucket ?? Math.min(size, ...this.#buckets.filter(from => from > 0)) / size,
      sharesBatch: this.#times.hasSums
    }
  }

  #lrScale(): number {
    const { members, founders: initialWorldSize } = this.generation.record
    return this.#init.run.job.spec.scaleLr ? members.length / initialWorldSize : 1
  }

  message(from: string, message: TrainerMessage): void {
    const { generation } = this
    if (message.type === 'pause' && message.generation === generation.record.generation) generation.pause.step = message.step
    else if (message.type === 'piece') this.#donor?.requested(from, message)
    else if (message.type === 'statistics') this.#hooks.statistics?.receive(from, message)
    else if (message.type === 'replica') this.#model.receive?.(from, message)
    else if (message.type === 'drift') this.#drift?.requested(from, message)
    else if (message.type === 'strategy' && message.generation === generation.record.generation && generation.includes(from)) {
      if (this.#earlyMessages !== undefined) this.#earlyMessages.push({ from, body: message.body.slice() })
      else this.#executor.event({ type: 'message', from, body: message.body })
    }
  }

  /** If the channel to a member closes, the generation cannot continue. */
  channelChanged(peer: string, connected: boolean): void {
    const { generation } = this
    if (connected || generation.signal.aborted || !generation.started || !generation.includes(peer)) return
    this.#setup.observer.fault(peer, new Error('the channel closed'))
  }

  /** It is present if local steps survive a change of the group. */
  get localSteps(): LocalSteps | undefined {
    return this.#steps instanceof LocalSteps ? this.#steps : undefined
  }

  /** @see StrategyExecutor.betweenEvents */
  betweenEvents<T>(action: () => T | Promise<T>): Promise<T> {
    return this.#executor.betweenEvents(action)
  }

  /** Whether this trainer is computing, evaluating, writing a checkpoint, or moving data in a native allreduce. */
  get busy(): boolean {
    if (this.#init.deviceGroups?.busy || this.#hooks.isBusy || this.#isWarmingUp || this.#model.isConnecting) return true
    if (this.#steps.committed.copying !== undefined || this.#setup.natives.some(native => native.transferring)) return true
    return this.#executor.computing && !this.#balancer?.waiting && !this.#awaitsEnd
  }

  /** @see NativeBackend.traffic */
  nativeTraffic(): { node: string; bytes: number }[] {
    return this.#setup.natives.flatMap(native => native.traffic())
  }

  /** Whether the loop waits for the next generation. It is undefined unless this trainer takes every step together with all others. */
  get paused(): boolean | undefined {
    const { rank, pause } = this.generation
    if (this.waits !== undefined || this.#init.run.folders?.awaitsOwner) return undefined
    return !this.plan.isLockstep || rank < 0 || this.#init.run.job.spec.joinsAtOnce ? undefined : pause.isReached
  }

  /** @param requested - the generation that the coordinator wants to pause, if any */
  announcePause(requested: number | undefined): void {
    const { generation, members } = this.generation.whole
    if (requested === generation) this.localSteps?.end.request()
    const step = this.generation.pause.announcement(requested === generation && this.plan.commits === 'steps')
    if (step !== undefined) for (const { trainer } of members.slice(1)) this.#init.peers.send(trainer, { type: 'pause', generation, step })
  }

  /**
   * Runs when the generation ends, which can happen anywhere except within an update. Afterwards no step is applied, the transfers are
   * cancelled, and the run is at its last committed step. A backward pass in progress may finish, but its gradients are discarded.
   * A step of a split model that is already prepared stays so, until the next generation settles it, and so do {@link localSteps}.
   */
  #stop(): void {
    const isTorn = this.plan.workers !== undefined && isCopyingFromLeader(this.plan.state as NodeWorkersState)
    this.#executor.freeze()
    for (const native of this.#setup.natives) native.stop()
    this.#steps.stop?.(isTorn)
    this.#continueAfterMerge()
    this.#init.peers.endGeneration(this.generation.record.generation)
  }

  /** Frees what has outlasted the generation. */
  close(): void {
    for (const native of this.#setup.natives) native.close()
  }
}
