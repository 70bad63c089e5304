import { z } from 'zod'
import { InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { type Score, scriptScoreSchema } from '../../../jobs/records.ts'
import { BEST_PREFIX, type NamedRange, USAGE_NAME } from '../../checkpoint/named-state.ts'
import { type SavedForm, SavedTensors } from '../../checkpoint/part-files.ts'
import { type StreamedTensor, streamSafetensors } from '../../checkpoint/safetensors.ts'
import { sharedCopy, sharedFloats } from '../../engines/arenas.ts'
import type { JobRecord } from '../../job/records.ts'
import type { Evaluation } from '../../job/trainer-actor.ts'

/** The key under which the metadata of a checkpoint's safetensors files has the history of the best model. */
const METADATA_KEY = 'best'
const HISTORY_VERSION = 1

const historySchema = z.object({
  version: z.literal(HISTORY_VERSION),
  metric: z.enum(['loss', 'accuracy', 'score']),
  /** The digest of the data. Evaluations on other data are not comparable. */
  data: z.string(),
  /** The step of the best model, and its evaluation or, for a script, its score. */
  step: z.int(),
  evaluation: z.object({ loss: z.number(), accuracy: z.number().optional() }).optional(),
  score: scriptScoreSchema.optional(),
  /** The step of the latest evaluation, and the number of evaluations since the best one. */
  lastStep: z.int(),
  since: z.int()
})

type History = z.infer<typeof historySchema>

/** What the best model needs to know of its run. */
interface Owner {
  job: JobRecord
  /** Returns the tensors of the `parameters` arena, in their order. */
  ranges(): NamedRange[]
  /** Writes the model's initial values into an array with the layout of that arena. */
  initialize(into: Float32Array): void
}

/**
 * Keeps the parameters with the best evaluation so far, and decides when a job stops early.
 *
 * Every checkpoint contains this state, and copies the parameters from the checkpoint before it, so they take memory only until the next
 * one is written. A trainer that takes over as the evaluator, or that resumes the run, continues from the newest checkpoint. Each part of a
 * split model keeps its own rows.
 */
export class BestModel {
  /** The weights that a script has scored, if an averaging round may replace them before {@link recordScore}. */
  scored: { step: number; parameters: Float32Array } | undefined
  readonly #owner: Owner
  readonly #metric: History['metric']
  #state: { history: History; parameters: Float32Array | SavedTensors } | undefined

  private constructor(owner: Owner, metric: History['metric']) {
    this.#owner = owner
    this.#metric = metric
  }

  /** Returns undefined for a job that simply exports its last model. */
  static of(owner: Owner): BestModel | undefined {
    const { keepBest } = owner.job.spec
    return keepBest === undefined ? undefined : new BestModel(owner, keepBest)
  }

  /** What is known of the best model, once there has been an evaluation. */
  get history(): Readonly<History> | undefined {
    return this.#state?.history
  }

  /** A script counts its scores itself, so that it leaves its loops in time. */
  get stopsEarly(): boolean {
    const { earlyStop = Number.POSITIVE_INFINITY } = this.#owner.job.spec
    return this.history?.evaluation !== undefined && this.history.since >= earlyStop
  }

  /** Says in one sentence which model the job exports, and why. */
  get summary(): string {
    const { history } = this
    const wanted = this.#metric === 'score' ? '' : ` whose name ends in '${this.#metric}'`
    if (history === undefined) return `the exported model is the last one, because job.score() has reported no finite value${wanted}`
    const stop = this.stopsEarly ? `stopped early after ${this.#owner.job.spec.earlyStop} evaluation(s) without improvement; ` : ''
    return `${stop}the exported model is that of step ${history.step}, which had the best ${history.score?.name ?? `test ${this.#metric}`}`
  }

  /**
   * Records an evaluation. A step that is evaluated again, as happens after a change of generation, counts only once.
   *
   * @param parameters - kept without a copy if they are the best; see {@link release}
   * @throws InvalidParametersError if the evaluation lacks the metric
   */
  record(step: number, evaluation: Evaluation | undefined, parameters: Float32Array): void {
    const metric = this.#metric === 'accuracy' ? 'accuracy' : 'loss'
    const value = evaluation?.[metric]
    if (evaluation === undefined || value === undefined) {
      throw new InvalidParametersError(`the model's evaluation has no ${metric}; pass --keep-best loss`)
    }
    const history = this.#state?.history
    const best = history?.evaluation?.[metric]
    if (history === undefined || best === undefined || (metric === 'loss' ? value < best : value > best)) {
      this.#keep(step, { evaluation }, parameters)
    } else if (step !== history.lastStep) {
      Object.assign(history, { lastStep: step, since: history.since + 1 })
    }
  }

  isImprovedBy({ name, value, higherIsBetter }: Score): boolean {
    const best = this.history?.score
    return Number.isFinite(value) && (best?.name !== name || (higherIsBetter ? value > best.value : value < best.value))
  }

  /** Like {@link record}, for a script's score that {@link isImprovedBy}. */
  recordScore(score: Score, parameters: Float32Array): void {
    this.#keep(score.step, { score }, this.scored?.step === score.step ? this.scored.parameters : parameters)
    this.scored = undefined
  }

  /** Copies the best parameters if they are these, which are about to change, and no checkpoint has them yet. */
  release(parameters: Float32Array): void {
    if (this.#state?.parameters === parameters) this.#state.parameters = sharedCopy(parameters)
  }

  /** Returns the best parameters in the layout of their arena. */
  async parameters(): Promise<Float32Array> {
    const { parameters } = this.#state!
    return parameters instanceof Float32Array ? parameters : await this.#read(parameters)
  }

  async #read(saved: SavedTensors): Promise<Float32Array> {
    const ranges = this.#ranges()
    const parameters = sharedFloats(ranges.reduce((sum, { size }) => sum + size, 0))
    const stored = ranges.filter(range => saved.problemWith(range) === undefined)
    if (stored.length < ranges.length) this.#owner.initialize(parameters)
    await saved.load(stored, { parameters })
    return parameters
  }

  /**
   * Returns the additions to a checkpoint's safetensors file, and a function to call with that file once it is written.
   * A later {@link record} does not change them.
   */
  save(): {
    tensors: (NamedRange & StreamedTensor)[]
    metadata: Record<string, string>
    wrote(path: string, form: SavedForm): Promise<void>
  } {
    const state = this.#state
    if (state === undefined) return { tensors: [], metadata: {}, wrote: async () => {} }
    const { history, parameters } = state
    const chunksOf = (range: NamedRange) =>
      parameters instanceof Float32Array ? [parameters.subarray(range.offset, range.offset + range.size)] : parameters.chunks(range)
    return {
      tensors: this.#ranges().map(range => ({ ...range, chunks: chunksOf(range) })),
      metadata: { [METADATA_KEY]: JSON.stringify(history) },
      wrote: async (path, form) => {
        state.parameters = await SavedTensors.open([path], form)
      }
    }
  }

  /** Takes the state from a checkpoint's safetensors files. It starts again if those were written with another metric, data or model. */
  async load(paths: readonly string[], form: SavedForm & { hasUnknownData?: boolean }): Promise<void> {
    const texts = new Set<string | undefined>()
    for (const path of paths) texts.add(await streamSafetensors(path, async file => file.metadata[METADATA_KEY]))
    const [text] = texts
    // Parts that disagree would give a mixture of two models.
    if (text === undefined || texts.size > 1) return this.forget()
    const history = parseHistory(paths[0]!, text)
    const saved = await SavedTensors.open(paths, form)
    const lacking = this.#ranges().filter(range => saved.problemWith(range) !== undefined)
    // An earlier format may lack the usage of the parameters, and what a script has not trained.
    const mayLack = (name: string) => name.startsWith(BEST_PREFIX + USAGE_NAME) || this.#owner.job.script?.earlierFormat !== undefined
    const fits = lacking.every(({ name }) => mayLack(name) && !saved.tensors.has(name))
    const data = this.#owner.job.fingerprint.digest
    const isComparable = history.metric === this.#metric && (history.data === data || form.hasUnknownData)
    if (!(fits && isComparable)) return this.forget()
    this.#state = { history: { ...history, data }, parameters: lacking.length === 0 ? saved : await this.#read(saved) }
  }

  forget(): void {
    this.#state = undefined
  }

  #keep(step: number, result: Pick<History, 'evaluation' | 'score'>, parameters: Float32Array): void {
    const data = this.#owner.job.fingerprint.digest
    this.#state = {
      history: { version: HISTORY_VERSION, metric: this.#metric, data, step, ...result, lastStep: step, since: 0 },
      parameters
    }
  }

  #ranges(): NamedRange[] {
    return this.#owner.ranges().map(range => ({ ...range, name: BEST_PREFIX + range.name }))
  }
}

function parseHistory(path: string, text: string): History {
  try {
    return historySchema.parse(JSON.parse(text))
  } catch (cause) {
    throw new MalformedError(`${path}: the record of its best model is damaged, or was written by a newer release`, { cause })
  }
}
