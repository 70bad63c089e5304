import { closeSync, openSync } from 'node:fs'
import { join } from 'node:path'
import pLimit from 'p-limit'
import { invariant } from '../../../common/index.ts'
import { RESULT_FILE } from '../../names/pytorch.ts'
import type { JobSpec } from '../../spec/index.ts'
import type { ReplicaEngine, ReplicaLink } from '../../spec/parts.ts'
import { resizeOptimizer } from '../arenas.ts'
import { tensorBuckets } from '../default-buckets.ts'
import type {
  Batch,
  Engine,
  EngineArenas,
  EngineContext,
  EngineDevice,
  EngineReport,
  ForwardOptions,
  GradientDelivery,
  Outcome,
  ResidentArena,
  ResidentState,
  StateFormat,
  StepOptions,
  TensorLayout,
  UpdateRule
} from '../engine.ts'
import { withoutInterruptions } from '../script/description.ts'
import { pytorchExchange } from './device-exchange.ts'
import { generationFile } from './generation-file.ts'
import { type Exact, type PythonProcess, readFully, type StepCallbacks } from './process.ts'
import type {
  BatchSpec,
  BucketLimits,
  Evaluate,
  Group,
  GroupReply,
  ModuleDescription,
  Replies,
  Request,
  Requests,
  Status,
  StepReply,
  TensorEntry
} from './schema.ts'
import { placeOf, Staging } from './shared-memory.ts'

/** The parameters of an evaluation are freed by the first step that starts this long after it. */
const RELEASE_DELAY_MS = 2000

export type ExportArguments = Parameters<Engine['export']>

/** A Python process that has opened a job's file. */
export interface OpenedFile {
  python: PythonProcess
  description: ModuleDescription & { choseBuckets: boolean }
  context: EngineContext & { spec: JobSpec }
  report: EngineReport
}

/** The trainer's side of a Python process. `ScriptEngine` and `ModuleEngine` add what depends on who owns the training loop. */
export abstract class PytorchEngine implements Engine {
  abstract readonly loop: Engine['loop']
  abstract readonly update: UpdateRule
  readonly layout: TensorLayout
  readonly statistics: TensorLayout
  readonly gradients: GradientDelivery
  readonly device: EngineDevice = {}
  readonly state: StateFormat
  readonly report: EngineReport
  readonly metrics?: Engine['metrics']
  readonly replica: ReplicaEngine | undefined
  /** This is known only once a batch has been computed. */
  classifies = false
  /** Ends what has been started along with this engine. */
  onClose: (() => Promise<void>) | undefined
  protected readonly python: PythonProcess
  protected readonly context: OpenedFile['context']
  protected readonly staging = { batch: new Staging(), evaluated: new Staging(), gradients: new Staging() }
  /** The arenas that have changed on the host since the last request. */
  protected readonly stale = new Set<ResidentArena>(['parameters', 'optimizer'])
  protected arenas: EngineArenas | undefined
  readonly #initial: number
  readonly #isOnGpu: boolean
  readonly #inTurn = pLimit(1)
  #evaluated: { parameters: Float32Array; at: number } | undefined
  /** The connection to the replica's other parts in the latest generation. */
  #link: ReplicaLink | undefined
  /** The duration of the latest forward and backward pass. */
  #passMs = 0
  #closed = false
  #ownsProcess = true

  constructor({ python, description, context, report }: OpenedFile) {
    const { buckets, choseBuckets, sumsLoss, frozen, frozenValues } = description
    this.python = python
    this.context = context
    this.report = report
    this.#isOnGpu = description.isOnGpu
    this.layout = layoutOf(description.parameters)
    this.statistics = layoutOf(description.statistics)
    this.gradients = { buckets, choseBuckets, accumulates: true, tracksUsage: true, sumsLoss, forms: description.gradientForms }
    this.state = { frozen: new Set(frozen), frozenValues: frozenValues ?? undefined, isResizable: context.script !== undefined }
    // A checkpoint may lack the usage and the frozen parameters that change; see `checkOptional`.
    for (const tensor of this.statistics.parameters) {
      const isUsage = tensor === this.statistics.parameters.at(-1)
      if (isUsage || description.updated.includes(tensor.name)) tensor.optional = true
    }
    if (context.script?.earlierFormat !== undefined)
      for (const tensor of [...this.layout.parameters, ...this.statistics.parameters]) tensor.optional = true
    if (description.hasMetrics) this.metrics = () => this.call('metrics', {})
    if (description.resident) {
      // The state on the device starts as zeros.
      if (context.localUpdates) this.stale.delete('optimizer')
      this.device = {
        resident: this.#residentState(description),
        exchange: pytorchExchange(request => this.inGroup(request))
      }
    }
    this.replica = context.part && this.#replicaEngine(context.part.index)
    this.#initial = openSync(`/proc/${description.pid}/fd/${description.initial}`, 'r')
  }

