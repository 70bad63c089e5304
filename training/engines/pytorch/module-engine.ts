import { RESULT_FILE } from '../../names/pytorch.ts'
import { createOptimizer, type Optimizer, type SchedulePosition } from '../../optimizers/index.ts'
import { TRAINER_LOOP } from '../../spec/loop-owner.ts'
import type { Batch, UpdateRule } from '../engine.ts'
import { type ExportArguments, type OpenedFile, PytorchEngine } from './engine.ts'
import { deviceOf } from './launch.ts'
import { type OwnDataInfo, type SampleRequest, samplesOf } from './own-data.ts'
import type { BatchSpec, ModuleDescription, Status } from './schema.ts'
import { placeOf } from './shared-memory.ts'

/** The number of test batches that a `Dataset`'s workers read ahead. */
const TEST_BATCHES_AHEAD = 8

/** Runs the module that a file's `build()` returns, or a Keras model, in the trainer's loop. */
export class ModuleEngine extends PytorchEngine {
  readonly loop = TRAINER_LOOP
  readonly update: UpdateRule
  readonly #ownData: OwnDataInfo | undefined

  constructor(opened: OpenedFile) {
    super(opened)
    const {
      description,
      context: { spec, provider }
    } = opened
    const { optimizerSize, optimizerRate, resident } = description
    const own = optimizerSize === null ? undefined : this.#fileOptimizer(optimizerSize)
    this.update = {
      optimizer: own ?? (resident ? createOptimizer(spec.optimizer, this.layout) : undefined),
      optimizerTensors: description.optimizerTensors ?? undefined,
      ...(optimizerRate !== null && this.report.usesOwnOptimizer && { baseRate: this.#fileRate(description) })
    }
    this.#ownData = description.data
    if (deviceOf(provider, spec.exchange) !== undefined) this.device.copied = { toDevice: 0, fromDevice: 0 }
    this.python.connect(description.pid, description.pipes)
  }

  async export(...args: ExportArguments): Promise<string[]> {
    const { files = [] } = await this.writeModel(args)
    return [RESULT_FILE, ...files]
  }

  protected count({ copied }: Status): void {
    this.device.copied &&= copied
  }

  protected describe(batch: Batch): BatchSpec {
    if (this.#ownData === undefined) return { ...this.staging.batch.batch(batch), epoch: batch.epoch, ids: Array.from(batch.ids) }
    const samples = samplesOf(batch)
    if (samples.split === 'train') return { ...samples, upcoming: (this.context.data as { upcoming?(): SampleRequest[] }).upcoming?.() }
    // An evaluation reads the test samples in order.
    const { testCount } = this.#ownData
    const following = (_: unknown, i: number) => samples.ids.map(id => id + (i + 1) * batch.count).filter(id => id < testCount)
    const batches = Array.from({ length: TEST_BATCHES_AHEAD }, following).filter(ids => ids.length > 0)
    return { ...samples, upcoming: batches.map(ids => ({ split: 'test', ids })) }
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
        const summed = this.staging.gradients.share(gradients.subarray(0, total))
        this.python.callBlocking('apply', { ...arrays, gradients: summed, ...update, usage: update.usage?.slice() })
      }
    }
  }

  /** A trainer asks for the rate several times in each step, so the scheduler's last answer is kept. */
  #fileRate({ optimizerRate, scheduler }: ModuleDescription): (position: SchedulePosition) => number {
    let last = { at: 0, rate: optimizerRate! }
    return progress => {
      const at = scheduler === null ? 0 : progress[scheduler.interval as keyof SchedulePosition]
      if (at !== last.at) last = { at, rate: this.python.callBlocking('rate', { progress }).rate! }
      return last.rate
    }
  }
}
