import { createRng, InvalidParametersError, MAX_TRAINERS } from '../../common/index.ts'
import { samplesOf } from '../../jobs/records.ts'
import { guardOf } from '../../training/plugins/index.ts'
import { type GradientsEvent, nextStepSize, paceOf } from '../../training/simulation.ts'
import { overChannels } from '../../training/strategies/index.ts'
import { type Accounts, countStaleness } from './accounts.ts'
import { averageOf, consensusOf, type Evaluation, evaluateAll, type WeightedReplica } from './evaluate.ts'
import { SimulatedExchange, traced } from './exchange.ts'
import { framingOf, networkPresets, SimulatedNetwork } from './network.ts'
import { type Overlap, overlapOf } from './overlap.ts'
import { type Checkpoint, Population } from './population.ts'
import { SamplePool, type SavedSamples } from './samples.ts'
import { Shares } from './shares.ts'
import { Timeline } from './timeline.ts'
import type { SimulatedTrainer, Snapshot } from './trainer.ts'
import type { SimulationInit, SimulationResult } from './types.ts'
import type { SampleSlice } from './workload.ts'

/** The virtual time after the last sample in which strategies may complete the exchanges in flight. */
const SETTLE_TIMEOUT_MS = 5000
/** A loss above this multiple of the first loss (or of 1, if that is greater) counts as divergence. */
const DIVERGENCE_FACTOR = 20
/** A run is abandoned once more trainers than this have died since it last reached a new maximum of committed samples. */
const MAX_DEATHS_WITHOUT_PROGRESS = 1000
/** A strategy that is stuck but keeps setting timers would run forever, so a run is abandoned after this many per trainer without a step. */
const MAX_TIMERS_WITHOUT_STEP = 10_000
/** A batch of events gets this much more real time for each trainer, because a single event can start all of them. */
const BATCH_MS_PER_TRAINER = 20

/** Returns whether a step's loss shows that the run has diverged. @param first - the loss of the run's first step */
export function hasDiverged(loss: number, first: number): boolean {
  return !(Number.isFinite(loss) && loss <= DIVERGENCE_FACTOR * Math.max(first, 1))
}

/** Returns the error for a strategy whose run was {@link SimulationResult.deadlocked}. @param name - its name, label or path */
export function deadlockError(name: string, { trainers }: Pick<SimulationResult, 'trainers'>): InvalidParametersError {
  const step = trainers.reduce((most, { steps }) => Math.max(most, steps), 0)
  return new InvalidParametersError(
    `the strategy ${name} is deadlocked after step ${step}: all trainers wait; look for a transfer that only one side starts, or a missing 'compute'`
  )
}

/** Runs one simulated job from its first step to its last. @throws AbortedError, InvalidParametersError */
export async function simulate(init: SimulationInit): Promise<SimulationResult> {
  const { trainers, batch, budget, computeMs } = init
  if (!(Number.isInteger(trainers) && trainers >= 1 && trainers <= MAX_TRAINERS)) {
    throw new InvalidParametersError(`a simulation needs 1 to ${MAX_TRAINERS} trainers, not ${trainers}`)
  }
  if (!(Number.isInteger(batch) && batch >= 1 && Number.isInteger(budget) && budget >= 1 && computeMs >= 0)) {
    throw new InvalidParametersError(
      `a simulation needs positive integers for batch and budget, and a computeMs of at least 0; got ${batch}, ${budget} and ${computeMs}`
    )
  }
  return new Simulation({ ...init, strategy: overChannels(init.strategy) }).run()
}

class Simulation {
  readonly #init: SimulationInit
  readonly #synchronous: boolean
  /** The number of backup workers, which a step does not wait for. */
  readonly #backups: number
  readonly #timeline = new Timeline()
  readonly #exchange: SimulatedExchange
  readonly #population: Population
  readonly #pool: SamplePool
  readonly #shares: Shares
  readonly #overlap: Overlap | undefined
  #committed = 0
  #updates = 0
  #endTime: number | undefined
  #diverged = false
  #ended = false
  #firstLoss: number | undefined
  #evaluated = 0
  /** The maximum number of committed samples so far, and the number of trainers that have died since it was reached. */
  #furthest = 0
  #diedSince = 0
  #saved: (Checkpoint & { samples: number; pool: SavedSamples }) | undefined
  /** An evaluation that waits until all ranks have applied the step, and then for the merge in a generation if the step ends a round. */
  #due: { step: number; samples: number; merge?: { generation: number; consensus: number } } | undefined

