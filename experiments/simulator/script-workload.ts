/**
 * Lets simulated trainers run a script that calls `gradmesh.attach`, in the same Python engine as a real trainer. With allreduce, one
 * process computes the trainers' shares in turn. With any other strategy, each trainer has its own process. docs/research/simulate.md says
 * what a simulation leaves out.
 */

import { InvalidParametersError } from '../../common/index.ts'
import { createArenas, type OpenedScript, resizeArenas, resizeOptimizer, TAIL } from '../../training/simulation.ts'
import { type Arenas, type ExchangeStrategy, matricesOf } from '../../training/strategies/index.ts'
import type { SampleSlice, ScriptLoop, TrainerWork, Workload } from './workload.ts'

/** The name under which the loss of a script's steps is among its logged values. */
export const TRAINING_LOSS = 'training loss'

export interface ScriptWorkloadInit {
  script: OpenedScript
  strategy: Pick<ExchangeStrategy, 'synchronous' | 'rounds'>
  /** Whether trainers fail and join, so that their states must always be in their arenas. */
  hasChurn: boolean
}

/** Closing the workload closes the script too. */
export function scriptWorkload(init: ScriptWorkloadInit): Workload & { script: ScriptLoop } {
  const { engine, arenas } = init.script.first
  const loop = new SimulatedScript(init)
  return {
    size: arenas.parameters.length,
    statistics: engine.statistics.total,
    tail: TAIL,
    optimizer: arenas.optimizer.length,
    matrices: matricesOf(engine.layout.parameters),
    tensors: engine.layout.parameters,
    samples: init.script.epochSamples,
    engineMs: 0,
    script: loop,
    open: () => loop.open(),
    close: () => init.script.close()
  }
}

class SimulatedScript implements ScriptLoop {
  readonly stepSamples: number
  readonly units: ScriptLoop['units']
  hasStopped = false
  readonly #init: ScriptWorkloadInit
  /** The live replicas. The first is the main one, which logs. Trainers that all apply the same sum of gradients share one. */
  #replicas: Replica[] = []
  /** The replica whose state a new one starts from. */
  #newest: Replica
  #losses: Record<string, number>[] = []
  #hasBegun = false

  constructor(init: ScriptWorkloadInit) {
    this.#init = init
    this.stepSamples = init.script.stepSamples
    this.units = init.script.units
    this.#newest = new Replica(init, init.script.first.arenas, Promise.resolve(init.script.first), true)
  }