  abstract export(...args: ExportArguments): Promise<string[]>

  /** Returns a batch as a field of a request. */
  protected abstract describe(batch: Batch): BatchSpec

  /** Takes what a reply reports besides its result. */
  protected abstract count(status: Status): void

  /** The module was built with the job's seed. */
  initialize(part: 'layout' | 'statistics', _seed: number | string, into: Float32Array): void {
    const isComplete = readFully(this.#initial, into.subarray(0, this[part].total), part === 'layout' ? 0 : 4 * this.layout.total)
    invariant(isComplete, 'the Python process has written all initial values')
  }

  async start(arenas: EngineArenas): Promise<void> {
    const { parameters, gradients, optimizer } = arenas
    this.arenas = arenas
    this.python.onResize = (floats, moving) => {
      resizeOptimizer(arenas, floats, moving)
      return placeOf(arenas.optimizer)
    }
    const state = optimizer.subarray(0, this.update.optimizer?.stateFloats ?? 0)
    await this.python.call('start', { parameters: placeOf(parameters), gradients: placeOf(gradients)!, optimizer: placeOf(state) })
  }

  forwardBackward(batch: Batch, options: StepOptions = {}): Promise<Outcome> {
    const { onReady, lossScale, isMain, keepGradients = false, microBatch: { index, count: pieces } = { index: 0, count: 1 } } = options
    const [stale, link, { allreduce, summedPositions, sumGradients, receiver, logs }] = [this.takeStale(), this.#link, options]
    return this.#inTurn(async () => {
      await this.#releaseEvaluated()
      const settings = { index, pieces, lossScale, isMain, keepGradients, ...stale, allreduce: allreduce !== undefined }
      const request = {
        batch: this.describe(batch),
        ...settings,
        summedPositions,
        continues: options.continues,
        reportsBuckets: onReady !== undefined,
        byTensor: receiver && this.#bucketLimits(receiver),
        replicas: options.replicas,
        logsAs: logs && ([logs.rank, logs.ranks] as [number, number]),
        sumsGradients: sumGradients !== undefined
      }
      const { result, payload } = await this.python.call('step', request, { onReady, receiver, allreduce, sumGradients, link })
      if (payload.length > 0) logs?.take(new Float64Array(new Uint8Array(payload).buffer))
      this.#passMs = result.computeMs
      if (result.waitMs !== undefined) this.device.stageWaitMs = (this.device.stageWaitMs ?? 0) + result.waitMs
      return this.#outcomeOf(result)
    })
  }

  forward(batch: Batch, parameters: Float32Array, { unchanged = false, collect }: ForwardOptions = {}): Promise<Outcome> {
    const link = this.#link
    return this.#inTurn(async () => {
      const request = { batch: this.describe(batch), collect, ...(await this.#hold(parameters, unchanged)) }
      return this.#outcomeOf((await this.python.call('evaluate', request, { link })).result)
    })
  }

  /** Returns the process once it has answered all requests. Closing this engine no longer ends it. */
  handOver(): Promise<PythonProcess> {
    this.#ownsProcess = false
    return this.#inTurn(() => this.python)
  }

