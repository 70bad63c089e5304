/** The released interface for the engines of other packages, and its adapter. The package exports the types without `Plugin`. */
import { fromWireError, GradmeshError } from '../../common/index.ts'
import type { OptimizerTensor } from '../checkpoint/named-state.ts'
import type { OpenedModel } from '../model/source.ts'
import type { Optimizer, SchedulePosition } from '../optimizers/index.ts'
import { SCRIPT_LOOP, TRAINER_LOOP } from '../spec/loop-owner.ts'
import type { ModelSizes, ReplicaEngine } from '../spec/parts.ts'
import type { DeviceExchange } from './device-exchange.ts'
import type {
  Engine,
  EngineContext,
  EngineDefinition,
  ModelCollector,
  ModelRunner,
  ResidentState,
  ScriptControl,
  ScriptDecisions
} from './engine.ts'

/**
 * One job's model on one device. A computation rejects with `InvalidParametersError` if the same batch would always fail, which fails the
 * job. Any other error restarts the trainer. A call of `forward` may overlap another computation.
 */
export interface PluginEngine extends ModelRunner, Pick<OpenedModel, 'snapshot' | 'restore' | 'notes' | 'summary'> {
  /** The offsets at which the gradient buckets start, in the order in which they are completed. The last one is 0. @default [0] */
  readonly buckets?: number[]
  /** Set this if `buckets` are the engine's own choice; see {@link EngineContext.mayChooseBuckets}. */
  readonly choseBuckets?: boolean
  /** The names of the tensors that keep their initial values. A checkpoint in which one of them was trained cannot be resumed. */
  readonly frozen?: ReadonlySet<string>
  /** Numbers that describe each of those tensors. A checkpoint stores them, and cannot be resumed with others. */
  readonly frozenValues?: Record<string, string> | undefined
  /** Sentences for the job's log about how this device differs from what the job asked for. */
  readonly warnings?: string[]
  /** Set this if the model cannot fail on the job's data, to skip the trial batches when the job is submitted. */
  readonly skipTrial?: boolean
  /** Replaces the job's optimizer. With `resident`, it only describes the state, and its `apply` is not called. */
  readonly optimizer?: Optimizer
  /** The tensors in the state of that optimizer. With them, a run can resume with its model split in another way. */
  readonly optimizerTensors?: readonly OptimizerTensor[] | undefined
  /**
   * Set this if a step can leave parameters without a gradient, so that the optimizer leaves them alone. The last running statistic must
   * then have one element per parameter tensor. In the `gradients` arena, the engine sets it to the denominator if the tensor was used, and
   * otherwise to 0. In the `parameters` arena, it counts the updates that left the tensor out.
   */
  readonly tracksUsage?: boolean
  /** Set this if the loss of a batch is a sum, so that the optimizer gets its gradient without a division by the denominator. */
  readonly sumsLoss?: boolean
  /** Returns the rate of the engine's own `optimizer`, which then replaces the job's `lr`. The job's schedule multiplies it. */
  baseRate?(position: SchedulePosition): number | undefined
  /** Whether the model brings the optimizer that takes the steps, so that the job's is not used. */
  readonly usesOwnOptimizer?: boolean
  /** Keeps the parameters and the optimizer state on a device. A `volatile` engine may have it only with `localUpdates`. */
  readonly resident?: ResidentState
  /** An engine that was opened for a {@link EngineContext.part} must have this. */
  readonly replica?: ReplicaEngine
  /** Sums gradients with the other trainers of the node on their devices. It is used only if the engine is `resident` and `accumulates`. */
  readonly deviceExchange?: DeviceExchange
  /**
   * Set this if the engine runs a user's training loop. If it is `resident`, it gets an update for every step, also for one without labels,
   * and its replicas are compared at intervals. If it is `volatile`, it never takes more steps than the job has finished ranges.
   */
  readonly ownsLoop?: boolean
  /** With `ownsLoop`: lets the loop make its own state and end epochs. The length of the `optimizer` arena then varies. */
  readonly script?: PluginScript
  /** Writes the optimizer's state to its arena, for a `volatile` engine that keeps that state elsewhere. It may overlap a computation. */
  storeOptimizer?(): Promise<void>
  /** Set this if the engine sums the gradients of micro-batches itself. See {@link StepOptions.microBatch}. */
  readonly accumulates?: boolean
  /** The bytes that the engine has copied to and from its device so far. It is absent if the engine computes in host memory. */
  readonly copied?: { toDevice: number; fromDevice: number }
  /** For a stage of a pipeline: how long its steps have waited for the other stages so far. */
  readonly stageWaitMs?: number
  /** With `check`, for a split model: its sizes, and whether a GPU would hold the optimizer's state. */
  readonly measured?: { sizes: ModelSizes; isResident: boolean } | undefined
}

