import { closeSync, openSync } from 'node:fs'
import { join } from 'node:path'
import pLimit from 'p-limit'
import { invariant } from '../../../../common/index.ts'
import { MAX_SCORE_NAME, type Score } from '../../../jobs/records.ts'
import { createOptimizer, type Optimizer, type SchedulePosition } from '../../optimizers/index.ts'
import { type LoopDescription, scriptOptimizer, withoutInterruptions } from '../../script/description.ts'
import type { JobSpec } from '../../service-types.ts'
import { strategyNamed } from '../../strategies/index.ts'
import { resizeOptimizer } from '../arenas.ts'
import type {
  Batch,
  Engine,
  EngineArenas,
  EngineContext,
  ForwardOptions,
  Outcome,
  ResidentArena,
  ResidentState,
  ScriptControl,
  ScriptCourse,
  ScriptFolders,
  StepOptions,
  TensorLayout
} from '../engine.ts'
import type { ModelSizes, ReplicaEngine, ReplicaLink } from '../parts.ts'
import { type GroupReply, pytorchExchange } from './device-exchange.ts'
import { generationFile } from './generation-file.ts'
import { deviceOf } from './launch.ts'
import { RESULT_FILE } from './names.ts'
import { type OwnDataInfo, type SampleRequest, type ScriptShare, samplesOf } from './own-data.ts'
import { type PythonProcess, type Request, readFully, type StepCallbacks } from './process.ts'
import { placeOf, Staging } from './shared-memory.ts'

/** The parameters of an evaluation are freed by the first step that starts this long after it. */
const RELEASE_DELAY_MS = 2000
/** The number of test batches that a `Dataset`'s workers read ahead. */
const TEST_BATCHES_AHEAD = 8

type Tensors = Omit<TensorLayout['parameters'][number], 'lrMult' | 'decayMult'>[]

/** The reply to `open`. A number that may not be finite can be a string. */
export interface ModuleDescription {
  parameters: Tensors
  statistics: Tensors
  /** If the job splits the model: a hash of the whole model's tensors, which is the same for all parts. */
  whole?: string
  /** The submitting node measures a model that is split. */
  sizes?: ModelSizes
  buckets: number[]
  /** The trainer's side adds this. */
  choseBuckets?: boolean
  frozen: string[]
  frozenSum: number | string
  /** Only the process that checks the job computes them. */
  frozenValues?: Engine['frozenValues']
  /** The size of the state of the file's optimizer, if the file has one. */
  optimizerSize: number | null
  /** The tensors in that state. A script has none. */
  optimizerTensors?: Engine['optimizerTensors'] | null
  /** The class of that optimizer. */
  optimizerName: string | null
  /** The highest learning rate of that optimizer at the start, unless it chooses its own rates. */
  optimizerRate: number | null
  scheduler: { name: string; interval: 'step' | 'epoch' } | null
  /** What the submitting node has found out about the module. Only python/gradmesh_engine/model_file/findings.py reads the text. */
  findings: string
  /** The frozen parameters that the module changes itself, which are among the `statistics`. */
  updated: string[]
  tracksUsage: boolean
  sumsLoss: boolean
  hasMetrics: boolean
  summary: string[]
  resident: boolean
  isOnGpu?: boolean
  notes: string[]
  data?: OwnDataInfo
  pid: number
  /** The process's descriptors of the file with the initial values, and of the pipes for blocking calls. */
  initial: number
  pipes: number[]
}

type Copied = NonNullable<Engine['copied']>
/** What the replies to steps and updates report besides. Only a script has a `rate` and a `course`. */
type Counters = { copied?: Copied; rate?: number | null; course?: Omit<ScriptCourse, 'score'> & { score: SentScore } }
type SentScore = (Omit<Score, 'value'> & { value: number | string }) | null
type Computed = Omit<Outcome, 'lossSum' | 'correct'> & { lossSum: number | string; correct: number | null; waitMs?: number } & Counters