  async close(): Promise<void> {
    if (this.#closed) return
    this.#closed = true
    closeSync(this.#initial)
    await Promise.all([this.#ownsProcess && this.python.close(), this.onClose?.()])
    await this.#inTurn(() => {
      for (const staging of Object.values(this.staging)) staging.close()
    })
  }

  /** Runs a function that cannot throw after all earlier requests have been answered. */
  protected afterRequests(run: () => void): void {
    void this.#inTurn(run)
  }

  /** Sends a request after all earlier ones have been answered. */
  protected async call<Type extends keyof Requests, Fields extends Requests[Type]>(
    type: Type,
    fields: Exact<Fields, Requests[Type]>,
    callbacks?: StepCallbacks
  ): Promise<Replies[Type]> {
    return (await this.#inTurn(() => this.python.call<Type, Fields>(type, fields, callbacks))).result
  }

  /** Like {@link call}, for a request that needs the state in the arenas. */
  protected async withState<Type extends 'update' | 'download' | 'locate', Fields extends Requests[Type]>(
    type: Type,
    fields: Exact<Fields, Requests[Type]>,
    callbacks?: StepCallbacks
  ): Promise<void> {
    this.count(await this.call<Type, Fields>(type, { ...fields, ...this.takeStale() }, callbacks))
  }

  protected async inGroup(request: Group): Promise<GroupReply> {
    const reply = await this.call('group', request)
    this.count(reply)
    return reply
  }

  /** Returns the fields of a request that say which arenas have changed. */
  protected takeStale(): Request {
    const stale = [...this.stale]
    this.stale.clear()
    return { stale }
  }

  /** @param fields - returns further fields of the request when it is sent */
  protected async writeModel(
    [folder, parameters, metadata, checkpoint, prefix = '']: ExportArguments,
    fields?: () => Request,
    onSaved?: StepCallbacks['onSaved']
  ) {
    const { result } = await this.#inTurn(async () =>
      this.python.call(
        'export',
        {
          ...fields?.(),
          path: join(folder, RESULT_FILE),
          metadata,
          ...(checkpoint === undefined ? await this.#hold(parameters, false) : { checkpoint, prefix })
        },
        { link: this.#link, onSaved }
      )
    )
    return result
  }

  #bucketLimits({ sharesMemory, floatsPerMs }: NonNullable<StepOptions['receiver']>): BucketLimits {
    const stages = this.context.spec.strategyOptions?.['stages']
    if (stages !== undefined) return { count: Number(stages), minFloats: 1 }
    if (!sharesMemory) return tensorBuckets(this.layout.total, this.#passMs, floatsPerMs)
    // A sum in shared memory takes less time than a CPU needs to make sure that the script has left the sent gradients alone.
    return this.#isOnGpu ? tensorBuckets(this.layout.total, 0) : { count: 1, minFloats: 1 }
  }

  #residentState({ isOnGpu }: ModuleDescription): ResidentState {
    return {
      update: ({ ranks, allreduceJob, half: _, ...update }) =>
        this.withState(
          'update',
          { ...update, ranks: ranks?.count, rank: ranks?.index, sumsOverJob: allreduceJob !== undefined },
          {
            allreduce: withoutInterruptions(ranks?.allreduce),
            allreduceJob: withoutInterruptions(allreduceJob),
            link: linkForUpdate(this.#link)
          }
        ),
      download: arena => this.withState('download', { arena }),
      ...(isOnGpu && { digest: async () => (await this.call('digest', this.takeStale())).digest }),
      invalidate: arena => void this.stale.add(arena)
    }
  }

  #replicaEngine(index: number): ReplicaEngine {
    return {
      join: async link => {
        this.#link = link
        const { folder, spansNodes } = link
        await this.call('join', { folder, spansNodes, generationFile: generationFile(link, index) }, { link })
      },
      connect: async () => {
        if (this.loop.callsOptimizer) await this.call('connect', this.takeStale(), { link: this.#link })
      },
      gradientSquares: async gradients => Number((await this.call('squares', { gradients })).squares)
    }
  }

  #outcomeOf({ lossSum, correct, copied, rate, decisions, waits, times, waitMs: _, ...rest }: StepReply): Outcome {
    this.device.times = times
    if (waits !== undefined) {
      const total = (name: keyof typeof waits) => (this.device.waits?.[name] ?? 0) + waits[name]
      this.device.waits = { dataMs: total('dataMs'), saveMs: total('saveMs'), beforeStepMs: total('beforeStepMs') }
    }
    this.classifies ||= correct !== null
    this.count({ copied, rate, decisions })
    return { ...rest, lossSum: Number(lossSum), correct: correct ?? 0 }
  }

  /** Returns the fields of a request that gives the module other parameters. */
  async #hold(parameters: Float32Array, unchanged: boolean): Promise<Pick<Evaluate, 'parameters'>> {
    const isHeld = unchanged && this.#evaluated?.parameters === parameters
    this.#evaluated = { parameters, at: performance.now() }
    return isHeld ? {} : { parameters: await this.staging.evaluated.shareInSlices(parameters) }
  }

  async #releaseEvaluated(): Promise<void> {
    if (this.#evaluated === undefined || performance.now() - this.#evaluated.at < RELEASE_DELAY_MS) return
    this.#evaluated = undefined
    await this.python.call('release', {})
    this.staging.evaluated.close()
  }
}

/** A script in stages may call its model between two steps. Its update counts even if the generation ends before its last data arrives. */
function linkForUpdate(link: ReplicaLink | undefined): ReplicaLink | undefined {
  if (link === undefined) return undefined
  const { folder, signal } = link
  return { folder, signal, send: (part, data) => link.send(part, data).catch(() => {}), receive: part => link.receive(part) }
}

function layoutOf(tensors: TensorEntry[]): TensorLayout {
  const total = tensors.reduce((sum, { size }) => sum + size, 0)
  return { total, parameters: tensors.map(tensor => ({ ...tensor, lrMult: 1, decayMult: 1 })) }
}
