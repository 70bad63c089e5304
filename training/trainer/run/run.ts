import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import pLimit from 'p-limit'
import { startOf } from '../../../actors/index.ts'
import { InvalidParametersError, MalformedError, systemClock } from '../../../common/index.ts'
import { type DataFolders, type Dataset, type Loader, openLoader, preprocessingDigests } from '../../../datasets/index.ts'
import { type Progress, type Score, samplesOf, TENSOR_PIECES_FEATURE } from '../../../jobs/records.ts'
import { type NamedRange, namedRanges } from '../../checkpoint/named-state.ts'
import type { GradientReceiver } from '../../collectives/tensors/exchange.ts'
import { accumulate } from '../../engines/accumulate.ts'
import {
  clearState,
  createArenas,
  initializeParameters,
  resizeOptimizer,
  stateHash,
  TAIL,
  type TrainerArenas,
  tensorsOf
} from '../../engines/arenas.ts'
import type {
  Batch,
  Engine,
  EngineArenas,
  EngineContext,
  Outcome,
  ResidentArena,
  ScriptControl,
  ScriptDecisions,
  StepOptions
} from '../../engines/engine.ts'
import { OwnDataLoader, UNCHECKED_DATA } from '../../engines/pytorch/own-data.ts'
import { readOwnDataInfo } from '../../engines/pytorch/signature.ts'
import { engineNamed } from '../../engines/registry.ts'
import type { IncomingState, SharedStateOptions } from '../../engines/shared-state.ts'
import { SlicedWork } from '../../engines/sliced-work.ts'
import { stateLayoutOf } from '../../engines/state-layout.ts'
import { type Slices, zeroSlices } from '../../exchange/slices.ts'
import { codecBetweenGroups } from '../../job/device-sums.ts'
import type { JobRecord } from '../../job/records.ts'
import { pretrainedInputsOf } from '../../model/pretrained-inputs.ts'
import { isOwnData, PYTORCH_ENGINE } from '../../names/pytorch.ts'
import type { Part } from '../../spec/parts.ts'
import { matricesOf, strategyNamed } from '../../strategies/index.ts'
import { BatchReader } from './batch-reader.ts'
import { BestModel } from './best-model.ts'
import { wantsBuckets } from './chosen-buckets.ts'
import { DeviceSync } from './device-sync.ts'
import { DivergenceDetector } from './divergence.ts'
import { LossScaler } from './loss-scaler.ts'
import { MemoryLimit } from './memory-limit.ts'
import { OptimizerStep } from './optimizer-step.ts'
import type { PreparedStep } from './prepared-step.ts'
import { StateName } from './state-name.ts'
import { Watchdog } from './watchdog.ts'

/** Before a checkpoint is written, its loss is checked on this many samples. */
const PROBE_SAMPLES = 16
const MAX_EAGER_FLOATS = 2 ** 24

export interface RunInit extends DataFolders {
  job: JobRecord
  provider: string
  /** The trainer's node and device, as `NODE/DEVICE`. */
  slot?: string
  /** The number of the node's GPUs that run CUDA. @default 1 */
  cudaGpus?: number | undefined
  /** Whether the node's other trainers may map this one's memory. */
  sharesMemory?: boolean
  threads: number
  /** The part of the model that the trainer holds, if the job splits it. */
  part?: Part | undefined
  /** The URLs of the modules that define this node's additional engines. */
  engines?: string[]
  python?: EngineContext['python']
  /** The job's folder, which holds the model's files and receives the checkpoints and the trained model. */
  folder: string
  /** Adds the engine's output to the job's log. */
  log?: EngineContext['log']
  output?: EngineContext['output']
  logValues?: EngineContext['logValues']
  onOtherCode?: EngineContext['onOtherCode']
  agree?: EngineContext['agree']
  folders?: EngineContext['folders']
  previous?: EngineContext['previous']
  signal?: AbortSignal
}

