import { z } from 'zod'
import { InvalidParametersError, MalformedError } from '../../../../common/index.ts'
import { type NamedTensor, streamSafetensors } from '../../checkpoint/safetensors.ts'
import { sharedFloats } from '../../engines/arenas.ts'
import type { JobRecord } from '../../job/records.ts'
import type { Evaluation } from '../definition.ts'

/** The names under which a checkpoint's safetensors file holds the best parameters and their history. */
const TENSOR = '@best'
const METADATA_KEY = 'best'
const HISTORY_VERSION = 1

const historySchema = z.object({
  version: z.literal(HISTORY_VERSION),
  metric: z.enum(['loss', 'accuracy']),
  /** The digest of the data. Evaluations on other data are not comparable. */
  data: z.string(),
  /** The step and the result of the best evaluation. */
  step: z.int(),
  evaluation: z.object({ loss: z.number(), accuracy: z.number().optional() }),
  /** The step of the latest evaluation, and the number of evaluations since the best one. */
  lastStep: z.int(),
  since: z.int()
})

type History = z.infer<typeof historySchema>

/**
 * Keeps the parameters with the best evaluation so far, and decides when a job stops early.
 *
 * The job writes a checkpoint after every evaluation, and each checkpoint contains this state. A trainer that takes over as the evaluator,
 * or that resumes the run, therefore continues from the newest checkpoint's state.
 */
export class BestModel {
  readonly #job: JobRecord
  readonly #metric: History['metric']
  #state: { history: History; parameters: Float32Array } | undefined

  private constructor(job: JobRecord, metric: History['metric']) {
    this.#job = job
    this.#metric = metric
  }

  /** Returns undefined for a job that simply exports its last model. */
  static of(job: JobRecord): BestModel | undefined {
    return job.spec.keepBest === undefined ? undefined : new BestModel(job, job.spec.keepBest)
  }

  /** The best model, once there has been an evaluation. */
  get model(): { step: number; evaluation: Evaluation; parameters: Float32Array } | undefined {
    return this.#state && { ...this.#state.history, parameters: this.#state.parameters }
  }

  get stopsEarly(): boolean {
    return (this.#state?.history.since ?? 0) >= (this.#job.spec.earlyStop ?? Number.POSITIVE_INFINITY)
  }

  /** Says in one sentence which model the job exports, and why. */
  get summary(): string {
    const stop = this.stopsEarly ? `stopped early after ${this.#job.spec.earlyStop} evaluation(s) without improvement; ` : ''
    return `${stop}the exported model is that of step ${this.model?.step}, which had the best test ${this.#metric}`
  }

  /**
   * Records an evaluation. A step that is evaluated again, as happens after a change of generation, counts only once.
   *
   * @param parameters - kept without a copy if they are the best
   * @throws InvalidParametersError if the evaluation lacks the metric
   */
  record(step: number, evaluation: Evaluation | undefined, parameters: Float32Array): void {
    const metric = this.#metric
    const value = evaluation?.[metric]
    if (evaluation === undefined || value === undefined) {
      throw new InvalidParametersError(`the model's evaluation has no ${metric}; pass --keep-best loss`)
    }
    const history = this.#state?.history
    const best = history?.evaluation[metric]
    if (history === undefined || best === undefined || (metric === 'loss' ? value < best : value > best)) {
      const data = this.#job.fingerprint.digest
      this.#state = { history: { version: HISTORY_VERSION, metric, data, step, evaluation, lastStep: step, since: 0 }, parameters }
    } else if (step !== history.lastStep) {
      Object.assign(history, { lastStep: step, since: history.since + 1 })
    }
  }

  /** Returns the additions to a checkpoint's safetensors file. */
  save(): { tensors: NamedTensor[]; metadata: Record<string, string> } {
    if (this.#state === undefined) return { tensors: [], metadata: {} }
    const { history, parameters } = this.#state
    return {
      tensors: [{ name: TENSOR, shape: [parameters.length], data: parameters }],
      metadata: { [METADATA_KEY]: JSON.stringify(history) }
    }
  }

  /**
   * Takes the state from a checkpoint's safetensors file. It starts again if that was written with another metric, data or model size.
   *
   * @param size - the number of parameters and running statistics
   * @param optional - how many of them, at the end, are zeros if the checkpoint lacks them
   */
  async load(path: string, size: number, optional = 0): Promise<void> {
    const { text, parameters } = await streamSafetensors(path, async file => {
      const fits = [size, size - optional].some(length => file.tensors.get(TENSOR)?.shape.join() === String(length))
      const parameters = fits ? sharedFloats(size) : undefined
      if (parameters !== undefined) for await (const { offset, values } of file.chunks(TENSOR)) parameters.set(values, offset)
      return { text: file.metadata[METADATA_KEY], parameters }
    })
    this.#state = undefined
    if (text === undefined || parameters === undefined) return
    let history: History
    try {
      history = historySchema.parse(JSON.parse(text))
    } catch (cause) {
      throw new MalformedError(`${path}: the record of its best model is damaged, or was written by a newer release`, { cause })
    }
    if (history.metric !== this.#metric || history.data !== this.#job.fingerprint.digest) return
    this.#state = { history, parameters }
  }
}
