import { AbortedError, CrashedError } from '../../../../common/index.ts'
import { scaledByLoad } from '../../../../mesh/index.ts'
import { evaluatorOf } from '../../../jobs/coordinator/group.ts'
import { type GroupMember, matesOf, type Progress, replicaMembers } from '../../../jobs/records.ts'
import { synchronousManifestFields } from '../../checkpoint/saved-run.ts'
import { NativeBackend, type NativeObserver } from '../../collectives/native/allreduce.ts'
import { arenaSizes } from '../../collectives/runner.ts'
import { TwoLevelBackend } from '../../collectives/two-level.ts'
import { partsOf } from '../../collectives/two-level-core.ts'
import { resizeArenas } from '../../engines/arenas.ts'
import type { StepOptions } from '../../engines/engine.ts'
import { compareDecisions, decisionOf } from '../../script/course.ts'
import { isScriptStart, startFromFirstTrainer } from '../../script/start.ts'
import { type ExchangeStrategy, type Group, strategyNamed, view, withNodeWorkers } from '../../strategies/index.ts'
import type { Announcements } from '../network/ask-peers.ts'
import type { TrainerMessage } from '../network/messages.ts'
import type { BestModel } from '../run/best-model.ts'
import { agreeOnBest, evaluateForBest, finishWithBest } from '../session/best-model-tasks.ts'
import { type Due, dueAt, evaluatedEpoch } from '../session/step-boundaries.ts'
import { type Apply, StrategyExecutor, type TrainingLoop, type Update } from '../session/strategy-executor.ts'
import { Balancer } from './balancer.ts'
import { BatchSlices } from './batch-slices.ts'
import { BatchStatistics } from './batch-statistics.ts'
import { agreeOnBuckets } from './buckets.ts'
import { CommittedState } from './committed-state.ts'
import type { DeviceGroups } from './devices/device-groups.ts'
import { DriftCheck, type DriftInit } from './drift.ts'
import { EpochAnnouncements } from './epoch-announcements.ts'
import type { Generation } from './generations-core.ts'
import { Replica } from './replica.ts'
import { type EpochCount, SampleCounter } from './sample-counter.ts'
import { acquireState, sendState } from './state-transfer.ts'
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
  readonly #init: SynchronousInit
  readonly #strategy: ExchangeStrategy<any>
  readonly #rounds: boolean
  /** How many ranks a step may leave out. If there are any, steps can be applied while this rank is still computing. */
  readonly #backups: number
  /** The trainer that reports epochs, evaluates the model and writes checkpoints. Of a split model, it holds the first part. */
  readonly #evaluator: string
  /** Whether this trainer is that one, or holds another part of its replica. It also is if only this trainer's script has stopped. */
  #evaluates: boolean
  /** It is present if the model is split. */
  readonly #replica: Replica | undefined
  /** It is present if the trainers of each node are one rank of the strategy. */
  readonly #worker: NodeWorker | undefined
  /** With a split model: the update that would commit the current step or round. It has to wait for the other parts. */
  #held: Update | undefined
  /** With a split model: the norm of all its gradients in the current step, if they are clipped. */
  #gradientNorm: number | undefined
  readonly #executor: StrategyExecutor
  readonly #slices: BatchSlices
  readonly #times: StepTimes
  readonly #counter: SampleCounter
  readonly #committed: CommittedState
  readonly #epochs: EpochAnnouncements
  /** It is absent with averaging rounds, which leave all replicas equal, and with backup workers, which update on the host. */
  readonly #drift: DriftCheck | undefined
  /** It is present if the job synchronizes batch normalization, and for a script. */
  readonly #statistics: BatchStatistics | undefined
  /** It is present if the job splits its steps by the speed of the ranks. */
  readonly #balancer: Balancer | undefined
  #native: NativeBackend | undefined
  /** It is present if the trainers of any node sum their gradients on their devices. */
  #twoLevel: TwoLevelBackend | undefined
  /** The size and the duration of this rank's last forward and backward pass. */
  #computed = { trained: 0, computeMs: 0 }
  /** Whether the exchange starts before all gradients are computed. */
  #hasBuckets = false
  #stoppedEarly = false
  /** Whether this rank has made its last step and only waits for the job to end, without writing the model. */
  #awaitsEnd = false
  /** Whether this session has checked if an earlier evaluator decided to stop early. */
  #checkedBest = false
  /** The last epoch that has ended since the previous step boundary. */
  #endedEpoch: number | undefined
  /** The step of the last boundary that was handled. */
  #lastBoundary: number | undefined

  /** @param before - the previous generation's session; its strategy state is reused, because it holds a codec's residual */
  constructor(init: SynchronousInit, generation: Generation, before?: SynchronousSession) {
    const { run } = init
    const { spec } = run.job
    const { self } = generation
    const { count } = run.dataset.train
    const { job, members, algorithm } = generation.record
    this.#init = init
    this.generation = generation
    this.#worker = NodeWorker.of(init, generation, this)
    this.#strategy = this.#worker === undefined ? strategyNamed(algorithm) : withNodeWorkers(strategyNamed(algorithm))
    this.strategyState = before?.strategyState ?? this.#strategy.create(strategyOptionsOf(spec))
    this.#rounds = this.#strategy.rounds ?? false
    this.#backups = this.#strategy.backups?.(this.strategyState) ?? 0
    this.#replica = run.part && new Replica(init, generation)
    const firstParts = replicaMembers(generation.whole).flatMap(m => (m.part === 0 ? m.trainer : []))
    this.#evaluator = evaluatorOf(job, run.part ? firstParts : this.#trainers())!
    this.#evaluates = this.#evaluator === self || matesOf(generation.whole, self).some(m => m.trainer === this.#evaluator)
    this.#executor = new StrategyExecutor(this.#strategy, this.strategyState, {
      ...init,
      arenas: run.arenas,
      device: run.device,
      loop: this
    })
    if (spec.balance && spec.globalBatch !== undefined) this.#balancer = new Balancer(init, generation, spec.globalBatch)
    const ranks = { world: members.length, rank: generation.rank, backups: this.#backups, workers: this.#worker?.workers }
    this.#slices = new BatchSlices({ spec, count, ...ranks, balancer: this.#balancer })
    this.#times = new StepTimes(init.clock, this.#rounds)
    this.#counter = new SampleCounter(count)
    this.#committed = new CommittedState(run)
    this.#epochs = before === undefined ? new EpochAnnouncements(init) : before.#epochs
    if (!this.#rounds && this.#backups === 0)
      this.#drift = new DriftCheck(init, generation, before === undefined ? undefined : before.#drift)
    if (spec.syncBatchNorm || (run.engine.ownsLoop && !this.#rounds) || run.engine.script !== undefined)
      this.#statistics = new BatchStatistics(init, generation, before === undefined ? undefined : before.#statistics)
    if (before !== undefined) before.#native?.close()
    if (before !== undefined) before.#worker?.close()
    generation.signal.addEventListener('abort', () => this.#stop())
  }

  /** Whether this trainer is computing, evaluating, writing a checkpoint, or moving data in a native allreduce. */
  get busy(): boolean {
    if (this.#init.deviceGroups?.busy) return true
    return (this.#executor.computing && !this.#balancer?.waiting && !this.#awaitsEnd) || this.#native?.transferring === true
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
    await run.device.toHost().catch(error => {
      // Any other trainer is restarted when it cannot hash its state for the next vote, but a part is not hashed.
      if (run.part !== undefined) this.#init.reporter.failed(error)
      throw error
    })
    await this.#connect(whole.members.filter(m => m.trainer !== peers.self))
    if (rank < 0) return await this.#handOverState()
    await this.#drift?.begin()
    run.device.updateOnHost = this.#strategy.ownRules === true
    await this.#statistics?.begin()
    const hasWritten = run.device.isMain === true && !this.#evaluates && (run.part?.index ?? 0) === 0
    if (run.engine.ownsLoop) {
      run.device.isMain = this.#evaluates
      run.device.sumsAfter = this.#statistics && (step => this.#sumsAfter(step))
    }
    const others = this.#trainers().toSpliced(rank, 1)
    const buckets = run.part || this.#worker ? [0] : await agreeOnBuckets(run.engine, this.#init.chosenBuckets, others, signal)
    this.#hasBuckets = buckets.length > 1
    const group: Group = { job, generation, self: peers.self, members, rank, ...run.sizes, buckets, counts: this.#rounds }
    const triesDevices = deviceGroups !== undefined && run.part === undefined && (await deviceGroups.applies(this.generation))
    if (!triesDevices || this.#worker !== undefined) await this.#chooseBackend(group)
    await acquireState(this.#init, this.generation, this.#worker?.donorAmong(record.resume))
    if (isScriptStart(run, whole.resume)) await startFromFirstTrainer(this.#init, this.#trainers(), generation, signal)
    // The logs of a trainer that was the main one may be newer than their snapshot, and its successor will add to them.
    if (run.folders !== undefined) await (hasWritten ? run.folders.save() : run.folders.update())
    await run.engine.script?.locate()
    // A script that has ended answers no further call.
    if (deviceGroups !== undefined && !run.finished) await deviceGroups.leave()
    signal.throwIfAborted()
    // A script may already have run the first lines of the next step, and loading an unchanged state would undo them.
    if (!run.engine.ownsLoop) run.device.changed()
    // A lone rank's plain allreduce leaves the gradients as they are.
    run.device.localGradients = this.#rounds || (members.length === 1 && this.#native !== undefined)
    run.memory.replicas = members.length
    this.#catchUp()
    this.#followScript()
    if (this.#rounds) this.#committed.commit()
    this.generation.shareState(to => sendState(this.#init, this.generation, to, this.#committed.arenas ?? run.arenas))
    // A script may restart to reach the starting state, so the devices form their groups only now.
    if (this.#worker !== undefined) {
      await this.#worker.begin(group, triesDevices ? deviceGroups : undefined)
      run.device.localGradients = this.#rounds && !this.#worker.sumsOnHost
    } else if (triesDevices) await this.#chooseDevices(deviceGroups, group)
    signal.throwIfAborted()
    this.#executor.start(group, run.progress.step, this.#twoLevel ?? this.#native)
    this.#train().catch(error => this.#failed(error))
  }

  /** A member that belongs to no replica only sends its part to the trainers that lack it. */
  async #handOverState(): Promise<void> {
    await acquireState(this.#init, this.generation)
    if (this.generation.hasState) this.generation.shareState(to => sendState(this.#init, this.generation, to, this.#init.run.arenas))
  }

  /** An engine notices a lost part before the generation ends. After any other error it cannot join another generation. */
  #failed(error: Error): void {
    const { reporter, coordinator } = this.#init
    const hasEnded = this.generation.signal.aborted
    if (this.#replica !== undefined && error instanceof AbortedError) {
      if (!hasEnded) coordinator.reportFault(error)
    } else if (!hasEnded || (this.#replica !== undefined && error instanceof CrashedError)) reporter.failed(error)
  }

  /** The training loop. It returns when the job has finished or the generation has ended. */
  async #train(): Promise<void> {
    const { run } = this.#init
    const { signal, record } = this.generation
    const executor = this.#executor
    const replica = this.#replica
    if (replica !== undefined) await replica.join()
    if (replica !== undefined && run.best !== undefined && this.#evaluates)
      await agreeOnBest(this.#init, run.best, value => replica.areEqual(value), signal)
    // With local steps, the ranks may start from states in which only some scripts have stopped.
    if (run.engine.script !== undefined) await this.#sumsAfter(run.progress.step).finish()
    // The strategy asks for a step once the previous one has been applied and no peer reads the gradients any more.
    while ((await executor.nextStep()) !== undefined) {
      this.#times.stepRequested()
      if (run.engine.script !== undefined) {
        await run.device.idle()
        if (signal.aborted) return
        this.#followScript()
      }

      // Checkpoint and evaluate. With backup workers, more steps can be applied meanwhile, so this repeats until it has caught up.
      for (let handled = -1; handled !== run.progress.step && !signal.aborted; ) {
        handled = run.progress.step
        await this.#checkpointAndEvaluate()
        if (this.#stoppedEarly) return
      }
      this.#awaitsEnd = run.finished && (!this.#evaluates || this.#lastBoundary !== run.progress.step)
      if (signal.aborted || run.finished) return
      const last = run.isLast(this.#slices.after(run.progress).epoch !== run.progress.epoch)
      if (this.#drift?.isDue(last) && !(await this.#drift.areEqualOnDevices())) {
        // The reference could not copy its state from the device later, when its step waits for a sum with the rank that asks for it.
        if (this.#statistics !== undefined) await run.device.toHost()
        await this.#drift.check()
      }
      if (this.#balancer !== undefined) await this.#balancer.enter(run.progress.step + 1)

      // Read this rank's slice of the global batch.
      const { progress } = run
      const step = { generation: record.generation, step: progress.step + 1 }
      const { sharers, pieces, ofNode, ...slice } = this.#slices.next(progress)
      if (this.#backups > 0 && slice.start === slice.end) {
        executor.event({ type: 'idle', ...step })
        continue
      }
      const started = this.#workingTime()
      const batch = await run.batches.read(slice)
      const { count } = batch
      if (signal.aborted) return

      // Run the forward and backward pass. The exchange of each gradient bucket starts as soon as the bucket is ready.
      this.#times.computeStarted()
      const allreduce = this.#sumsDuring(step.step)
      const onHost = this.#hasBuckets ? (from: number) => executor.event({ type: 'ready', ...step, from }) : undefined
      const onReady = this.#twoLevel === undefined ? onHost : this.#twoLevel.onReady
      const onNode = this.#worker && { isShare: true, ...(this.#rounds && { summedPositions: ofNode }) }
      const computing = run.compute(batch, { onReady, signal, allreduce, pieces, ...onNode })
      run.batches.prefetch(this.#slices.following(progress, run.batches.depth).filter(({ epoch }) => epoch < run.job.spec.epochs))
      const outcome = await computing
      const { computeMs } = outcome
      this.#statistics?.finish(step.step, run.engine.ownsLoop ? 0 : count)
      this.#times.computeFinished()
      this.#balancer?.computed(step.step, count, this.#workingTime() - started)
      this.#computed = { trained: count / (run.part?.count ?? 1), computeMs }
      if (replica !== undefined) {
        // A part's checkpoint is written from the arenas during the pass.
        await this.#init.reporter.stateReleased()
        await replica.shareOverflow()
        if (this.#rounds) this.#gradientNorm = await replica.gradientNorm()
      }
      if (this.#worker !== undefined) {
        if (!(await this.#worker.sum(step.step))) return
        run.adjustGradients()
      }
      const { denominator } = replica === undefined && this.#worker === undefined ? outcome : run.tail()
      const sizes = { samples: denominator, count: this.#worker === undefined ? count : run.tail().samples }

      // Exchange and update. Allreduce sums the gradients over the ranks, and then applies the sum. Periodic averaging applies the local
      // gradients, and every few steps it averages the replicas and commits.
      const rate = run.rate() * this.#lrScale()
      for await (const updates of executor.exchange({ type: 'gradients', ...step, ...sizes, rate, last, sharers })) {
        for (const update of updates) {
          if (update.type === 'apply') this.apply(update)
          else this.commit()
        }
      }
      if (replica !== undefined) await this.#commitWithParts(replica)
    }
  }

  /** With local steps, a script's sums are among the trainers that have its weights. This returns them if there are several. */
  get #nodeMembers(): GroupMember[] | undefined {
    const members = this.#worker?.members
    return this.#rounds && members !== undefined && members.length > 1 ? members : undefined
  }

  /** Returns the sum that the engine may ask for within a step. */
  #sumsDuring(step: number): StepOptions['allreduce'] {
    const [statistics, among] = [this.#statistics, this.#nodeMembers]
    if (this.#rounds && this.#init.run.engine.ownsLoop && among === undefined) return undefined
    return statistics && (values => statistics.allreduce(step, values, among))
  }

  /** Returns the sums for a script's code after a step. At its end, the ranks compare what their scripts have decided. */
  #sumsAfter(step: number) {
    const { run } = this.#init
    const { finish, ...ranks } = this.#statistics!.after(step)
    const { record, whole, rank } = this.generation
    const evaluator = record.members.findIndex(({ trainer }) =>
      [trainer, ...matesOf(whole, trainer).map(m => m.trainer)].includes(this.#evaluator)
    )
    return {
      ranks: this.#rounds ? this.#nodeMembers && this.#statistics!.after(step, this.#nodeMembers) : ranks,
      finish: async () => {
        const exporter = await compareDecisions(decisionOf(run.course, run.progress.epoch), { ...ranks, step, rank, evaluator })
        this.#evaluates ||= exporter === rank
        finish()
      }
    }
  }

  /** Takes over the score of a script, and ends the epoch if the script has. */
  #followScript(): void {
    const { run, reporter } = this.#init
    const { course, progress } = run
    if (course === undefined) return
    if (this.#evaluates) reporter.scored(course.score)
    if (course.epoch <= progress.epoch) return
    const skipped = this.#counter.skipRestOfEpoch(progress)
    run.progress = skipped.progress
    this.#endEpochs(skipped.epochs)
  }

  apply(update: Apply): void {
    if (this.#replica !== undefined && !this.#rounds) this.#held = update
    else this.#applyStep(update, this.#countStep(update))
  }

  commit(): void {
    if (this.#replica !== undefined) this.#held = { type: 'commit' }
    else this.#commitRound(this.#countRound())
  }

  /** Carries out the update that was held back, once all parts of all replicas are able to. See commit-core.ts. */
  async #commitWithParts(replica: Replica): Promise<void> {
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
    return this.#counter.commit(run.progress, counts ? view(run.arenas, counts) : this.#counter.assigned())
  }

  /** Takes the optimizer step and reports it. */
  #applyStep({ scale, gradients, ranks }: Apply, counted: Counted): void {
    const { run, reporter, peers } = this.#init
    const { whole, rank } = this.generation
    const before = run.progress
    const { exchangeMs, aheadMs } = this.#times.exchangeFinished()
    run.apply(this.#lrScale() * scale, gradients, this.#gradientNorm)
    if (run.device.updateOnHost) run.device.changed(['parameters'])
    const { lossSum, denominator, samples } = run.tail(gradients)
    run.progress = counted.progress
    this.#drift?.applied()
    const updateMs = this.#times.updateFinished()
    // A step without samples has no loss to report.
    if (samples === 0 && (this.#rounds || run.engine.ownsLoop)) {
      this.#endEpochs(counted.epochs)
      return
    }
    reporter.applied({
      rank: run.part === undefined ? rank : rank * run.part.count + run.part.index,
      epoch: before.epoch,
      step: run.progress.step,
      samples: run.samples,
      loss: denominator > 0 ? lossSum / denominator : 0,
      ...((ranks?.includes(rank) ?? true) ? { ...this.#computed, exchangeMs } : { trained: 0, computeMs: 0, exchangeMs: 0 }),
      updateMs,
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
    this.#init.run.progress = progress
    this.#committed.commit()
    this.#endEpochs(epochs)
  }

  /** Runs the tasks that are due between two steps: a checkpoint, an evaluation, and writing the model at the end of the run. */
  async #checkpointAndEvaluate(): Promise<void> {
    const { run, reporter, peers } = this.#init
    const { progress, finished } = run
    const { step } = progress
    const hasScore = run.freshScore !== undefined && run.best?.isImprovedBy(run.freshScore) === true
    // Between averaging rounds the replicas differ, so these tasks wait until the round is committed, unless a script has ended the job.
    if (this.#rounds && step !== this.#committed.step && !finished) {
      if (!hasScore || !this.#evaluates) return
      await run.device.toHost()
      const { signal } = this.generation
      const due = { checkpoint: false, evaluate: true }
      return await evaluateForBest(this.#init, run.best!, { due, isLast: false, manifest: undefined, report: () => {}, signal })
    }
    const due = dueAt(run.job.spec, this.#lastBoundary ?? step - 1, step, this.#endedEpoch !== undefined)
    due.checkpoint ||= reporter.isRetryDue
    if (run.engine.ownsLoop && run.best !== undefined) due.evaluate = hasScore
    const epoch = evaluatedEpoch(progress, this.#endedEpoch)
    this.#lastBoundary = step
    this.#endedEpoch = undefined
    if (!this.#evaluates) return
    const isOverdue = this.#replica === undefined ? reporter.isCheckpointOverdue : await this.#replica.isCheckpointOverdue()
    due.checkpoint ||= isOverdue && step > 0
    if (!run.device.current && (due.checkpoint || due.evaluate || finished)) {
      await run.device.toHost()
      if (this.generation.signal.aborted) return
    }
    // The state from which a script ends its job must not be rolled back.
    if (this.#rounds && step !== this.#committed.step) this.#committed.commit()
    if (run.best !== undefined) return await this.#evaluateForBest(run.best, { ...due, evaluate: due.evaluate || finished }, epoch)
    // With backup workers, the other ranks keep applying steps meanwhile, so the parameters are copied.
    const copy = this.#backups > 0 && due.evaluate ? run.arenas.parameters.slice() : undefined
    // The checkpoint comes first, because a model that fits in memory for training may still be too large to evaluate.
    if (due.checkpoint || finished)
      await reporter.checkpoint(synchronousManifestFields(this.generation.record), finished ? this.generation.signal : undefined)
    // A generation that starts after the last step evaluates again, because the previous evaluator may have died before it finished.
    if (!due.evaluate && !finished) return
    const parameters = copy ?? run.arenas.parameters
    const evaluation = await reporter.evaluate(parameters, this.generation.signal)
    if (this.#evaluator === peers.self) reporter.evaluation(epoch, step, evaluation)
    if (finished) await reporter.finish(parameters, evaluation, run.samples, this.generation.signal)
  }

  async #evaluateForBest(best: BestModel, due: Due, epoch: number): Promise<void> {
    const { run, reporter, peers } = this.#init
    if ((this.#checkedBest || run.engine.ownsLoop) && !due.checkpoint && !due.evaluate) return
    this.#checkedBest = true
    const { record, signal } = this.generation
    const { progress, finished } = run
    await evaluateForBest(this.#init, best, {
      due,
      isLast: finished,
      manifest: () => synchronousManifestFields(record),
      report: evaluation => this.#evaluator === peers.self && reporter.evaluation(epoch, progress.step, evaluation),
      signal
    })
    this.#stoppedEarly = best.stopsEarly
    if (finished || best.stopsEarly) await finishWithBest(this.#init, best, run.samples, signal)
  }

  message(from: string, message: TrainerMessage): void {
    const { generation } = this
    if (message.type === 'state') generation.stateRequested(from, message.generation)
    else if (message.type === 'statistics') this.#statistics?.receive(from, message)
    else if (message.type === 'replica') this.#replica?.receive(from, message)
    else if (message.type === 'drift') this.#drift?.requested(from, message)
    else if (message.type === 'strategy' && message.generation === generation.record.generation && generation.includes(from)) {
      this.#executor.event({ type: 'message', from, body: message.body })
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

  exchangeStarted(): void {
    this.#times.exchangeStarted()
  }

  sentNatively(bytes: number): void {
    this.#init.peers.addBytesSent(bytes)
  }

  /**
   * Runs when the generation ends, which can happen anywhere except within {@link apply}. Afterwards no step is applied, the transfers are
   * cancelled, and the run is at its last committed step. A backward pass in progress may finish, but its gradients are discarded.
   * A step of a split model that is already prepared stays so, until the next generation settles it.
   */
  #stop(): void {
    this.#executor.freeze()
    this.#native?.stop()
    this.#worker?.stop()
    if (this.#init.run.prepared === undefined) this.#committed.rollBack()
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
        return await peers.connect(others, AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)]))
      } catch {
        signal.throwIfAborted()
        coordinator.reportUnreachable(trainers.filter(trainer => peers.channel(trainer) === undefined))
      }
    }
  }

  /** Only an allreduce of the gradients themselves can run in the native layer. Any other one uses the channels. */
  async #chooseBackend(group: Group): Promise<void> {
    const spec = this.#allreduceOf(group)
    if (spec?.range.arena === 'gradients') await this.#createNative().negotiate(spec)
    resizeArenas(this.#init.run.arenas, arenaSizes(this.#strategy, this.strategyState, group, this.#native))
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
    this.#twoLevel = new TwoLevelBackend({ node, parts, buckets: buckets?.length, isOneGroup, sumNatively, signal, repeatStep })
    resizeArenas(run.arenas, { ...this.#strategy.arenas(this.strategyState, group), landing: this.#twoLevel.landingFloats })
    run.device.localGradients = node !== undefined
  }

  #allreduceOf(group: Group) {
    const { generation, resume } = this.generation.record
    return this.#strategy.allreduces?.(this.strategyState, group, generation, resume.step)[0]
  }

  #createNative(): NativeBackend {
    const { run, peers, clock, logger, sharesMemory: allowed } = this.#init
    const { record, rank, signal } = this.generation
    const ranks = { generation: record.generation, members: record.members, rank, endpoint: peers.endpoint }
    this.#native = new NativeBackend({ ...ranks, array: run.arenas.gradients, allowed, clock, logger, signal, observer: this })
    return this.#native
  }

  /** Repeats the reports that the previous generation may have missed at its last step. */
  #catchUp(): void {
    const { whole } = this.generation
    const { from, checkpoint } = whole.resume
    const { step, epoch, position } = this.#init.run.progress
    if (from.length === 0 && checkpoint === undefined) {
      // The job starts here. If it resumes an earlier run, that run has already saved and reported this step.
      if (step > 0) this.#lastBoundary = step
      return
    }
    if (position === 0 && epoch > 0) this.#endedEpoch = epoch - 1
    const training = this.#replica === undefined ? whole.members : replicaMembers(whole)
    const survivors = from.filter(trainer => training.some(m => m.trainer === trainer))
    if (survivors.length > 0) this.#epochs.repeatLost(survivors)
  }

  #endEpochs(epochs: EpochCount[]): void {
    if (epochs.length === 0) return
    this.#endedEpoch = epochs.at(-1)!.epoch
    this.#epochs.announce(epochs, this.#evaluator)
  }

  /** Reads a clock that stands still while this rank waits for the batch statistics of the others. */
  #workingTime(): number {
    return this.#init.clock.now() - (this.#statistics?.waitMs ?? 0)
  }

  #trainers(): string[] {
    return this.generation.record.members.map(m => m.trainer)
  }

  #lrScale(): number {
    const { members, founders: initialWorldSize } = this.generation.record
    return this.#init.run.job.spec.scaleLr ? members.length / initialWorldSize : 1
  }
}