/** The released form of {@link ScriptControl}. */
export interface PluginScript extends Omit<ScriptControl, 'decisions'> {
  readonly course: Omit<ScriptDecisions, 'askedForMain'> | undefined
}

/** An engine as a node registers it. A job selects it by its name. */
export interface PluginEngineDefinition extends ModelCollector {
  /** @throws InvalidParametersError if the model does not fit the job's data or loss */
  open(context: EngineContext): PluginEngine | Promise<PluginEngine>
}

export function adaptPlugin(plugin: PluginEngineDefinition): EngineDefinition {
  const { name, collect, copyFiles, open } = withOwnErrors(plugin)
  return { name, collect, copyFiles, open: async context => withRoles(withOwnErrors(await open(context))) }
}

/** The roles are getters, because a plug-in may set a member when it starts or computes. @param plugin - its methods must be bound */
export function withRoles(plugin: PluginEngine): Engine {
  return {
    layout: plugin.layout,
    statistics: plugin.statistics,
    initialize: plugin.initialize,
    start: plugin.start,
    forwardBackward: (batch, options) => plugin.forwardBackward(batch, options),
    forward: (batch, parameters, options) => plugin.forward(batch, parameters, options),
    export: (...args) => plugin.export(...args),
    close: () => plugin.close(),
    loop: plugin.ownsLoop ? SCRIPT_LOOP : TRAINER_LOOP,
    script: plugin.script && controlOf(plugin.script),
    get classifies() {
      return plugin.classifies
    },
    get metrics() {
      return plugin.metrics
    },
    get replica() {
      return plugin.replica
    },
    update: plugin,
    get gradients() {
      const { buckets = [0], choseBuckets = false, accumulates = false, tracksUsage = false, sumsLoss = false } = plugin
      return { buckets, choseBuckets, accumulates, tracksUsage, sumsLoss }
    },
    get device() {
      return { resident: plugin.resident, exchange: plugin.deviceExchange, copied: plugin.copied, stageWaitMs: plugin.stageWaitMs }
    },
    get state() {
      const { frozen = new Set<string>(), frozenValues, snapshot, restore, script } = plugin
      return { frozen, frozenValues, snapshot, restore, isResizable: script !== undefined }
    },
    get report() {
      const { notes = [], summary = [], warnings = [], skipTrial = false, usesOwnOptimizer = false, measured } = plugin
      return { notes, summary, warnings, skipTrial, usesOwnOptimizer, measured }
    }
  }
}

const controlOf = (script: PluginScript): ScriptControl => ({
  get decisions() {
    return script.course && { ...script.course, askedForMain: false }
  },
  get finalScore() {
    return script.finalScore
  },
  locate: () => script.locate(),
  check: () => script.check(),
  store: () => script.store(),
  invalidate: () => script.invalidate()
})

/**
 * Converts the errors that an object's methods throw to the classes of the same name in this process. The process runs from a bundle, so a
 * module that imports `gradmesh` has other copies of those classes.
 */
function withOwnErrors<T extends object>(object: T): T {
  const rethrow = (error: unknown): never => {
    if (!(error instanceof Error) || error instanceof GradmeshError) throw error
    const own = fromWireError({ name: error.name, message: error.message, retryable: 'retryable' in error && error.retryable === true })
    throw own.name === error.name ? own : error
  }
  // The proxy has an empty target, because it could not replace the methods of a frozen one.
  return new Proxy({} as T, {
    get(_, key) {
      const member: unknown = Reflect.get(object, key)
      if (typeof member !== 'function') return member
      return (...args: unknown[]) => {
        try {
          const result = member.apply(object, args)
          return result instanceof Promise ? result.catch(rethrow) : result
        } catch (error) {
          return rethrow(error)
        }
      }
    }
  })
}