  constructor(init: SimulationInit) {
    this.#init = init
    this.#synchronous = init.strategy.synchronous
    const state = init.strategy.create(init.options ?? {})
    this.#backups = init.strategy.backups?.(state) ?? 0
    if ((init.strategy.stages?.(state) ?? 1) > 1 && !init.overlap)
      throw new InvalidParametersError("'stages' applies only to real runs, because a simulated trainer computes all its gradients at once")
    this.#pool = new SamplePool(init.workload.samples, init.budget)
    const network = init.network ?? networkPresets['ideal']!
    const timeline = this.#timeline
    this.#exchange = new SimulatedExchange({
      timeline,
      network: new SimulatedNetwork(network, init.trainers, `${init.seed}/network`),
      strategy: init.strategy,
      trainer: name => this.#population.trainers.get(name),
      compute: (trainer, generation, step, time) => this.#compute(trainer, generation, step, Math.max(time, trainer.stepEndsAt)),
      apply: (trainer, step, scale, time, ranks) => this.#apply(trainer, step, scale, time, ranks),
      commit: (trainer, time) => {
        const continuing = samplesUntil(trainer) < init.budget ? trainer.work.afterMerge?.() : undefined
        return continuing === undefined ? this.#endRound(trainer, time) : continuing.then(() => this.#endRound(trainer, time))
      },
      report: (trainer, name, value) => {
        if (name === 'staleness') countStaleness(trainer.accounts.staleness, value)
      },
      byteCost: init.arithmetic === undefined ? 0 : 1 / (init.arithmetic * 1e6),
      overhead: network.framing ? framingOf : () => 0
    })
    this.#population = new Population({
      init,
      timeline,
      network,
      random: createRng(init.seed),
      exchange: this.#exchange,
      over: () => this.#ended || this.#endTime !== undefined,
      removed: trainer => this.#removed(trainer),
      extinct: () => {
        this.#ended = true
      },
      restoreCheckpoint: () => this.#restoreCheckpoint()
    })
    this.#shares = new Shares(init, this.#population, this.#backups)
    this.#overlap = overlapOf(init, network)
  }

  async run(): Promise<SimulationResult> {
    const { signal, maxTime, budget } = this.#init
    const population = this.#population
    population.begin()
    if (maxTime !== undefined) {
      this.#timeline.at(maxTime, () => {
        if (this.#endTime === undefined) this.#ended = true
      })
    }
    const maxTimers = MAX_TIMERS_WITHOUT_STEP * this.#init.trainers
    // A time limit for each call of a plug-in would cost far more than the events of a light workload do.
    const guard = this.#init.workload.light ? guardOf(this.#init.strategy) : undefined
    const done = () => this.#ended || this.#exchange.timersSinceStep > maxTimers
    await this.#timeline.run(done, signal, guard && (batch => guard.limit(batch, BATCH_MS_PER_TRAINER * this.#init.trainers)))
    const deadlocked = !this.#ended && this.#endTime === undefined && population.alive.length > 0
    const time = this.#endTime ?? this.#timeline.now
    for (const trainer of population.alive) trainer.accounts.settle(this.#timeline.now)
    const sum = (of: (accounts: Accounts) => number) => population.all.reduce((total, t) => total + of(t.accounts), 0)
    const final = population.alive.length > 0 ? await this.#evaluate(time, true) : undefined
    const samples = this.#applied()
    const { script, size } = this.#init.workload
    const incomplete = samples < budget && !script?.hasStopped
    if (script !== undefined && !incomplete && !this.#diverged) {
      await script.finish(Float32Array.from(averageOf(this.#replicas(), size)))
      this.#reportLogged(time, true)
    }
    const lostSamples = Math.max(0, ...population.alive.map(t => t.lostSamples))
    return {
      time,
      samples: samples - lostSamples,
      lostSamples,
      updates: Math.round(this.#updates),
      payload: sum(a => a.payload),
      wire: sum(a => a.wire),
      messages: sum(a => a.messages),
      events: this.#timeline.events,
      hash: this.#timeline.hash,
      diverged: this.#diverged,
      incomplete,
      deadlocked,
      trainers: population.all.map(t => ({ name: t.name, slot: t.slot, steps: t.accounts.steps, accounts: t.accounts })),
      ...(final === undefined ? {} : { final }),
      churned: population.churned
    }
  }

  /**
   * The samples that the live replicas have applied. Within an averaging round the run's position is that of the fastest rank, which
   * includes samples that slower ranks have not reached and local steps that were undone, so each rank's own samples are added up.
   */
  #applied(): number {
    const ranks = this.#population.alive.filter(t => t.committed !== undefined)
    if (ranks.length === 0) return this.#committed
    const agreed = Math.max(...ranks.map(t => samplesUntil(t.committed!)))
    return ranks.reduce((sum, t) => sum + (samplesUntil(t.committed!) === agreed ? t.uncommitted : 0), agreed)
  }

  // --- steps ---

  #compute(trainer: SimulatedTrainer, generation: number, step: number, time: number): void | Promise<void> {
    const { batch, computeMs, churn, strategy } = this.#init
    if (this.#ended || trainer.leaving || this.#init.workload.script?.hasStopped) return
    const timeline = this.#timeline
    const { era } = trainer
    const { openRound } = this.#population
    if (openRound !== undefined && step > openRound.until) return
    if (this.#isReplayed(trainer, step)) {
      const event = { ...trainer.localSteps.get(step)!.event, generation }
      timeline.at(time, () => (trainer.era === era ? this.#deliverGradients(trainer, event) : undefined))
      return
    }
    trainer.hasModel = true
    const share = this.#synchronous ? this.#shares.next(trainer) : undefined
    const slice = this.#synchronous ? share : this.#sliceFromPool(trainer)
    if (slice === undefined) {
      trainer.waiting = { generation, step }
      return
    }
    const last = share !== undefined && !this.#init.excerpt && this.#shares.after(trainer).position >= this.#init.budget
    trainer.slice = slice
    const part = (slice.end - slice.start) / batch
    if (part === 0 && this.#backups > 0) {
      timeline.at(time, () => (trainer.era === era ? this.#exchange.deliver(trainer, { type: 'idle', generation, step }) : undefined))
      return
    }
    const duration = part === 0 ? 0 : trainer.delays.next(time, computeMs * part)
    timeline.trace(traced.compute, trainer.slot, step)
    timeline.at(time, () => {
      if (trainer.era === era) trainer.accounts.computing(timeline.now, true)
    })
    const samples = slice.end - slice.start
    this.#shares.computed(trainer, step, samples, duration)
    trainer.sentBeforeStep = trainer.accounts.wire
    const endComputing = () => (trainer.era === era ? trainer.accounts.computing(timeline.now, false) : undefined)
    if (this.#overlap !== undefined) timeline.at(time + duration, endComputing)
    const deliver = (): void | Promise<void> => {
      if (trainer.era !== era || !trainer.alive) return
      if (this.#overlap === undefined) endComputing()
      else if (timeline.now < this.#overlap.startsAt(step)) return void timeline.at(this.#overlap.startsAt(step), deliver)
      const rate = trainer.work.rate(trainer.step) * this.#rateFactor(trainer)
      const event: GradientsEvent = { type: 'gradients', generation, step, samples, rate }
      if (last) event.last = true
      if (share !== undefined) event.sharers = share.sharers
      if (churn !== undefined && strategy.endsRounds) trainer.localSteps.set(step, { before: this.#shares.progressOf(trainer), event })
      return this.#deliverGradients(trainer, event)
    }
    timeline.at(this.#overlap?.begin(step, time, duration) ?? time + duration, deliver)
    return trainer.work.gradients(slice, strategy.ownRules)
  }

  /** The decay follows the samples of the whole run, so that slow and fast trainers have the same learning rate. */
  #rateFactor(trainer: SimulatedTrainer): number {
    const { decay = 0, budget } = this.#init
    if (decay === 0 || this.#hasNewOptimizer(trainer)) return 1
    const left = 1 - (this.#synchronous ? samplesUntil(trainer) : this.#committed) / budget
    return (1 - Math.cos(Math.PI * Math.min(1, left / decay))) / 2
  }

  #hasNewOptimizer({ step }: SimulatedTrainer): boolean {
    const { resetOptimizerEvery } = this.#init
    return resetOptimizerEvery !== undefined && step % resetOptimizerEvery === 0
  }

  /** Whether the trainer took this step before its round was interrupted, so that only its strategy has to repeat it. */
  #isReplayed(trainer: SimulatedTrainer, step: number): boolean {
    return this.#population.openRound !== undefined && step <= trainer.step
  }

  #deliverGradients(trainer: SimulatedTrainer, event: GradientsEvent): void | Promise<void> {
    return this.#exchange.deliver(trainer, event.step === this.#population.openRound?.until ? { ...event, endsRound: true } : event)
  }

  /** Returns when a step ends whose sum has arrived. With overlap, what follows the backward pass counts as exchange. */
  #endOfStep(trainer: SimulatedTrainer, step: number, time: number): number {
    if (this.#overlap === undefined) return time
    const { accounts, era } = trainer
    const end = this.#overlap.end(step, time, accounts.wire - trainer.sentBeforeStep)
    trainer.stepEndsAt = end
    this.#timeline.at(Math.max(time, this.#overlap.computedAt(step)), () =>
      trainer.era === era ? accounts.transfer(this.#timeline.now, true) : undefined
    )
    this.#timeline.at(end, () => (trainer.era === era ? accounts.transfer(end, false) : undefined))
    return end
  }

  /** Returns an asynchronous trainer's next samples. A script takes them from the pool one whole batch at a time, as from a real ledger. */
  #sliceFromPool(trainer: SimulatedTrainer): SampleSlice | undefined {
    const { batch, workload } = this.#init
    const { script } = workload
    if (trainer.taken === undefined) {
      const samples = this.#pool.take(script?.stepSamples ?? batch)
      if (samples === undefined) return undefined
      trainer.taken = { samples, next: samples.start }
    }
    const { samples, next: start } = trainer.taken
    if (script === undefined) return samples
    const share = Math.ceil(script.stepSamples / this.#population.alive.length)
    const epochs = Math.floor(this.#committed / workload.samples)
    const finished =
      epochs * Math.ceil(workload.samples / script.stepSamples) + Math.floor((this.#committed % workload.samples) / script.stepSamples)
    const { jobStep, takesWholeRange } = paceOf(trainer.work.scriptSteps!(), finished, Math.ceil(script.stepSamples / share))
    const end = takesWholeRange ? samples.end : start + nextStepSize({ globalBatch: script.stepSamples }, samples.end - start, share)
    return { epoch: samples.epoch, start, end, pieces: Math.ceil((end - start) / share), jobStep }
  }

  #apply(trainer: SimulatedTrainer, step: number, scale: number, time: number, ranks?: readonly number[]): void | Promise<void> {
    if (this.#isReplayed(trainer, step)) return
    const end = this.#endOfStep(trainer, step, time)
    const { lossSum, denominator } = trainer.work.stepStatistics()
    const count = () => this.#countStep(trainer, step, denominator > 0 ? lossSum / denominator : 0, end, ranks)
    if (this.#hasNewOptimizer(trainer)) trainer.work.arenas?.optimizer.fill(0)
    const applying = trainer.work.apply(trainer.step, scale * this.#rateFactor(trainer), this.#endsRound(trainer, step))
    return applying === undefined ? count() : applying.then(count)
  }

  #endsRound({ state, committed }: SimulatedTrainer, step: number): boolean {
    return committed !== undefined && step === this.#init.strategy.roundEnd?.(state, committed.step)
  }

  #endRound(trainer: SimulatedTrainer, time: number): void | Promise<void> {
    const { budget, strategy, workload } = this.#init
    this.#reportLogged(time, !strategy.mergesPartly)
    trainer.lostSamples += this.#shares.lostInRound(trainer)
    trainer.commit()
    const evaluating = this.#maybeEvaluateMerge(time)
    this.#population.committed()
    this.#maybeSave(trainer)
    // The run ends with its last round, however long the slowest rank takes for its local steps.
    if (this.#endTime !== undefined) this.#endTime = Math.max(this.#endTime, time)
    else if (samplesUntil(trainer) >= budget || workload.script?.hasStopped) this.#finish(time)
    return evaluating
  }

  #countStep(trainer: SimulatedTrainer, step: number, loss: number, time: number, ranks?: readonly number[]): void | Promise<void> {
    const { budget, workload } = this.#init
    this.#commit(trainer, ranks)
    trainer.step = step
    trainer.accounts.steps++
    this.#timeline.trace(traced.apply, trainer.slot, step)
    this.#reportLogged(time)
    if (workload.script?.hasStopped) this.#ended = true
    this.#checkDivergence(loss)
    this.#init.onStep?.({ time, trainer: trainer.name, step, samples: this.#committed, loss })
    if (this.#committed > this.#furthest) {
      this.#furthest = this.#committed
      this.#diedSince = 0
    }
    if (this.#init.strategy.rounds !== true) {
      this.#maybeSave(trainer)
      if (this.#committed >= budget && this.#endTime === undefined) this.#finish(time)
    }
    return this.#maybeEvaluate(trainer, step, time)
  }

  /** Counts a step's samples. A synchronous step counts when the first rank applies it. */
  #commit(trainer: SimulatedTrainer, ranks?: readonly number[]): void {
    if (this.#synchronous) {
      Object.assign(trainer, this.#shares.after(trainer, ranks))
      if (trainer.slice !== undefined) trainer.uncommitted += trainer.slice.end - trainer.slice.start
      const committed = samplesUntil(trainer)
      if (committed <= this.#committed) return
      this.#committed = committed
      this.#updates++
    } else if (trainer.slice !== undefined) {
      const taken = trainer.taken!
      taken.next = trainer.slice.end
      trainer.slice = undefined
      if (taken.next === taken.samples.end) {
        this.#pool.commit(taken.samples)
        trainer.taken = undefined
      }
      this.#committed = this.#pool.committed
      const trainers = this.#population.alive.length
      this.#updates += 1 / (this.#init.strategy.gathers?.(trainer.state, trainers) ?? trainers)
    }
  }

  #checkDivergence(loss: number): void {
    this.#firstLoss ??= loss
    if (!hasDiverged(loss, this.#firstLoss)) return
    this.#diverged = true
    this.#ended = true
  }

  /** Ends the run after its last sample, once the exchanges in flight have completed or timed out. */
  #finish(time: number): void {
    const { strategy } = this.#init
    const timeline = this.#timeline
    this.#endTime = time
    for (const trainer of this.#population.alive) trainer.accounts.close(timeline.now)
    const until = time + SETTLE_TIMEOUT_MS
    const isSettled = (t: SimulatedTrainer) =>
      strategy.settled(t.state) && (!this.#synchronous || (t.position >= this.#init.budget && t.returned === undefined))
    const poll = () => {
      if (this.#population.alive.every(isSettled) || timeline.now >= until) this.#ended = true
      else timeline.at(timeline.now + SETTLE_TIMEOUT_MS / 100, poll)
    }
    if (!this.#synchronous) {
      for (const t of this.#population.alive) timeline.at(time, () => this.#exchange.deliver(t, { type: 'drain' }))
    }
    timeline.at(time, poll)
  }

  /** Saves a checkpoint if one is due. Checkpoints are needed only with churn, which can kill every trainer. */
  #maybeSave(trainer: SimulatedTrainer): void {
    const { churn, checkpointEvery = this.#init.workload.samples, strategy } = this.#init
    if (churn === undefined || this.#committed < (this.#saved?.samples ?? 0) + checkpointEvery) return
    const samples = this.#committed - (this.#committed % checkpointEvery)
    this.#saved = { ...trainer.snapshot(), strategy: strategy.checkpoint(trainer.state), samples, pool: this.#pool.save() }
  }

  #restoreCheckpoint(): Checkpoint | undefined {
    const saved = this.#saved
    this.#pool.restore(saved?.pool ?? { next: 0, returned: [], committed: 0 })
    this.#committed = saved === undefined ? 0 : this.#synchronous ? samplesUntil(saved) : this.#pool.committed
    return saved
  }

  /** Returns a removed trainer's samples to the pool and wakes a trainer that is waiting for samples. */
  #removed(trainer: SimulatedTrainer): void {
    if (++this.#diedSince > MAX_DEATHS_WITHOUT_PROGRESS) this.#ended = true
    if (this.#synchronous) return
    if (trainer.taken !== undefined) this.#pool.giveBack(trainer.taken.samples)
    // Wake another trainer even if this one had no samples, because it may just have been woken to take some.
    const waiting = this.#population.alive.find(t => t !== trainer && !t.leaving && t.waiting !== undefined)
    if (waiting === undefined) return
    const { generation, step } = waiting.waiting!
    waiting.waiting = undefined
    const { era } = waiting
    this.#timeline.at(this.#timeline.now, () => {
      if (waiting.era === era) return this.#compute(waiting, generation, step, this.#timeline.now)
    })
  }

  // --- evaluations ---

  #reportLogged(time: number, isMerged = false): void {
    for (const values of this.#init.workload.script?.takeLogged() ?? []) {
      const position = { time, samples: this.#committed, updates: Math.round(this.#updates), bytes: this.#wire() }
      this.#init.onLogged?.(values, isMerged ? { ...position, isMerged } : position)
    }
  }

  #wire(): number {
    return this.#population.all.reduce((sum, t) => sum + t.accounts.wire, 0)
  }

  #replicas(): WeightedReplica[] {
    return this.#population.alive
      .filter(t => t.grouped)
      .map(t => {
        const { weight } = (this.#init.strategy.checkpoint(t.state) ?? {}) as { weight?: number }
        return { weight: typeof weight === 'number' ? weight : 1, parameters: t.work.arenas!.parameters }
      })
  }

  #maybeEvaluate(trainer: SimulatedTrainer, step: number, time: number): void | Promise<void> {
    const { evaluateEvery, budget, workload } = this.#init
    const { generation } = this.#population
    if (evaluateEvery === undefined) return
    if (this.#due === undefined && this.#committed >= (this.#evaluated + 1) * evaluateEvery && this.#committed < budget) {
      this.#evaluated = Math.floor(this.#committed / evaluateEvery)
      this.#due = { step, samples: this.#committed }
    }
    const due = this.#due
    if (due === undefined || due.merge?.generation === generation) return
    // Wait until every rank of the group has applied the step, so that the replicas are comparable.
    if (this.#synchronous && this.#ranks().some(t => t.step < due.step)) return
    if (workload.evaluate !== undefined && this.#endsRound(trainer, due.step)) {
      due.merge = { generation, consensus: consensusOf(this.#replicas(), workload) }
      return
    }
    this.#due = undefined
    return this.#evaluate(time, false, { samples: due.samples }).then(() => {})
  }

  /** Evaluates the commits, because a rank that has had the sum early may have taken another step. */
  #maybeEvaluateMerge(time: number): void | Promise<void> {
    const due = this.#due
    if (due?.merge === undefined || this.#ranks().some(t => t.committed?.step !== due.step)) return
    this.#due = undefined
    const replicas = this.#ranks().map(t => ({ weight: 1, parameters: t.committed!.arenas!.parameters }))
    return this.#evaluate(time, false, { samples: due.samples, consensus: due.merge.consensus }, replicas).then(() => {})
  }

  #ranks(): SimulatedTrainer[] {
    return this.#population.alive.filter(t => t.generation === this.#population.generation)
  }

  /** @param known - the fields that were noted earlier */
  async #evaluate(
    time: number,
    final: boolean,
    known?: Partial<Evaluation>,
    replicas?: WeightedReplica[]
  ): Promise<Evaluation | undefined> {
    const { workload } = this.#init
    if (workload.evaluate === undefined || this.#diverged) return undefined
    const position = { time, samples: this.#committed, updates: Math.round(this.#updates), wire: this.#wire() }
    const evaluation: Evaluation = { ...position, ...(await evaluateAll(replicas ?? this.#replicas(), workload, final)), ...known }
    if (!Number.isFinite(evaluation.loss)) {
      this.#diverged = true
      this.#ended = true
    }
    this.#init.onEvaluation?.(evaluation)
    return evaluation
  }
}

/** Returns the number of samples that a synchronous run has trained on at a trainer's position. */
function samplesUntil({ step, position, returned }: Snapshot): number {
  return samplesOf({ step, epoch: 0, position, ...(returned && { returned }) }, 0)
}
