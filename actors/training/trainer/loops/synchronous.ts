import { AbortedError, type Clock, type Logger, type Rng } from '../../../../common/index.ts'
import { extraOf } from '../../checkpoint/saved-run.ts'
import { joinNativeAllreduce, type NativeAllreduce } from '../../collectives/native/allreduce.ts'
import { toldOfSums } from '../../collectives/native/shared-memory.ts'
import type { Batch, Outcome } from '../../engines/engine.ts'
import { evaluatorOf } from '../../job/group.ts'
import { type GroupMember, type GroupRecord, parseProgress, samplesOf } from '../../job/records.ts'
import { type ExchangeStrategy, matricesOf, strategyNamed, view } from '../../strategies/index.ts'
import { bytesOf, resizeArenas, TAIL } from '../arenas.ts'
import type { TrainerMessage } from '../network/messages.ts'
import type { Peers } from '../network/peers.ts'
import type { Reporter } from '../reporter.ts'
import type { TrainingRun } from '../run.ts'
import { type Share, Shares } from './batch-slices.ts'
import { CommittedState, type StateArenas } from './committed-state.ts'
import type { RoundCountsProbe } from './round-counts.ts'
import { type EpochCount, SampleCounter } from './sample-counter.ts'
import { dueAt, scoredEpoch } from './step-boundaries.ts'
import { StepTimes } from './step-times.ts'
import { StrategyExecutor, transferName } from './strategy-executor.ts'

/** What a session is made of. */
export interface SessionInit {
  run: TrainingRun
  /** This trainer's name. */
  self: string
  peers: Peers
  reporter: Reporter
  clock: Clock
  random: Rng
  logger: Logger
  /** Whether trainers of this host may read its memory. */
  sharesMemory: boolean
  /** Asks whether the other trainers can send sample counts with each averaging round. If it is omitted, all of them can. */
  roundCounts?: RoundCountsProbe
  /** A channel to this trainer broke in mid-generation. */
  fault(trainer: string, error: Error): void
  /** For a long time there has been no channel to these trainers of the generation. */
  unreachable(trainers: string[]): void
}

/** All of a generation live and know of it: who has no channel to another by then has no way to it, ms; and more for each, since every one connects to every other. */
const CONNECT_PATIENCE = 20_000
const CONNECT_EACH = 50
/** With short epochs, the reports of several can be lost together with the node that had to store them. */
const REMEMBERED_EPOCHS = 32

/**
 * One generation of a synchronous job on one trainer: connects to the others, takes the state the generation begins with if this
 * trainer has another, and trains until the epochs are over or the generation ends.
 */
export class SynchronousSession {
  readonly group: GroupRecord
  readonly #init: SessionInit
  readonly #ended = new AbortController()
  readonly #driver: StrategyExecutor
  readonly #strategy: ExchangeStrategy<any>
  /** What the strategy knows. */
  readonly exchange: unknown
  readonly #rank: number
  #sums: NativeAllreduce | undefined
  readonly #wanting = new Set<string>()
  readonly #given = new Set<string>()
  /** The trainer that reports epochs, evaluates the model and writes checkpoints. */
  readonly #evaluator: string
  readonly #shares: Shares
  /** Ranks that a step may leave out, so that steps are applied while this one computes. */
  readonly #backups: number
  #next: { share: Share; batch: Batch } | undefined
  #outcome: Outcome | undefined
  readonly #times: StepTimes
  #serving = false
  readonly #rounds: boolean
  /** Whether the strategy's allreduce can run in the native layer. */
  readonly #sumsNatively: boolean
  readonly #counter: SampleCounter
  /** Whether the ranks send their sample counts with each averaging round. */
  #roundCounts = false
  /** Whether the job was warned that they cannot. */
  #warned = false
  /** The most recent epochs, each with the trainer that had to report it. */
  #lastEpochs: (EpochCount & { reporter: string })[] = []
  /** The last epoch that has ended since the previous step boundary. */
  #epochOver: number | undefined
  readonly #committed: CommittedState
  /** Step of the last border that was dealt with. */
  #border: number | undefined

