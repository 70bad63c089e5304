import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { GradmeshError, MalformedError } from '../../../common/index.ts'
import { type DataFolders, type Dataset, EpochOrders, openDataset, type Split } from '../../../datasets/index.ts'
import { initialise, type ParameterInfo, type TrainingGraph } from '../../../models/index.ts'
import { readSafetensors, writeSafetensors } from '../checkpoint/safetensors.ts'
import { CHECKPOINT_FORMAT } from '../checkpoint/saved-run.ts'
import { trainedState } from '../checkpoint/trained-state.ts'
import { writeAtomically } from '../checkpoint/write-file.ts'
import { writeModel } from '../checkpoint/write-model.ts'
import { accumulate } from '../engines/accumulate.ts'
import { channelBlockSize } from '../engines/channel-block.ts'
import { type Batch, createEngine, type Engine, type Outcome } from '../engines/engine.ts'
import { writeSampleSeeds } from '../engines/sample-seeds.ts'
import { type JobRecord, type Progress, samplesOf } from '../job/records.ts'
import { checkShapes, type LabelEncoder, labelsFor, type OpenedModel, openModel } from '../model/index.ts'
import { createGradientRule, createOptimizer, type Optimizer, parseSchedule, rateAt, type Schedule } from '../optimizers/index.ts'
import { matricesOf, strategyNamed } from '../strategies/index.ts'
import { createArenas, sharedFloats, stateHash, TAIL, type TrainerArenas } from './arenas.ts'
import { evaluationBatchSize } from './batches.ts'
import type { Evaluation } from './definition.ts'
import { DivergenceDetector } from './divergence.ts'
import { SerialQueue } from './serial-queue.ts'

/** Before a checkpoint is written, its loss is checked on this many samples. */
const PROBE_SAMPLES = 16

export interface RunInit extends DataFolders {
  job: JobRecord
  provider: string
  threads: number
  /** The URLs of the modules that define this node's additional engines. */
  engines?: string[]
  /** The job's folder, which holds the model's files and receives the checkpoints and the trained model. */
  folder: string
  signal?: AbortSignal
}

/** The local state of a training run on one device: data, model, arenas, engine, optimizer and progress. It does no communication. */
export class TrainingRun {
  readonly job: JobRecord
  readonly dataset: Dataset
  readonly #model: OpenedModel
  readonly training: TrainingGraph
  readonly arenas: TrainerArenas
  readonly engine: Engine
  readonly divergence: DivergenceDetector
  readonly #optimizer: Optimizer
  /** Adjusts the gradients before the exchange, for a strategy that applies its own update rule instead of the optimizer. */
  readonly #gradientRule: ReturnType<typeof createGradientRule> | undefined
  readonly folder: string
  readonly #schedule: Schedule
  /** The learning rate of the last update that this trainer applied. */
  #lastRate: number | undefined
  readonly #labels: LabelEncoder
  /** A buffer for the labels as the dataset stores them, before they are converted for the model. */
  #rawLabels = new Int32Array(0)
  progress: Progress = { step: 0, epoch: 0, position: 0 }
  /** Whether the arenas hold a complete state of the run. */
  initialised = false
  readonly #orders: EpochOrders
  #spareBatches: Batch[] = []
  #gradientSums: Float32Array | undefined
  readonly #computing = new SerialQueue()
  /** The first sample ids of the training batches that were read before `#probe` was set. */
  readonly #idsOf = new WeakMap<Batch, Uint32Array>()
  /** Samples of the first batch whose loss was finite. */
  #probe: Uint32Array | undefined
  /** The first finite training loss of the run. It is saved in checkpoints, so that resuming does not raise the limit for divergence. */
  initialLoss: number | undefined