/** The trainer's side of a module that a Python process has built. python/gradmesh_engine/model_file/training.py is the other side. */
export class PytorchEngine implements Engine {
  readonly layout: TensorLayout
  readonly statistics: TensorLayout
  readonly buckets: number[]
  readonly choseBuckets: boolean
  readonly frozen: ReadonlySet<string>
  readonly frozenValues: Engine['frozenValues']
  readonly notes: string[]
  readonly summary: string[]
  readonly skipTrial: boolean
  readonly accumulates = true
  readonly ownsLoop: boolean
  readonly tracksUsage: boolean
  readonly sumsLoss: boolean
  readonly baseRate?: Engine['baseRate']
  readonly metrics?: Engine['metrics']
  readonly optimizer?: Optimizer
  readonly usesOwnOptimizer: boolean
  readonly optimizerTensors: Engine['optimizerTensors']
  readonly resident?: ResidentState
  readonly deviceExchange?: Engine['deviceExchange']
  readonly replica?: ReplicaEngine
  readonly storeOptimizer?: Engine['storeOptimizer']
  readonly script?: ScriptControl
  copied?: Copied
  stageWaitMs?: number
  /** This is known only once a batch has been computed. */
  classifies = false
  /** Ends what has been started along with this engine. */
  onClose: (() => Promise<void>) | undefined
  readonly #python: PythonProcess
  readonly #ownData: OwnDataInfo | undefined
  readonly #data: { upcoming?(): SampleRequest[]; upcomingShares?(): ScriptShare[] }
  readonly #initial: number
  readonly #partIndex: number
  readonly #folders: ScriptFolders | undefined
  readonly #inTurn = pLimit(1)
  readonly #staging = { batch: new Staging(), evaluated: new Staging(), gradients: new Staging() }
  /** The arenas that have changed on the host since the last request. */
  readonly #stale = new Set<ResidentArena>(['parameters', 'optimizer'])
  #arenas: EngineArenas | undefined
  #evaluated: { parameters: Float32Array; at: number } | undefined
  /** The learning rate of a script's next step. */
  #scriptRate: number | undefined
  readonly #reported: { course?: ScriptCourse; finalScore?: Score | undefined } = {}
  /** The connection to the replica's other parts in the latest generation. */
  #link: ReplicaLink | undefined
  #closed = false