  /** @param before - the session of the generation before, whose strategy goes on: it knows what a codec has left out */
  constructor(init: SessionInit, group: GroupRecord, before?: SynchronousSession) {
    this.#init = init
    this.group = group
    if (before !== undefined) {
      before.#sums?.close()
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
    this.exchange = before?.group.algorithm === group.algorithm ? before.exchange : strategy.create(job.spec.strategyOptions ?? {})
    this.#rounds = strategy.rounds ?? false
    this.#times = new StepTimes(init.clock, this.#rounds)
    this.#backups = strategy.backups?.(this.exchange) ?? 0
    this.#sumsNatively = strategy.sums?.(this.exchange) ?? false
    const { count } = init.run.dataset.train
    this.#counter = new SampleCounter(count)
    this.#shares = new Shares({ spec: job.spec, count, world: group.members.length, rank: this.#rank, backups: this.#backups })
    this.#driver = new StrategyExecutor(strategy, this.exchange, {
      clock: init.clock,
      random: init.random,
      logger: init.logger,
      arenas,
      channel: trainer => init.peers.channel(trainer),
      compute: () => void this.#compute().catch(error => this.#failed(error)),
      apply: (_, scale, of) => this.#apply(scale, of),
      commit: () => this.#commitRound(),
      sum: (...what) => this.#sums!.sum(...what),
      allreduce: (...what) => this.#sums!.allreduce(...what),
      onSend: () => this.#times.exchanges(),
      message: (to, body) => init.peers.send(to, { type: 'strategy', generation: group.generation, body }),
      report: () => {},
      fault: (trainer, error) => init.fault(trainer, error)
    })
  }

  /** Whether the generation has ended here. */
  get over(): boolean {
    return this.#ended.signal.aborted
  }

  /** Whether this trainer is computing, evaluating, writing a checkpoint, or moving data in a native allreduce. */
  get busy(): boolean {
    return this.#driver.computing || this.#sums?.transferring === true
  }

  /** The channel to a member closed: nothing of this generation can go on over it. */
  channelLost(peer: string): void {
    if (this.over || !this.#serving || !this.group.members.some(m => m.trainer === peer)) return
    this.#init.fault(peer, new Error('the channel closed'))
  }

  /** Runs until the session's epochs are trained or it is ended. */
  async begin(): Promise<void> {
    const { run, peers, self } = this.#init
    const others = this.group.members.filter(m => m.trainer !== self)
    peers.allow(others.map(m => m.trainer))
    await this.#connect(others)
    if (this.#rounds) await this.#agreeOnCounts(others)
    await this.#prepareArenas()
    await this.#takeState()
    this.#ended.signal.throwIfAborted()
    const members = this.group.members.map(({ trainer, node }) => ({ trainer, node }))
    this.#serving = true
    this.#catchUp()
    if (this.#rounds) this.#committed.commit()
    for (const trainer of this.#wanting) this.#giveState(trainer)
    this.#driver.start(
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
        ...this.#sums?.group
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

  /** Repeats what the previous generation may have left undone at its last step. Whoever follows the job sees each event only once. */
  #catchUp(): void {
    const { run } = this.#init
    const { from, checkpoint } = this.group.resume
    const { step, epoch, position } = run.progress
    if (from.length === 0 && checkpoint === undefined) {
      // The job starts here. If it resumes an earlier run, that run has already saved and reported this step.
      if (step > 0) this.#border = step
      return
    }
    if (position === 0 && epoch > 0) this.#epochOver = epoch - 1
    if (from.length === 0) return
    const unconfirmed = this.#lastEpochs.filter(({ reporter }) => !from.includes(reporter))
    this.#lastEpochs = this.#lastEpochs.filter(({ reporter }) => from.includes(reporter))
    this.#announce(unconfirmed, from[0]!)
  }

  /** Waits for channels to all others. Whom it cannot reach it tells the job, which goes on without one of the two. */
  async #connect(others: readonly GroupMember[]): Promise<void> {
    const { peers, unreachable } = this.#init
    const { signal } = this.#ended
    const patience = CONNECT_PATIENCE + CONNECT_EACH * others.length
    for (;;) {
      try {
        return await peers.connect(others, AbortSignal.any([signal, AbortSignal.timeout(patience)]))
      } catch {
        signal.throwIfAborted()
        const missing = others.map(m => m.trainer).filter(trainer => peers.channel(trainer) === undefined)
        if (missing.length > 0) unreachable(missing)
      }
    }
  }

  /** Ends the generation here: when this returns nothing of it is applied any more. */
  end(): void {
    const first = !this.over
    this.#driver.freeze()
    this.#sums?.stop()
    this.#ended.abort(new AbortedError(`generation ${this.group.generation} has ended`))
    this.#committed.rollBack()
    if (first) this.#init.peers.endGeneration(this.group.generation)
  }

  /** Scratch of the strategy, of which it needs less where the native layer sums gradients. */
  async #prepareArenas(): Promise<void> {
    const { run, peers, logger, clock, fault } = this.#init
    const { generation, members } = this.group
    const { parameters, optimizer, gradients } = run.arenas
    const group = { size: parameters.length, tail: TAIL, optimizer: optimizer.length, members, rank: this.#rank }
    if (this.#sumsNatively) {
      this.#sums = await joinNativeAllreduce({
        ...{ generation, members, rank: this.#rank, array: gradients, allowed: this.#init.sharesMemory },
        ...{ clock, logger, fault, signal: this.#ended.signal },
        channel: trainer => peers.channel(trainer),
        lanes: trainer => peers.lanes(trainer),
        partners: shared => this.#strategy.partners?.(this.exchange, { ...group, ...shared }),
        sent: bytes => peers.sentBeside(bytes)
      })
      if (this.over) this.#sums.stop()
      this.#ended.signal.throwIfAborted()
      const { shared, lanes } = this.#sums.group
      if (shared) logger.info(toldOfSums(shared, members.length, run.job.spec.strategyOptions?.['algorithm']))
      if (lanes) logger.info('sums gradients natively over encrypted lanes')
    }
    const statistics = run.training.state.total
    const matrices = matricesOf(run.training.layout.parameters)
    const counts = this.#roundCounts
    resizeArenas(run.arenas, this.#strategy.arenas(this.exchange, { ...group, statistics, matrices, counts, ...this.#sums?.group }))
  }

  message(from: string, message: TrainerMessage): void {
    if (!this.group.members.some(m => m.trainer === from)) return
    if (message.type === 'strategy' && message.generation === this.group.generation)
      this.#driver.event({ type: 'message', from, body: message.body })
    else if (message.type === 'state' && message.generation === this.group.generation) {
      if (this.#serving) this.#giveState(from)
      else this.#wanting.add(from)
    }
  }

  /** Brings this trainer to the state that the generation begins with. */
  async #takeState(): Promise<void> {
    const { run, peers, self, logger } = this.#init
    const { resume } = this.group
    const { signal } = this.#ended
    const { step } = resume
    const progress = parseProgress(resume)!
    if (resume.from.length === 0) {
      // Nobody had a state: everybody begins from the checkpoint or the seed, which each of them has at hand.
      if (!run.initialised || run.progress.step !== step) await this.#init.reporter.initial(resume.checkpoint, signal)
      signal.throwIfAborted()
      run.progress = progress
      return
    }
    // Its own is the same state, though its node was not asked: nothing is given up for a copy that may not come.
    const same = run.initialised && run.progress.step === step
    if (resume.from.includes(self) || (same && (await run.hash(this.#rounds)) === resume.hash)) return
    signal.throwIfAborted()
    const donor = resume.from[this.#rank % resume.from.length]!
    logger.debug(`takes the state of step ${step} from ${donor}`)
    const channel = peers.channel(donor)
    if (channel === undefined) throw new AbortedError(`the channel to ${donor} is gone`)
    run.initialised = false
    const landing = this.#stateArenas().map(([name, arena]) =>
      channel.receive(transferName(this.group.generation, `state/${name}`), bytesOf(arena), { signal })
    )
    // Asked again until it lands: the donor may still be in the generation before, and then does not hear it.
    let cancel = () => {}
    const ask = () => {
      peers.send(donor, { type: 'state', generation: this.group.generation })
      cancel = this.#init.clock.setTimer(500, ask)
    }
    ask()
    try {
      await Promise.all(landing)
    } catch (error) {
      if (!signal.aborted) this.#init.fault(donor, error as Error)
      throw error
    } finally {
      cancel()
    }
    run.progress = progress
    // It is whole: should the generation end meanwhile, the next may begin from it.
    run.initialised = true
    const hash = await run.hash(this.#rounds)
    signal.throwIfAborted()
    run.initialised = hash === resume.hash
    if (!run.initialised) throw new Error(`the state taken from ${donor} has hash ${hash}, the group agreed on ${resume.hash}`)
  }

  #giveState(to: string): void {
    if (this.#given.has(to)) return
    this.#given.add(to)
    const channel = this.#init.peers.channel(to)
    // What is sent stays as it is: no step is applied before the newcomer takes part, but for local ones, which a round has yet to commit.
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
    this.#times.next()
    const { run } = this.#init
    let { step } = run.progress
    for (let looked = -1; looked !== step; { step } = run.progress) {
      looked = step
      await this.#atBorders()
      if (this.#ended.signal.aborted) return
    }
    if (run.finished) return
    const { generation } = this.group
    const share = this.#shares.next(run.progress)
    const { epoch, start, end, sharers } = share
    step++
    if (this.#backups > 0 && start === end) return this.#driver.event({ type: 'idle', generation, step })
    const ahead = this.#next
    this.#next = undefined
    const batch = ahead?.share.epoch === epoch && ahead.share.start === start ? ahead.batch : run.read(epoch, start, end)
    this.#times.computes()
    const running = run.compute(batch, from => this.#driver.event({ type: 'ready', generation, step, from }), this.#ended.signal)
    const following = this.#shares.after(run.progress)
    // The next batch is read while the engine works on this one, where it is known.
    if (this.#backups === 0 && following.epoch === epoch) {
      const next = this.#shares.next({ step, ...following })
      this.#next = { share: next, batch: run.read(epoch, next.start, next.end) }
    }
    const outcome = await running
    if (this.#ended.signal.aborted) return
    this.#outcome = outcome
    this.#times.computed()
    this.#driver.event({
      type: 'gradients',
      generation,
      step,
      samples: outcome.denominator,
      count: outcome.batch.count,
      rate: run.rate() * this.#scale(),
      last: run.isLast(following.epoch !== epoch),
      sharers
    })
  }

  #apply(scale: number, { gradients, ranks }: { gradients?: Float32Array; ranks?: readonly number[] }): void {
    const { run, reporter, peers } = this.#init
    const { count } = run.dataset.train
    const before = run.progress
    const { epoch } = before
    const { exchangeMs, aheadMs } = this.#times.exchanged()
    run.apply(this.#scale() * scale, gradients)
    const { lossSum, denominator, samples } = run.tail(gradients)
    run.progress = this.#counter.step(before, { step: run.progress.step, ...this.#shares.after(before, ranks) })
    // Without rounds every step is committed at once, and the tail is the sum over the ranks whose gradients it applied.
    const epochs = this.#rounds ? [] : this.#count([samples])
    const updateMs = this.#times.applied()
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
    const counts = this.#strategy.counts?.(this.exchange)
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
    this.#epochOver = epochs.at(-1)!.epoch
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

  /** What is due between two steps: the end of an epoch, a checkpoint, the end of the run. */
  async #atBorders(): Promise<void> {
    const { run, reporter } = this.#init
    const { step } = run.progress
    // What the job is, at this step, is settled by the round's end.
    if (this.#rounds && step !== this.#committed.step) return
    const before = this.#border ?? step - 1
    this.#border = step
    const { finished } = run
    const over = this.#epochOver
    this.#epochOver = undefined
    const { saved, scored } = dueAt(run.job.spec, before, step, over !== undefined)
    if (this.#evaluator !== this.#init.self) return
    const epoch = scoredEpoch(run.progress, over)
    // Steps go on meanwhile where they need not wait for this trainer.
    const parameters = this.#backups > 0 && scored ? run.arenas.parameters.slice() : run.arenas.parameters
    // First, since a model that trains may be too large to be scored.
    if (saved || finished) await reporter.checkpoint(extraOf(this.group))
    // A generation that begins at the very end has its evaluator score the model again: the last one may have died before it did.
    if (scored || finished) {
      const evaluation = await reporter.evaluate(parameters, this.#ended.signal)
      reporter.evaluation(epoch, step, evaluation)
      if (finished) await reporter.finish(parameters, evaluation)
    }
  }

  #scale(): number {
    return this.#init.run.job.spec.scaleLr ? this.group.members.length / this.group.founders : 1
  }

  #failed(error: Error): void {
    if (!this.#ended.signal.aborted) this.#init.reporter.failed(error)
  }
}