  private constructor(init: RunInit, dataset: Dataset, model: OpenedModel, arenas: TrainerArenas, engine: Engine, optimizer: Optimizer) {
    this.job = init.job
    this.folder = init.folder
    this.#schedule = parseSchedule(init.job.spec.schedule)
    this.dataset = dataset
    this.#orders = new EpochOrders({ count: dataset.train.count, seed: init.job.spec.seed, epochs: init.job.spec.epochs })
    this.#model = model
    this.training = model.training
    this.#labels = labelsFor(model.training.inputs.labels, dataset)
    this.arenas = arenas
    this.engine = engine
    this.#optimizer = optimizer
    const strategy = strategyNamed(init.job.spec.strategy)
    const outvoted = strategy.rounds === true && init.job.spec.strategyOptions?.['aggregate'] !== undefined
    this.divergence = new DivergenceDetector(this.#tensors(), outvoted)
    if (strategy.ownRules) this.#gradientRule = createGradientRule(init.job.spec.optimizer, model.training.layout)
  }

  /**
   * Opens the data, builds the model and starts the engine.
   *
   * @throws MalformedError if the data differs from the data that the job was submitted with
   */
  static async open(init: RunInit): Promise<TrainingRun> {
    const { spec, fingerprint } = init.job
    const dataset = await openDataset(spec.data, { dataRoots: init.dataRoots, cache: init.cache, signal: init.signal })
    if (dataset.fingerprint.digest !== fingerprint.digest) {
      throw new MalformedError(`${spec.data} on this node differs from the data that the job was submitted with; make the copies identical`)
    }
    const model = join(init.folder, 'model')
    const strategy = strategyNamed(spec.strategy)
    const state = strategy.create(spec.strategyOptions ?? {})
    const stages = strategy.stages?.(state) ?? 1
    const context = { spec, data: dataset, block: await channelBlockSize(init.provider), portable: init.provider !== 'cpu', stages }
    const opened = await openModel(context, model, init.signal === undefined ? {} : { signal: init.signal })
    const { training } = opened
    const optimizer = createOptimizer(spec.optimizer, training.layout)
    const arenas = createArenas({
      parameters: training.layout.total,
      statistics: training.state.total,
      optimizer: optimizer.stateFloats
    })
    const engine = await createEngine({
      graph: training,
      provider: init.provider,
      threads: init.threads,
      parameters: arenas.parameters,
      gradients: arenas.gradients,
      // Unless all ranks step together, parameters from other trainers can arrive during a computation.
      snapshot: !strategy.synchronous || (strategy.backups?.(state) ?? 0) > 0
    })
    const run = new TrainingRun(init, dataset, opened, arenas, engine, optimizer)
    // A joining trainer may receive only the weights from the others, so it needs initial running statistics.
    initialise(training.state, spec.seed, run.#statistics(arenas.parameters))
    return run
  }

  /** Resets the run to step 0 with initial weights derived from the seed, which are the same on every trainer. */
  fromSeed(): void {
    initialise(this.training.layout, this.job.spec.seed, this.arenas.parameters)
    initialise(this.training.state, this.job.spec.seed, this.#statistics(this.arenas.parameters))
    this.arenas.optimizer.fill(0)
    this.arenas.state.fill(0)
    this.progress = { step: 0, epoch: 0, position: 0 }
    this.initialised = true
  }

  /**
   * Hashes the parameters and the optimizer state. Replicas in the same state have the same hash.
   *
   * @param parametersOnly - leaves out the optimizer state, for strategies in which it differs between replicas
   */
  hash(parametersOnly = false): Promise<string> {
    const { parameters, optimizer } = this.arenas
    return parametersOnly ? stateHash(parameters) : stateHash(parameters, optimizer)
  }

  /** Whether the job has reached its limit of epochs or steps. */
  get finished(): boolean {
    const { epochs, steps = Number.POSITIVE_INFINITY } = this.job.spec
    return this.progress.epoch >= epochs || this.progress.step >= steps
  }

  /** Whether the next step is the job's last, given whether that step ends its epoch. */
  isLast(epochEnds: boolean): boolean {
    const { epochs, steps = Number.POSITIVE_INFINITY } = this.job.spec
    return (epochEnds && this.progress.epoch + 1 >= epochs) || this.progress.step + 1 >= steps
  }

  /** The samples committed so far, over all epochs. */
  get samples(): number {
    return samplesOf(this.progress, this.dataset.train.count)
  }

  /** Returns the learning rate of the next step. */
  rate(): number {
    return rateAt(this.#schedule, this.job.spec.lr, this.progress.step)
  }

  /** Reads the samples at positions [start, end) of an epoch's shuffled order. */
  read(epoch: number, start: number, end: number): Batch {
    const ids = this.#orders.get(epoch).subarray(start, end)
    const batch = this.#readBatch(this.dataset.train, ids, epoch)
    if (this.#probe === undefined) this.#idsOf.set(batch, ids.slice(0, PROBE_SAMPLES))
    return batch
  }

  /** Reads training batches. `prefetch` is a hint that a slice will be read soon. */
  readonly batches = {
    read: async ({ epoch, start, end }: { epoch: number; start: number; end: number }): Promise<Batch> => this.read(epoch, start, end),
    prefetch: (_slices: { epoch: number; start: number; end: number }[]): void => {},
    waitMs: 0
  }

  /** The sizes that a strategy's `Group` needs. */
  get sizes() {
    const { layout, state } = this.training
    const size = this.arenas.parameters.length
    const matrices = matricesOf(layout.parameters)
    return { size, tail: TAIL, optimizer: this.arenas.optimizer.length, statistics: state.total, matrices, buckets: this.buckets }
  }

  /** See {@link Group.buckets}. */
  get buckets(): number[] {
    return this.training.stages?.map(stage => stage.from) ?? [0]
  }

  /**
   * Runs the forward and backward pass and writes the gradients of the summed loss to the `gradients` arena. An empty batch gives zeros.
   *
   * @param onReady - called when the gradients from an offset onwards are complete; see {@link Engine.forwardBackward}
   * @param signal - aborted when the gradients are no longer needed
   */
  compute(batch: Batch, onReady?: (from: number) => void, signal?: AbortSignal): Promise<Outcome> {
    // Computations are serialized, because one that an ended generation started still writes to the same arena.
    return this.#computing.do(() => this.#compute(batch, onReady, signal))
  }

  async #compute(batch: Batch, onReady?: (from: number) => void, signal?: AbortSignal): Promise<Outcome> {
    this.divergence.throwIfDiverged()
    if (batch.count === 0) {
      this.arenas.gradients.fill(0)
      return { lossSum: 0, denominator: 0, correct: 0, computeMs: 0, batch }
    }
    const pieces = Math.min(this.job.spec.accumulate ?? 1, batch.count)
    const outcome =
      pieces === 1 ? await this.engine.forwardBackward(batch, { onReady }) : await this.#accumulate(batch, pieces, onReady, signal)
    this.#spareBatches.push(outcome.batch)
    const ids = this.#idsOf.get(batch)
    const loss = outcome.lossSum / outcome.denominator
    if (ids !== undefined && Number.isFinite(loss)) {
      this.#probe ??= ids
      this.initialLoss ??= loss
    }
    this.#gradientRule?.(this.arenas.parameters, this.arenas.gradients, outcome.denominator)
    return outcome
  }

  /** Accumulates gradients over micro-batches, so that only one micro-batch's activations are in memory at a time. */
  async #accumulate(batch: Batch, pieces: number, onReady?: (from: number) => void, signal?: AbortSignal): Promise<Outcome> {
    const { gradients } = this.arenas
    this.#gradientSums ??= new Float32Array(gradients.length)
    const part = (piece: number) => {
      const [start, end] = [piece, piece + 1].map(i => Math.floor((batch.count * i) / pieces))
      return this.#microBatch(batch, start!, end!)
    }
    const total = { lossSum: 0, denominator: 0, correct: 0, computeMs: 0, batch }
    const onOutcome = (outcome: Outcome) => {
      this.#spareBatches.push(outcome.batch)
      for (const key of ['lossSum', 'denominator', 'correct', 'computeMs'] as const) total[key] += outcome[key]
    }
    await accumulate(this.engine, { pieces, part, gradients, sums: this.#gradientSums, onOutcome, onReady, signal })
    return total
  }

  /** Copies samples [start, end) of a batch, because a batch's buffers are transferred to the engine. */
  #microBatch(batch: Batch, start: number, end: number): Batch {
    const count = end - start
    const part = this.#allocateBatch(count)
    const size = this.dataset.shape.reduce((a, b) => a * b, 1)
    const labels = this.#labels.size
    part.data.set(batch.data.subarray(start * size, end * size))
    part.labels.set(batch.labels.subarray(start * labels, end * labels))
    if (batch.samples !== undefined) part.samples?.set(batch.samples.subarray(start, end))
    return { ...part, count }
  }

  /** Returns the step statistics after the gradients. They are this trainer's before the exchange and the sum over all ranks after it. */
  tail(gradients = this.arenas.gradients): { lossSum: number; denominator: number; correct: number; samples: number } {
    const { parameters } = this.arenas
    const [lossSum, denominator, correct, samples] = gradients.subarray(parameters.length, parameters.length + TAIL)
    return { lossSum: lossSum!, denominator: denominator!, correct: correct!, samples: samples! }
  }

  /**
   * Takes one optimizer step with the gradients, divided by their tail's denominator. A step whose loss is not finite changes nothing and
   * is reported through {@link TrainingRun.divergence}.
   *
   * @param scale - multiplies the learning rate; with 0 the weights do not change, but the running statistics are still updated
   * @param gradients - a buffer with the same layout as the `gradients` arena
   */
  apply(scale: number, gradients = this.arenas.gradients): void {
    const { lossSum, denominator } = this.tail(gradients)
    const rate = this.rate() * scale
    this.progress = { ...this.progress, step: this.progress.step + 1 }
    if (denominator === 0 || !this.divergence.checkLoss(this.progress.step, lossSum, denominator)) return
    if (scale !== 0) {
      this.#lastRate = rate
      this.#optimizer.apply({
        parameters: this.arenas.parameters,
        gradients,
        state: this.arenas.optimizer,
        rate,
        scale: 1 / denominator
      })
    }
    const { total } = this.training.layout
    const statistics = this.#statistics(this.arenas.parameters)
    for (let i = 0; i < statistics.length; i++) statistics[i]! += gradients[total + i]! / denominator
    this.divergence.checkSlice(this.progress.step, this.arenas)
  }

  /**
   * Evaluates parameters on the test set, or on the part of it that the job uses. They are copied first, so training may continue.
   *
   * @throws GradmeshError if the run has diverged, which a test loss that is not finite also shows
   */
  async evaluate(parameters: Float32Array = this.arenas.parameters, signal?: AbortSignal): Promise<Evaluation> {
    const { step } = this.progress
    const copy = sharedCopy(parameters)
    this.divergence.checkState(step, { parameters: copy })
    const { test } = this.dataset
    const count = Math.min(test.count, this.job.spec.evaluateSamples ?? test.count)
    let [lossSum, denominator, correct] = [0, 0, 0]
    const batchSize = evaluationBatchSize(this.job.spec)
    for (let start = 0; start < count; start += batchSize) {
      signal?.throwIfAborted()
      const ids = Array.from({ length: Math.min(batchSize, count - start) }, (_, i) => start + i)
      const outcome = await this.engine.forward(this.#readBatch(test, ids), copy)
      this.#spareBatches.push(outcome.batch)
      lossSum += outcome.lossSum
      denominator += outcome.denominator
      correct += outcome.correct
    }
    if (!Number.isFinite(lossSum)) {
      this.divergence.report(step, `the test loss is ${lossSum}`, 'lower --lr, or check the test data for NaN and infinite values')
    }
    this.divergence.throwIfDiverged()
    return { loss: lossSum / denominator, ...(this.training.outputs.counts ? { accuracy: correct / denominator } : {}) }
  }

  /**
   * Writes a checkpoint of the current state. The state is copied before anything is awaited, so training may continue meanwhile.
   *
   * @returns its name and its files, relative to the job's folder
   * @throws GradmeshError if the run has diverged; nothing is written then
   */
  async checkpoint(extra: { step?: number }): Promise<{ name: string; step: number; files: string[] }> {
    const { step = this.progress.step } = extra
    const name = String(step).padStart(8, '0')
    const folder = join(this.folder, 'checkpoints', name)
    const parameters = sharedCopy(this.arenas.parameters)
    const optimizer = this.arenas.optimizer.slice()
    const state = this.arenas.state.slice()
    const trained = { step, rate: this.#lastRate ?? this.rate(), parameters, optimizer }
    const manifest = {
      format: CHECKPOINT_FORMAT,
      job: this.job.job,
      ...this.progress,
      seed: this.job.spec.seed,
      data: this.job.fingerprint.digest,
      optimizer: this.job.spec.optimizer,
      spec: this.job.spec,
      parameters: this.training.layout.total,
      initialLoss: this.initialLoss,
      ...extra
    }
    this.divergence.checkState(step, { parameters, optimizer, state })
    await this.#probeLoss(step, parameters)
    await mkdir(folder, { recursive: true })
    await writeSafetensors(join(folder, 'state.safetensors'), [
      ...this.#tensors().map(({ name, shape, start, size }) => ({ name, shape, data: parameters.subarray(start, start + size) })),
      { name: '@optimizer', shape: [optimizer.length], data: optimizer },
      ...(state.length > 0 ? [{ name: '@strategy', shape: [state.length], data: state }] : [])
    ])
    const own = this.#model.snapshot?.(trainedState(trained, this.training, this.#optimizer.stateParts)) ?? []
    for (const { name, parts } of own) await writeAtomically(join(folder, name), parts)
    await writeAtomically(join(folder, 'manifest.json'), JSON.stringify(manifest, null, 2) + '\n')
    const names = ['state.safetensors', ...own.map(f => f.name), 'manifest.json']
    return { name, step, files: names.map(file => `checkpoints/${name}/${file}`) }
  }

  /** Computes the loss of parameters that are about to be saved; see {@link DivergenceDetector.checkProbe}. */
  async #probeLoss(step: number, parameters: Float32Array<SharedArrayBuffer>): Promise<void> {
    const [ids, first] = [this.#probe, this.initialLoss]
    if (ids === undefined || first === undefined) return
    try {
      const { lossSum, denominator, batch } = await this.engine.forward(this.#readBatch(this.dataset.train, ids), parameters)
      this.#spareBatches.push(batch)
      if (denominator !== 0) this.divergence.checkProbe(step, lossSum / denominator, first, this.training.state.total > 0)
    } catch (error) {
      // The state is finite, and it is batchSize worth saving when the engine has failed. The next step or evaluation reports that failure.
      if (!(error instanceof GradmeshError)) throw error
    }
    this.divergence.throwIfDiverged()
  }

  /**
   * Loads a checkpoint.
   *
   * @param sameStrategy - whether the job uses the strategy that wrote the checkpoint; otherwise the strategy's state starts as zeros
   * @param signal - aborted when the arenas may already hold a state from another trainer, which must not be overwritten
   * @throws InvalidParametersError if the checkpoint does not match the model or the optimizer
   */
  async restore(path: string, progress: Progress, sameStrategy: boolean, signal?: AbortSignal): Promise<void> {
    const { tensors } = await readSafetensors(path)
    signal?.throwIfAborted()
    checkShapes(path, tensors, this.training, this.#optimizer)
    for (const { name, start } of this.#tensors()) this.arenas.parameters.set(tensors.get(name)!.data, start)
    this.arenas.optimizer.set(tensors.get('@optimizer')!.data)
    const state = sameStrategy ? tensors.get('@strategy')?.data : undefined
    if (state?.length === this.arenas.state.length) this.arenas.state.set(state)
    else this.arenas.state.fill(0)
    this.progress = { ...progress }
    this.initialised = true
  }

  /** Writes the trained model and returns the names of its files relative to the job's folder; see {@link writeModel}. */
  async exportModel(parameters: Float32Array, evaluation: Evaluation): Promise<string[]> {
    this.divergence.checkState(this.progress.step, { parameters })
    const metadata = {
      job: this.job.job,
      step: String(this.progress.step),
      ...(evaluation.accuracy === undefined ? {} : { accuracy: String(evaluation.accuracy) }),
      data: this.job.spec.data
    }
    const states = { layout: this.training.state, values: this.#statistics(parameters) }
    return await writeModel(this.folder, [this.#model.graph, this.training.layout, parameters, metadata, states])
  }

  async close(): Promise<void> {
    await this.engine.close()
  }

  /** Returns the running statistics, which follow the parameters in an arena. */
  #statistics(arena: Float32Array): Float32Array {
    return arena.subarray(this.training.layout.total, this.training.layout.total + this.training.state.total)
  }

  /** Lists the parameters and running statistics with their offsets in the `parameters` arena. */
  #tensors(): (ParameterInfo & { start: number })[] {
    const { layout, state } = this.training
    return [
      ...layout.parameters.map(p => ({ ...p, start: p.offset })),
      ...state.parameters.map(p => ({ ...p, start: layout.total + p.offset }))
    ]
  }

  /** @param epoch - the epoch in which the samples are trained, or undefined for evaluation */
  #readBatch(split: Split, ids: ArrayLike<number>, epoch?: number): Batch {
    const count = ids.length
    const batch = this.#allocateBatch(count)
    const given = count * (this.dataset.positions ?? 1)
    if (this.#rawLabels.length < given) this.#rawLabels = new Int32Array(given)
    split.read(ids, batch.data, this.#rawLabels)
    this.#labels.write(this.#rawLabels.subarray(0, given), batch.labels)
    if (batch.samples !== undefined) writeSampleSeeds(batch.samples, this.job.spec.seed, epoch, ids)
    return { ...batch, count }
  }

  #allocateBatch(count: number): Batch {
    const i = this.#spareBatches.findIndex(b => b.labels.length >= count * this.#labels.size)
    const spare = i >= 0 ? this.#spareBatches.splice(i, 1)[0]! : undefined
    // Two buffers circulate while training, one more while evaluating.
    if (this.#spareBatches.length > 4) this.#spareBatches.shift()
    if (spare !== undefined) return spare
    const size = this.dataset.shape.reduce((a, b) => a * b, count)
    return {
      data: new Float32Array(size),
      labels: this.#labels.allocate(count),
      ...(this.training.inputs.samples === undefined ? {} : { samples: new Int32Array(count) }),
      count: 0
    }
  }
}

function sharedCopy(values: Float32Array): Float32Array<SharedArrayBuffer> {
  const copy = sharedFloats(values.length)
  copy.set(values)
  return copy
}