  /** @param checked - turns what a script has found before its first step into the result of its check */
  constructor(
    python: PythonProcess,
    description: ModuleDescription,
    context: EngineContext & { spec: JobSpec },
    summary: string[],
    checked: (loop: LoopDescription) => Promise<object>
  ) {
    const { spec, data, provider } = context
    this.#python = python
    this.#partIndex = context.part?.index ?? 0
    this.#folders = context.folders
    this.layout = layoutOf(description.parameters)
    this.statistics = layoutOf(description.statistics)
    this.ownsLoop = spec.scriptArgs !== undefined
    if (this.ownsLoop) this.baseRate = () => this.#scriptRate
    this.tracksUsage = description.tracksUsage
    this.sumsLoss = description.sumsLoss
    // Checkpoints of release 0.2.0 have neither the usage nor the frozen parameters that change.
    for (const tensor of this.statistics.parameters) {
      const isUsage = this.tracksUsage && tensor === this.statistics.parameters.at(-1)
      if (isUsage || description.updated.includes(tensor.name)) tensor.optional = true
    }
    this.buckets = description.buckets
    this.choseBuckets = description.choseBuckets === true
    this.frozen = new Set(description.frozen)
    this.frozenValues = description.frozenValues
    this.notes = description.notes
    this.summary = summary
    this.#ownData = description.data
    this.#data = data as object
    // The Python process has tried the file's datasets itself. It cannot take a step with a model that it has only measured.
    this.skipTrial = description.data !== undefined || description.sizes !== undefined
    if (deviceOf(provider, spec.exchange) !== undefined && !this.ownsLoop) this.copied = { toDevice: 0, fromDevice: 0 }
    const { optimizerSize } = description
    if (this.ownsLoop) this.optimizer = scriptOptimizer(() => this.#arenas?.optimizer.length ?? optimizerSize!, this.layout.total)
    else if (optimizerSize !== null) this.optimizer = this.#fileOptimizer(optimizerSize)
    if (context.script !== undefined) this.script = this.#scriptControl(checked)
    this.usesOwnOptimizer = description.optimizerSize !== null && !strategyNamed(spec.strategy).ownRules
    this.optimizerTensors = description.optimizerTensors ?? undefined
    if (this.ownsLoop && context.volatile) {
      // Before the first step, the arena still holds the state that the script starts from.
      this.storeOptimizer = async () => {
        if (this.#stale.size === 0) await this.#onDevice({ type: 'download', arena: 'optimizer' })
      }
    }
    if (description.optimizerRate !== null && !strategyNamed(spec.strategy).ownRules) this.baseRate = this.#fileRate(description)
    if (description.hasMetrics) {
      this.metrics = async () => (await this.#inTurn(() => python.call<Record<string, number>>({ type: 'metrics' }))).result
    }
    if (description.resident) {
      // The state on the device starts as zeros.
      if (context.localUpdates) this.#stale.delete('optimizer')
      this.optimizer ??= createOptimizer(spec.optimizer, this.layout)
      this.resident = {
        update: ({ ranks, ...update }) =>
          this.#onDevice(
            { type: 'update', ...update, ranks: ranks?.count, rank: ranks?.index },
            { allreduce: withoutInterruptions(ranks?.allreduce), link: linkForUpdate(this.#link) }
          ),
        download: arena => this.#onDevice({ type: 'download', arena }),
        ...(description.isOnGpu && { digest: () => this.#digest() }),
        invalidate: arena => void this.#stale.add(arena)
      }
      if (context.part === undefined) this.deviceExchange = pytorchExchange(request => this.#inGroup(request))
    }
    if (context.part !== undefined) this.replica = this.#replicaEngine()
    if (!this.ownsLoop) python.connect(description.pid, description.pipes)
    this.#initial = openSync(`/proc/${description.pid}/fd/${description.initial}`, 'r')
  }

  /** The module was built with the job's seed. */
  initialize(part: 'layout' | 'statistics', _seed: number | string, into: Float32Array): void {
    const isComplete = readFully(this.#initial, into.subarray(0, this[part].total), part === 'layout' ? 0 : 4 * this.layout.total)
    invariant(isComplete, 'the Python process has written all initial values')
  }

  async start(arenas: EngineArenas): Promise<void> {
    const { parameters, gradients, optimizer } = arenas
    this.#arenas = arenas
    this.#python.onResize = (floats, moving) => {
      resizeOptimizer(arenas, floats, moving)
      return placeOf(arenas.optimizer)
    }
    const state = optimizer.subarray(0, this.optimizer?.stateFloats ?? 0)
    await this.#python.call({ type: 'start', parameters: placeOf(parameters), gradients: placeOf(gradients), optimizer: placeOf(state) })
  }

  forwardBackward(batch: Batch, options: StepOptions = {}): Promise<Outcome> {
    const { onReady, lossScale, isMain, keepGradients = false, microBatch: { index, count: pieces } = { index: 0, count: 1 } } = options
    const allreduce = this.ownsLoop ? withoutInterruptions(options.allreduce) : options.allreduce
    const [stale, link, { summedPositions, sumGradients }] = [this.#takeStale(), this.#link, options]
    return this.#inTurn(async () => {
      await this.#releaseEvaluated()
      const settings = { index, pieces, lossScale, isMain, keepGradients, ...stale, allreduce: allreduce !== undefined }
      const request = {
        type: 'step',
        batch: this.#describe(batch),
        ...settings,
        summedPositions,
        sumsGradients: sumGradients !== undefined
      }
      return await this.#compute(request, { onReady, allreduce, sumGradients, link })
    })
  }

  forward(batch: Batch, parameters: Float32Array, { unchanged = false, collect }: ForwardOptions = {}): Promise<Outcome> {
    const link = this.#link
    return this.#inTurn(() =>
      this.#compute({ type: 'evaluate', batch: this.#describe(batch), collect, ...this.#hold(parameters, unchanged) }, { link })
    )
  }

  async export(
    folder: string,
    parameters: Float32Array,
    metadata: Record<string, string>,
    checkpoint?: string[],
    prefix = ''
  ): Promise<string[]> {
    // All parts of a replica run the end of a script, and the first one has its files.
    const hasFiles = !this.ownsLoop || this.#partIndex === 0
    await this.#folders?.update()
    let saved: string[] | undefined
    const onSaved = (names: string[]) => {
      saved = [RESULT_FILE, ...names]
    }
    const exporting = this.#inTurn(() =>
      this.#python.call<{ files?: string[]; finalScore?: SentScore }>(
        {
          type: 'export',
          ...(this.ownsLoop && this.#takeStale()),
          path: join(folder, RESULT_FILE),
          metadata,
          ...(checkpoint === undefined ? this.#hold(parameters, false) : { checkpoint, prefix })
        },
        { link: this.#link, onSaved }
      )
    )
    try {
      const { result } = await exporting
      this.#reported.finalScore = scoreOf(result.finalScore)
      return hasFiles ? [RESULT_FILE, ...(result.files ?? []), ...((await this.#folders?.finish()) ?? [])] : []
    } catch (error) {
      // A script has saved the model before its code after the last epoch runs.
      if (hasFiles && saved !== undefined) await this.#folders?.keep(saved)
      throw error
    }
  }

  async close(): Promise<void> {
    if (this.#closed) return
    this.#closed = true
    closeSync(this.#initial)
    await Promise.all([this.#python.close(), this.onClose?.()])
    await this.#inTurn(() => {
      for (const staging of Object.values(this.#staging)) staging.close()
    })
  }

  #scriptControl(checked: (loop: LoopDescription) => Promise<object>): ScriptControl {
    const reported = this.#reported
    return {
      get course() {
        return reported.course
      },
      get finalScore() {
        return reported.finalScore
      },
      locate: async () => {
        if (reported.course === undefined || this.#stale.has('optimizer')) await this.#onDevice({ type: 'locate' })
      },
      check: async () => {
        const stale = this.#takeStale()
        return await checked((await this.#inTurn(() => this.#python.call<LoopDescription>({ type: 'describe', ...stale }))).result)
      },
      store: async () => {
        for (const arena of ['parameters', 'optimizer']) await this.#onDevice({ type: 'download', arena })
      },
      invalidate: () => void this.#stale.add('parameters').add('optimizer')
    }
  }

  #replicaEngine(): ReplicaEngine {
    return {
      join: async link => {
        this.#link = link
        const { folder, spansNodes } = link
        const request = { type: 'join', folder, spansNodes, generationFile: generationFile(link, this.#partIndex) }
        await this.#inTurn(() => this.#python.call(request, { link }))
      },
      gradientSquares: async gradients => {
        const { result } = await this.#inTurn(() => this.#python.call<{ squares: number | string }>({ type: 'squares', gradients }))
        return Number(result.squares)
      }
    }
  }

  /** The trainer's own optimizers also take their step on its main thread, because a strategy's next effects depend on it. */
  #fileOptimizer(stateFloats: number): Optimizer {
    const { total } = this.layout
    return {
      name: "the file's optimizer()",
      stateFloats,
      stateParts: [{ name: 'torch.optim', offset: 0, size: stateFloats }],
      apply: ({ parameters, gradients, state, ...update }) => {
        const arrays = { parameters: placeOf(parameters.subarray(0, total)), state: placeOf(state.subarray(0, stateFloats)) }
        const summed = this.#staging.gradients.share(gradients.subarray(0, total))
        this.#python.callBlocking({ type: 'apply', ...arrays, gradients: summed, ...update })
      }
    }
  }

  /** A trainer asks for the rate several times in each step, so the scheduler's last answer is kept. */
  #fileRate({ optimizerRate, scheduler }: ModuleDescription): (position: SchedulePosition) => number {
    let last = { at: 0, rate: optimizerRate! }
    return progress => {
      const at = scheduler === null ? 0 : progress[scheduler.interval]
      if (at !== last.at) last = { at, ...this.#python.callBlocking<{ rate: number }>({ type: 'rate', progress }) }
      return last.rate
    }
  }

  async #compute(request: Request, callbacks?: StepCallbacks): Promise<Outcome> {
    const { lossSum, correct, copied, rate, course, waitMs, ...rest } = (await this.#python.call<Computed>(request, callbacks)).result
    this.classifies ||= correct !== null
    if (waitMs !== undefined && request.type === 'step') this.stageWaitMs = (this.stageWaitMs ?? 0) + waitMs
    this.#count({ copied, rate, course })
    return { ...rest, lossSum: Number(lossSum), correct: correct ?? 0 }
  }

  async #onDevice(request: Request, callbacks?: StepCallbacks): Promise<void> {
    const stale = this.#takeStale()
    this.#count((await this.#inTurn(() => this.#python.call<Counters>({ ...request, ...stale }, callbacks))).result)
  }

  async #digest(): Promise<string> {
    const stale = this.#takeStale()
    return (await this.#inTurn(() => this.#python.call<{ digest: string }>({ type: 'digest', ...stale }))).result.digest
  }

  /** A script gets its new state first, because it may have to restart for that, which would end its group. */
  async #inGroup(request: Request): Promise<GroupReply> {
    const stale = this.ownsLoop ? this.#takeStale() : {}
    const { result } = await this.#inTurn(() => this.#python.call<GroupReply & Counters>({ ...request, ...stale }))
    this.#count(result)
    return result
  }

  #count({ copied, rate, course }: Counters): void {
    if (course !== undefined) this.#reported.course = { ...course, score: scoreOf(course.score) }
    this.copied &&= copied
    this.#scriptRate = rate ?? this.#scriptRate
  }

  /** Returns the fields of a request that say which arenas have changed. */
  #takeStale(): object {
    const stale = [...this.#stale]
    this.#stale.clear()
    if (stale.includes('optimizer')) delete this.#reported.course
    return { stale, ...(stale.includes('optimizer') && this.ownsLoop && { optimizer: placeOf(this.#arenas!.optimizer) }) }
  }

  #describe(batch: Batch): object {
    // A script's ids are consecutive positions.
    const start = batch.ids[0] ?? 0
    if (this.ownsLoop) return { epoch: batch.epoch, start, end: start + batch.count, upcoming: this.#data.upcomingShares?.() ?? [] }
    if (this.#ownData === undefined) return { ...this.#staging.batch.batch(batch), epoch: batch.epoch, ids: Array.from(batch.ids) }
    const samples = samplesOf(batch)
    if (samples.split === 'train') return { ...samples, upcoming: this.#data.upcoming?.() }
    // An evaluation reads the test samples in order.
    const { testCount } = this.#ownData
    const following = (_: unknown, i: number) => samples.ids.map(id => id + (i + 1) * batch.count).filter(id => id < testCount)
    const batches = Array.from({ length: TEST_BATCHES_AHEAD }, following).filter(ids => ids.length > 0)
    return { ...samples, upcoming: batches.map(ids => ({ split: 'test', ids })) }
  }

  /** Returns the fields of a request that gives the module other parameters. */
  #hold(parameters: Float32Array, unchanged: boolean): object {
    const isHeld = unchanged && this.#evaluated?.parameters === parameters
    this.#evaluated = { parameters, at: performance.now() }
    return isHeld ? {} : { parameters: this.#staging.evaluated.share(parameters) }
  }

  async #releaseEvaluated(): Promise<void> {
    if (this.#evaluated === undefined || performance.now() - this.#evaluated.at < RELEASE_DELAY_MS) return
    this.#evaluated = undefined
    await this.#python.call({ type: 'release' })
    this.#staging.evaluated.close()
  }
}

/** A script in stages may call its model between two steps. Its update counts even if the generation ends before its last data arrives. */
function linkForUpdate(link: ReplicaLink | undefined): ReplicaLink | undefined {
  if (link === undefined) return undefined
  const { folder, signal } = link
  return { folder, signal, send: (part, data) => link.send(part, data).catch(() => {}), receive: part => link.receive(part) }
}

function scoreOf(sent: SentScore | undefined): Score | undefined {
  return sent ? { ...sent, name: sent.name.slice(0, MAX_SCORE_NAME), value: Number(sent.value) } : undefined
}

function layoutOf(tensors: Tensors): TensorLayout {
  const total = tensors.reduce((sum, { size }) => sum + size, 0)
  return { total, parameters: tensors.map(tensor => ({ ...tensor, lrMult: 1, decayMult: 1 })) }
}