export interface ComputeOptions
  extends Pick<StepOptions, 'onReady' | 'receiver' | 'allreduce' | 'logs' | 'summedPositions' | 'sumGradients' | 'continues' | 'replicas'> {
  /** It is aborted when the gradients are no longer needed. */
  signal?: AbortSignal
  /** The number of micro-batches to compute the batch in. */
  pieces?: number
  /** Whether other trainers add to the gradients. The caller must then call {@link TrainingRun.adjustGradients} on their sum. */
  isShare?: boolean
}

/**
 * The local state of a training run on one device: data, engine, arenas and progress. It does no communication. The functions in
 * `evaluator.ts` and `checkpoints.ts` evaluate, export, save and restore it.
 */
export class TrainingRun {
  /** The check of a script completes this and `dataset`, before any step. */
  job: JobRecord
  readonly folder: string
  dataset: Dataset
  readonly batches: BatchReader
  readonly engine: Engine
  /** It is set for a script. */
  readonly folders: EngineContext['folders']
  /** It is set if the engine and the arenas hold only a part of the model. */
  readonly part: Part | undefined
  readonly step: OptimizerStep
  readonly device: DeviceSync
  /** With an engine that keeps its state on a device, await `device.toHost()` before you access the parameters or the optimizer state. */
  readonly arenas: TrainerArenas
  /** The same memory as `arenas`, without that check. */
  readonly #host: EngineArenas
  readonly stateName: StateName = new StateName(this)
  readonly divergence: DivergenceDetector
  readonly watchdog: Watchdog
  readonly memory: MemoryLimit
  /** Set if the job trains in float16. */
  readonly scaler: LossScaler | undefined
  /** Set if the job exports its best model instead of its last one. */
  readonly best: BestModel | undefined
  progress: Progress = { step: 0, epoch: 0, position: 0 }
  /** Whether the arenas hold a complete state of the run. */
  initialised = false
  /** For a part: the generation that applied its last step, or that loaded it. */
  origin: number | undefined
  /** For a part: the step that waits for the other trainers. See loops/commit-core.ts. */
  prepared: PreparedStep | undefined
  /** The learning rate of the last update that this trainer applied. */
  lastRate: number | undefined
  /** Samples of the first batch whose loss was finite. */
  probe: Uint32Array | undefined
  /** The first finite training loss of the run. It is saved in checkpoints, so that resuming does not raise the limit for divergence. */
  initialLoss: number | undefined
  /** An asynchronous session sets it. It runs work on the host's arenas, while no step or exchange changes them. */
  exclusively: ((arenas: ResidentArena[], work: () => Slices) => Promise<void>) | undefined
  /** Whether an asynchronous job has ended on this trainer, so that its state no longer changes. */
  isAtRest = false
  #gradientSums: Float32Array | undefined
  /** Computations are serialized, because one that an ended generation started still writes to the same arena. */
  readonly #inTurn = pLimit(1)

  private constructor({ job, folder, provider, slot, part, folders }: RunInit, loader: Loader, engine: Engine) {
    const { spec } = job
    this.job = job
    this.folder = folder
    this.part = part
    this.folders = folders
    this.best = BestModel.of(this)
    this.dataset = loader.dataset
    this.watchdog = new Watchdog(systemClock, spec.stepTimeout)
    this.memory = new MemoryLimit({ spec, provider, folder, slot })
    this.batches = new BatchReader(loader, this.watchdog, (count, planned = spec.accumulate) => this.memory.piecesOf(count, planned))
    this.engine = engine
    this.step = new OptimizerStep(engine, spec)
    this.device = new DeviceSync(engine, spec, this.watchdog)
    // Allocating its pages here would hold up the heartbeats.
    const isLarge = engine.layout.total > MAX_EAGER_FLOATS
    const host = createArenas(
      { parameters: engine.layout.total, statistics: engine.statistics.total, optimizer: this.step.optimizer.stateFloats },
      {
        gradients: (engine.device.resident !== undefined && provider !== 'cpu') || isLarge,
        optimizer: this.device.isBlank || isLarge,
        parameters: engine.script?.sharedState !== undefined || isLarge
      }
    )
    this.#host = host
    this.arenas = this.device.guard(host)
    const outvoted = strategyNamed(spec.strategy).rounds === true && spec.strategyOptions['aggregate'] !== undefined
    this.divergence = new DivergenceDetector(tensorsOf(engine), outvoted, !engine.loop.callsOptimizer)
    this.scaler = LossScaler.of(spec, engine, this.divergence)
  }