  get #isShared(): boolean {
    const { synchronous, rounds } = this.#init.strategy
    return synchronous && !rounds
  }

  takeLogged(): Record<string, number>[] {
    return [...this.#losses.splice(0), ...this.#init.script.takeLogged()]
  }

  async finish(parameters: Float32Array): Promise<void> {
    await this.#replicas[0]!.finish(parameters, !this.hasStopped)
  }

  open(): TrainerWork {
    const replica = this.#replicaForTrainer()
    const { parameters } = replica.arenas
    const arenas = this.#isShared
      ? { ...createArenas({ parameters: parameters.length, statistics: 0, optimizer: 0 }), parameters }
      : replica.arenas
    // The snapshots of a shared replica need its optimizer's state, whose arena is replaced when it grows.
    if (this.#isShared) Object.defineProperty(arenas, 'optimizer', { get: () => replica.arenas.optimizer })
    const stepStatistics = () => ({ lossSum: arenas.gradients[parameters.length]!, denominator: arenas.gradients[parameters.length + 1]! })
    return {
      arenas,
      resize: sizes => resizeArenas(arenas, sizes),
      gradients: async slice => {
        this.#hasBegun = true
        await replica.compute(slice, replica === this.#replicas[0])
        if (this.#isShared) arenas.gradients.set(replica.arenas.gradients)
      },
      rate: () => replica.rate,
      scriptSteps: () => replica.steps,
      apply: async (applied, scale, endsRound = false) => {
        if (this.#isShared && applied < replica.steps) return
        const { lossSum, denominator } = stepStatistics()
        if (denominator > 0) this.#losses.push({ [TRAINING_LOSS]: lossSum / denominator })
        await replica.apply(arenas.gradients, scale, { isMain: replica === this.#replicas[0], endsRound })
        this.hasStopped ||= replica.hasStopped
      },
      afterMerge: () =>
        replica.afterMerge(replica === this.#replicas[0])?.then(() => {
          this.hasStopped ||= replica.hasStopped
        }),
      restore: (saved, step) => {
        if (!this.#isShared || step !== replica.steps) replica.load(saved, step)
      },
      stepStatistics,
      close: () => {
        if (this.#isShared) return
        this.#replicas = this.#replicas.filter(other => other !== replica)
        this.#newest = this.#replicas[0] ?? this.#newest
        replica.close()
      }
    }
  }

  #replicaForTrainer(): Replica {
    if (this.#replicas.length === 0 && !this.#hasBegun) this.#replicas.push(this.#newest)
    else if (!this.#isShared) {
      const { parameters } = this.#newest.arenas
      const arenas = createArenas({ parameters: parameters.length, statistics: 0, optimizer: 0 })
      const replica = new Replica(this.#init, arenas, this.#init.script.openAnother(), false)
      replica.load(this.#newest.arenas, this.#newest.steps)
      // Stragglers take the first slots, and would log least often. A trainer that joins later does not replace the main one.
      if (this.#hasBegun) this.#replicas.push(replica)
      else this.#replicas.unshift(replica)
      this.#newest = this.#replicas[0]!
      return replica
    }
    return this.#newest
  }
}

type ScriptProcess = Awaited<ReturnType<OpenedScript['openAnother']>>

/** One Python process and its memory. */
class Replica {
  readonly arenas: Arenas
  /** The steps that the script has taken, including those of the trainers whose state it has loaded. */
  steps = 0
  /** The learning rate of the latest step. */
  rate = 0
  hasStopped = false
  readonly #init: ScriptWorkloadInit
  readonly #opening: Promise<ScriptProcess>
  #process: ScriptProcess | undefined
  #isStarted: boolean
  #hasLoaded = false
  /** Whether the script waits for the merge of a round. That of the last one comes with {@link finish}. */
  #awaitsMerge = false

  constructor(init: ScriptWorkloadInit, arenas: Arenas, opening: Promise<ScriptProcess>, isStarted: boolean) {
    this.#init = init
    this.arenas = arenas
    this.#opening = opening
    this.#isStarted = isStarted
    // The first step reports this error, unless the trainer dies before it.
    opening.catch(() => {})
  }

  load({ parameters, optimizer }: Pick<Arenas, 'parameters' | 'optimizer'>, steps: number): void {
    resizeOptimizer(this.arenas, optimizer.length)
    this.arenas.parameters.set(parameters)
    this.arenas.optimizer.set(optimizer)
    this.steps = steps
    this.#hasLoaded = true
    this.#awaitsMerge = false
  }

  async compute({ epoch, start, end, pieces = 1, jobStep = 0 }: SampleSlice, isMain: boolean): Promise<void> {
    this.#init.script.signal?.throwIfAborted()
    const { engine, step } = await this.#ready()
    const { synchronous, rounds = false } = this.#init.strategy
    // An averaging round may have changed the parameters.
    if (rounds) engine.device.resident!.invalidate('parameters')
    if (start === end) return void this.arenas.gradients.fill(0)
    const batch = { ...(await this.#init.script.batch({ epoch, start, end })), epoch }
    const allreduce = synchronous && !rounds ? refuseSum : undefined
    engine.script!.jobStep = jobStep
    if (!synchronous) step.begin(this.arenas.parameters)
    await engine.forwardBackward(batch, { isMain, keepGradients: rounds, microBatch: { index: 0, count: pieces }, allreduce })
    this.rate = step.rate(this.steps)
    if (this.#init.hasChurn) await engine.update.storeOptimizer?.()
  }

  async apply(gradients: Float32Array, scale: number, options: { isMain: boolean; endsRound: boolean }): Promise<void> {
    const { strategy } = this.#init
    // An asynchronous script has taken its step already, and has delivered the change. That is added before anything else happens.
    if (!strategy.synchronous) this.#process!.step.apply({ ...this.arenas, gradients }, this.steps, scale)
    else {
      if (scale !== 1) throw new InvalidParametersError('the strategy scales the learning rate, but a script sets that itself')
      this.arenas.gradients.set(gradients)
      await this.#update(gradients[this.arenas.parameters.length + 1]!, options)
    }
    this.#followDecisions()
    this.#awaitsMerge = options.endsRound && this.#process!.engine.script!.decisions?.awaitsMerge === true
  }

  afterMerge(isMain: boolean): Promise<void> | undefined {
    if (!this.#awaitsMerge) return undefined
    this.#awaitsMerge = false
    this.#process!.engine.device.resident!.invalidate('parameters')
    return this.#update(0, { isMain, endsRound: false }).then(() => this.#followDecisions())
  }

  async #update(denominator: number, options: { isMain: boolean; endsRound: boolean }): Promise<void> {
    const { strategy, hasChurn } = this.#init
    const resident = this.#process!.engine.device.resident!
    const gradients = strategy.rounds ? 'device' : 'host'
    await resident.update({ rate: this.rate, denominator, gradients, half: false, progress: { step: this.steps, epoch: 0 }, ...options })
    await resident.download('parameters')
    if (hasChurn) await resident.download('optimizer')
  }

  #followDecisions(): void {
    const { script } = this.#init
    const { decisions } = this.#process!.engine.script!
    this.steps = decisions?.step ?? this.steps + 1
    this.hasStopped = decisions?.hasStopped === true
    if (this.hasStopped || decisions === undefined || decisions.epoch <= Math.floor(decisions.step / script.epochSteps)) return
    throw new InvalidParametersError('the script leaves an epoch early, which a simulated run cannot follow; pass --real')
  }

  async finish(parameters: Float32Array, hasTrainedAll: boolean): Promise<void> {
    const { script } = this.#init
    const { engine } = await this.#ready()
    if (hasTrainedAll) engine.script!.jobStep = Math.floor(script.samples / script.epochSamples) * script.epochSteps
    await script.finish(engine, parameters)
  }

  /** Closing the script waits for the process to end, and reports a failure to open it. */
  close(): void {
    this.#opening.then(({ engine }) => engine.close()).catch(() => {})
  }

  async #ready(): Promise<ScriptProcess> {
    this.#process ??= await this.#opening
    if (!this.#isStarted) await this.#process.engine.start(this.arenas)
    if (this.#hasLoaded) this.#process.engine.script!.invalidate()
    this.#isStarted = true
    this.#hasLoaded = false
    return this.#process
  }
}

async function refuseSum(): Promise<void> {
  throw new InvalidParametersError(
    'the script calls job.all_gather() or job.mean() within a step, but simulated trainers compute one after another; pass --real'
  )
}