  /**
   * Opens the data, builds the model and starts the engine.
   *
   * @throws MalformedError if the data or its preprocessing differs from what the job was submitted with
   * @throws NotFoundError if this node lacks the job's engine
   */
  static async open(init: RunInit): Promise<TrainingRun> {
    const { spec, fingerprint, preprocessing } = init.job
    const { dataRoots, cache, cacheSize, shared, signal } = init
    if (spec.engine === PYTORCH_ENGINE && isOwnData(spec.data)) {
      const { script } = init.job
      const info = script?.isUnchecked ? UNCHECKED_DATA : await readOwnDataInfo(join(init.folder, 'model'), script?.signature)
      return await TrainingRun.#start(init, new OwnDataLoader(info, spec))
    }
    const loader = await openLoader(spec.data, {
      dataRoots,
      cache,
      cacheSize,
      shared,
      signal,
      locate: startOf,
      pretrainedInputs: await pretrainedInputsOf(join(init.folder, 'model', spec.model), spec.engine),
      isStoredUri: true,
      jobSeed: spec.seed,
      epochs: spec.epochs
    })
    try {
      if (!(await loader.dataset.matches(fingerprint.digest))) {
        throw new MalformedError(
          `${spec.data} on this node differs from the data that the job was submitted with; make the copies identical`
        )
      }
      if (preprocessing !== undefined && !isDeepStrictEqual(preprocessing, preprocessingDigests(loader.dataset))) {
        throw new MalformedError(
          `this node preprocesses ${spec.data} differently from the node that submitted the job; install the same release on both`
        )
      }
      return await TrainingRun.#start(init, loader)
    } catch (error) {
      await loader.close()
      throw error
    }
  }

  static async #start(init: RunInit, loader: Loader): Promise<TrainingRun> {
    const { spec } = init.job
    const strategy = strategyNamed(spec.strategy)
    const state = strategy.create(spec.strategyOptions)
    const groupsHaveBuckets = codecBetweenGroups(spec) !== undefined && spec.strategyOptions['stages'] === undefined
    const acceptsBuckets = groupsHaveBuckets || strategy.acceptsBuckets?.(state)
    const definition = await engineNamed(spec.engine, init.engines)
    const engine = await definition.open({
      ...{ spec, data: loader.dataset, folder: join(init.folder, 'model'), mode: 'train', python: init.python, output: init.output },
      ...{ provider: init.provider, threads: init.threads, buckets: strategy.stages?.(state), signal: init.signal },
      onOtherCode: init.onOtherCode,
      ...{ log: init.log, logValues: init.logValues, agree: init.agree, ...(init.part && { part: init.part }) },
      script: init.job.script && { ...init.job.script, storesPieces: init.job.requires?.includes(TENSOR_PIECES_FEATURE) },
      folders: init.folders,
      previous: init.previous,
      // Unless all ranks step together, parameters from other trainers can arrive during a computation.
      volatile: !strategy.synchronous || (strategy.backups?.(state) ?? 0) > 0,
      localUpdates: strategy.localUpdates,
      sharedState: sharedStateOf(init),
      mayChooseBuckets: init.part === undefined && wantsBuckets(init.job, init.provider, init.cudaGpus) && acceptsBuckets
    })
    const run = new TrainingRun(init, loader, engine)
    await run.memory.restore()
    await engine.start(run.#host)
    // A joining trainer may receive only the weights from the others, so it needs initial running statistics.
    engine.initialize('statistics', spec.seed, run.arenas.parameters.subarray(engine.layout.total))
    return run
  }

  /** Resets the run to step 0 with initial weights derived from the seed, which are the same on every trainer. */
  fromSeed(): void {
    this.initialize(this.arenas.parameters)
    if (!this.device.isBlank) this.arenas.optimizer.fill(0)
    clearState(this.arenas)
    this.scaler?.restore()
    this.progress = { step: 0, epoch: 0, position: 0 }
    this.initialised = true
  }

  /** Writes the initial parameters and running statistics into an array with the layout of their arena. */
  initialize(into: Float32Array): void {
    initializeParameters(this.engine, this.job.spec.seed, into)
  }

  /** Like {@link fromSeed}, for a script, which makes its initial state itself. */
  async fromScript(script: ScriptControl): Promise<void> {
    this.initialised = false
    resizeOptimizer(this.arenas, 0)
    script.invalidate()
    await this.device.replace(script.store())
    clearState(this.arenas)
    this.progress = { step: this.job.script?.stage?.step ?? 0, epoch: 0, position: 0 }
    this.initialised = true
  }

  /**
   * Hashes the parameters and the optimizer state. Replicas in the same state have the same hash.
   *
   * @param parametersOnly - leaves out the optimizer state, for strategies in which it differs between replicas
   */
  async hash(parametersOnly = false): Promise<string> {
    if (parametersOnly) return await this.device.onHost(['parameters'], () => stateHash(this.arenas.parameters))
    await this.device.toHost()
    const { parameters, optimizer } = this.arenas
    const { step } = this.progress
    const hash = await stateHash(parameters, optimizer)
    this.engine.script?.sharedState?.noteHash({ step, hash }, { parameters, optimizer })
    return hash
  }

  /** Encloses code that writes a state from outside to the arenas. See `SharedState.receive`. */
  receiveState(state: IncomingState, write: (isThere: boolean) => Promise<void>): Promise<void> {
    return this.engine.script?.sharedState?.receive(state, write) ?? write(false)
  }

  /** Whether an array is the `parameters` arena. Unlike a comparison with `arenas`, this works while the device has newer values. */
  isOwn(parameters: Float32Array): boolean {
    return parameters === this.#host.parameters
  }

  /** Returns the tensors of the `parameters` arena, in their order. */
  ranges(): NamedRange[] {
    return namedRanges(stateLayoutOf(this.engine, this.step.optimizer)).filter(({ arena }) => arena === 'parameters')
  }

  /** What a script has decided up to the run's step, once its engine has reported that. */
  get decisions(): ScriptDecisions | undefined {
    const decisions = this.engine.script?.decisions
    return decisions?.step === this.progress.step ? decisions : undefined
  }

  /** Whether a script waits for the merge of a round that is not the job's last. */
  get awaitsMerge(): boolean {
    return this.decisions?.awaitsMerge === true && !this.finished
  }

  /** Passes the main trainer's validation state on to the script. After a partition, two trainers may briefly be the main one. */
  followValidation(state: string): void {
    if (this.engine.script && !this.device.isMain) this.engine.script.validationState = state
  }

  /** The score that a script has reported for the run's present parameters. */
  get freshScore(): Score | undefined {
    const score = this.decisions?.score
    return score?.step === this.progress.step ? score : undefined
  }

  /** Whether the job has reached its limit of epochs or steps, or its script has stopped it. */
  get finished(): boolean {
    return this.progress.epoch >= this.job.spec.epochs || this.#stepsLeft <= 0 || this.decisions?.hasStopped === true
  }

  get #stepsLeft(): number {
    const { steps = Number.POSITIVE_INFINITY } = this.job.spec
    return steps + (this.engine.script?.decisions?.emptySteps ?? this.job.script?.stage?.step ?? 0) - this.progress.step
  }

  /** Whether the next step is the job's last, given whether that step ends its epoch. */
  isLast(epochEnds: boolean): boolean {
    return (epochEnds && this.progress.epoch + 1 >= this.job.spec.epochs) || this.#stepsLeft <= 1
  }

  /** The samples committed so far, over all epochs. */
  get samples(): number {
    return (this.job.script?.stage?.samples ?? 0) + samplesOf(this.progress, this.dataset.train.count)
  }

  /** Returns the learning rate of the next step. */
  rate(): number {
    return this.step.rate(this.progress.step, this.progress.epoch)
  }

  /** The sizes that a strategy's `Group` needs. */
  get sizes() {
    const { layout, statistics, gradients } = this.engine
    const [size, optimizer] = [this.#host.parameters.length, this.#host.optimizer.length]
    const shapes = { matrices: matricesOf(layout.parameters), tensors: layout.parameters }
    return { size, tail: TAIL, optimizer, statistics: statistics.total, ...shapes, buckets: gradients.buckets }
  }

  /**
   * Runs the forward and backward pass and writes the gradients of the summed loss to the `gradients` arena. An empty batch gives zeros.
   */
  compute(batch: Batch, given: ComputeOptions = {}): Promise<Outcome> {
    const { signal, allreduce, sumGradients, isShare, pieces = this.job.spec.accumulate, ...forEngine } = given
    const sum: typeof allreduce = allreduce && (values => this.watchdog.exempt(allreduce(values)))
    const onNode = sumGradients && { sumGradients: () => this.watchdog.exempt(sumGradients()) }
    // A model's own `Dataset` is read by the engine.
    const activity = isOwnData(this.job.spec.data) ? 'reading or computing a batch' : 'computing a step'
    return this.#inTurn(async () => {
      await this.device.idle()
      // The other parts of a split model would not take part in a step of an ended generation.
      if (this.part !== undefined) signal?.throwIfAborted()
      this.divergence.throwIfDiverged()
      const options = { ...this.device.stepOptions, ...forEngine, allreduce: sum, ...onNode }
      const { synchronous } = strategyNamed(this.job.spec.strategy)
      if (!synchronous) this.step.begin(this.#host.parameters)
      // Only a new generation can repeat a pass that the script has undone.
      const script = synchronous ? this.engine.script : undefined
      const readAgain = this.engine.loop.canRepeatBatch ? this.batches.rereader(batch) : undefined
      const compute = (batch: Batch, pieces: number, options: StepOptions) => this.#forwardBackward(batch, pieces, options, signal)
      const pass = (options: StepOptions) => this.memory.train({ batch, pieces, options, readAgain, compute, script })
      const outcome = await this.watchdog.watch(activity, this.scaler?.compute(batch, this.#host.gradients, options, pass) ?? pass(options))
      const loss = outcome.lossSum / outcome.denominator
      if (Number.isFinite(loss)) {
        this.probe ??= batch.ids.slice(0, PROBE_SAMPLES)
        this.initialLoss ??= loss
      }
      if (!isShare) this.adjustGradients(outcome.denominator)
      return outcome
    })
  }

  /** Has a script write the gradients of its step to the arena again. */
  redeliver(receiver: GradientReceiver): Promise<void> {
    return this.#inTurn(() => this.engine.script!.redeliver!(receiver))
  }

  /** Folds weight decay and clipping into the gradients if the strategy applies them with a rule of its own. */
  adjustGradients(denominator = this.tail().denominator): void {
    const { ownRules } = strategyNamed(this.job.spec.strategy)
    if (ownRules) this.step.adjustGradients(this.arenas.parameters, this.arenas.gradients, denominator)
  }

  async #forwardBackward(batch: Batch, pieces: number, options: StepOptions, signal?: AbortSignal): Promise<Outcome> {
    const { gradients } = this.arenas
    // A script that sums with others, or has kept gradients, takes the step even if it has no samples in it.
    if (pieces === 1 || (pieces === 0 && (options.sumGradients !== undefined || options.continues)))
      return await this.engine.forwardBackward(batch, options)
    if (pieces > 1 && this.engine.loop.cutsBatches)
      return await this.engine.forwardBackward(batch, { ...options, microBatch: { index: 0, count: pieces } })
    if (pieces > 1) {
      this.#gradientSums ??= new Float32Array(this.engine.gradients.accumulates ? 0 : gradients.length)
      return await accumulate(this.engine, batch, { ...options, pieces, gradients, sums: this.#gradientSums, signal })
    }
    // Only a script reads the arena although its gradients are kept, and writing to the rest would allocate it.
    const isKept = options.keepGradients === true && !this.engine.loop.callsOptimizer
    await new SlicedWork(zeroSlices(gradients.subarray(isKept ? -TAIL : 0)), signal).done
    return { lossSum: 0, denominator: 0, correct: 0, computeMs: 0, ...(isKept && { overflow: false }) }
  }

  /** Returns the step statistics after the gradients. They are this trainer's before the exchange and the sum over all ranks after it. */
  tail(gradients = this.arenas.gradients): { lossSum: number; denominator: number; correct: number; samples: number } {
    const [lossSum, denominator, correct, samples] = gradients.subarray(this.#host.parameters.length)
    return { lossSum: lossSum!, denominator: denominator!, correct: correct!, samples: samples! }
  }

  /**
   * Takes one optimizer step with the gradients, divided by their tail's denominator. A step whose loss is not finite changes nothing and
   * is reported through {@link TrainingRun.divergence}.
   *
   * @param scale - multiplies the learning rate; with 0 the weights do not change, but the running statistics are still updated
   * @param gradients - a buffer with the same layout as the `gradients` arena
   * @param gradientNorm - the norm of the whole model's gradients, which a part of it needs for clipping
   */
  apply(scale: number, gradients = this.arenas.gradients, gradientNorm?: number): void {
    const { lossSum, denominator } = this.tail(gradients)
    const { step, epoch } = this.progress
    this.progress = { ...this.progress, step: step + 1 }
    if (this.scaler?.skips(step + 1, gradients)) return
    if (
      denominator === 0
        ? !this.engine.loop.callsOptimizer
        : !this.divergence.checkLoss(step + 1, lossSum, denominator, this.engine.script?.scalesLoss)
    )
      return
    if (scale !== 0) this.lastRate = this.step.rate(step, epoch) * scale
    if (this.device.resident && this.engine.loop.callsOptimizer && scale !== 1) {
      const error = new InvalidParametersError(`${this.job.spec.strategy} scales the learning rate, but a script sets that itself`)
      this.#fail(error)
      return
    }
    if (this.device.resident) {
      // State on a device is not copied for the check below. It is checked in full before each checkpoint and evaluation.
      this.device.update(this.step.rate(step, epoch) * scale, denominator, { step, epoch }, gradientNorm)
      return
    }
    try {
      this.step.apply({ ...this.#host, gradients }, step, scale, epoch, gradientNorm)
    } catch (error) {
      if (!(error instanceof InvalidParametersError)) throw error
      // An engine's optimizer has failed halfway.
      this.#fail(error)
      return
    }
    this.divergence.checkSlice(step + 1, this.arenas)
  }

  /** As after a divergence, the job fails and this state is never saved. */
  #fail(error: InvalidParametersError): void {
    this.divergence.error ??= error
    this.divergence.onDiverged?.(error)
  }

  async close(): Promise<void> {
    this.watchdog.close()
    await Promise.all([this.engine.close(), this.batches.close()])
  }
}

/** The other strategies work on the host's copy of the state, and the parts of a split model have different ones. */
function sharedStateOf({ job: { spec }, part, folder, sharesMemory }: RunInit): SharedStateOptions | undefined {
  if (spec.strategy !== 'allreduce' || spec.worker === 'node' || part !== undefined) return undefined
  // The wait counts towards the time limit of a step.
  const maxWaitMs = spec.stepTimeout ? spec.stepTimeout / 4 : undefined
  return { folder: sharesMemory ? join(folder, '.shared-state') : undefined, maxWaitMs }
}
