import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { actor, type Handlers, host } from '../../../actors/index.ts'
import { InvalidParametersError, type Logger } from '../../../common/index.ts'
import { type DataBatch, type Dataset, DESCRIPTION_FILE, DESCRIPTION_KEY, describeDataset, withResplit } from '../../../datasets/index.ts'
import { writeAtomically } from '../../../system/disk/index.ts'
import { BEST_PREFIX } from '../../checkpoint/named-state.ts'
import { sharedCopy } from '../../engines/arenas.ts'
import type { Engine } from '../../engines/engine.ts'
import type { Evaluation } from '../../job/trainer-actor.ts'
import type { TrainingRun } from './run.ts'
import { checkFinite, readsInPlace, whileUnchanged } from './state-readers.ts'
import type { Watchdog } from './watchdog.ts'

/** The number of test batches that are loaded while one is evaluated. */
const BATCHES_AHEAD = 2

/** The arguments of a call are copied, unless they are in a SharedArrayBuffer. Null stands for the run's own parameters. */
type EvaluatorCalls = {
  /** See {@link evaluateRun}. */
  evaluate(parameters: Float32Array | null): Evaluation
  /** See {@link exportRun}. */
  exportModel(request: { parameters: Float32Array | null; evaluation?: Evaluation }): string[]
}

/** Returns what to pass to the evaluator for `parameters`, so that large ones are not copied if they cannot change. */
export function evaluatorArgument(run: TrainingRun, parameters: Float32Array): Float32Array | null {
  return run.isOwn(parameters) && readsInPlace(run) ? null : parameters
}

/** Evaluates parameters on the test split, or on its first `samples` samples. */
export async function evaluateModel(
  { engine, dataset, watchdog }: { engine: Engine; dataset: Dataset; watchdog?: Watchdog },
  parameters: Float32Array,
  { batchSize, samples = dataset.test.count, signal }: { batchSize: number; samples?: number; signal?: AbortSignal }
): Promise<Evaluation & { lossSum: number }> {
  const count = Math.min(dataset.test.count, samples)
  const sums = { lossSum: 0, denominator: 0, correct: 0, labelCount: 0 }
  const loading: Promise<DataBatch>[] = []
  let next = 0
  const loadUpTo = (batches: number) => {
    for (; next < count && loading.length < batches; next += batchSize) {
      const batch = dataset.test.load(
        Uint32Array.from({ length: Math.min(batchSize, count - next) }, (_, i) => next + i),
        { signal }
      )
      // The error is thrown below when this batch's turn comes, unless an earlier error has ended the evaluation.
      batch.catch(() => {})
      loading.push(batch)
    }
  }
  const watch = <T>(activity: string, work: Promise<T>) => watchdog?.watch(activity, work) ?? work
  let unchanged = false
  for (loadUpTo(1); loading.length > 0; unchanged = true) {
    signal?.throwIfAborted()
    const batch = await watch('reading a test batch', loading.shift()!)
    // The parts of a split model may have joined another generation meanwhile, in which the others do not expect this batch.
    signal?.throwIfAborted()
    const running = engine.forward(batch, parameters, {
      unchanged,
      ...(engine.metrics && { collect: unchanged ? 'later' : 'first' })
    })
    loadUpTo(BATCHES_AHEAD)
    const outcome = await watch('evaluating a batch', running)
    for (const key of ['lossSum', 'denominator', 'correct'] as const) sums[key] += outcome[key]
    sums.labelCount += outcome.labelCount ?? outcome.denominator
  }
  const { lossSum, denominator, correct, labelCount } = sums
  const metrics = count > 0 && Number.isFinite(lossSum) ? await engine.metrics?.() : undefined
  return {
    lossSum,
    loss: lossSum / denominator,
    ...(engine.classifies ? { accuracy: correct / labelCount } : {}),
    ...(metrics && { metrics })
  }
}

/**
 * Evaluates parameters as a run's job specifies. The run's own parameters are copied before anything is awaited, so that training may
 * continue, unless `readsInPlace` holds. Other parameters must not change until the evaluation has finished.
 *
 * @throws GradmeshError if the run has diverged, which a test loss that is not finite also shows
 */
export async function evaluateRun(run: TrainingRun, parameters = run.arenas.parameters, signal?: AbortSignal): Promise<Evaluation> {
  const own = run.isOwn(parameters)
  if (own && readsInPlace(run)) return await whileUnchanged(run, () => evaluateUnchanging(run, parameters, signal))
  // Shared memory reaches the engine's thread without another copy for each batch.
  return await evaluateUnchanging(run, !own && parameters.buffer instanceof SharedArrayBuffer ? parameters : sharedCopy(parameters), signal)
}

async function evaluateUnchanging(run: TrainingRun, parameters: Float32Array, signal?: AbortSignal): Promise<Evaluation> {
  const { progress, divergence, job } = run
  await checkFinite(run, progress.step, { parameters })
  const options = { samples: job.spec.evaluateSamples, signal }
  const { lossSum, ...result } = await run.memory.evaluate(batchSize => evaluateModel(run, parameters, { ...options, batchSize }))
  if (!Number.isFinite(lossSum)) {
    divergence.report(progress.step, `the test loss is ${lossSum}`, 'lower --lr, or check the test data for NaN and infinite values')
  }
  divergence.throwIfDiverged()
  return result
}

/**
 * Writes the trained model and returns the names of its files relative to the job's folder.
 *
 * @param checkpoint - for a split model, the files of all parts at this step
 */
export async function exportRun(
  run: TrainingRun,
  parameters: Float32Array,
  { accuracy }: Partial<Evaluation> = {},
  checkpoint?: string[]
): Promise<string[]> {
  const { progress, job, folder } = run
  await checkFinite(run, progress.step, { parameters })
  const score: Record<string, string> = accuracy === undefined ? {} : { accuracy: String(accuracy) }
  await mkdir(folder, { recursive: true })
  const step = String(run.best?.history?.step ?? progress.step)
  const description = JSON.stringify(describeDataset(withResplit(run.dataset, job.isResplit), job.spec.loss))
  const metadata = { job: job.job, step, ...score, data: job.spec.data, [DESCRIPTION_KEY]: description }
  const names = await run.engine.export(folder, parameters, metadata, checkpoint, run.best?.history && BEST_PREFIX)
  // A script's model may be in pieces, or left out.
  if (run.engine.loop.name !== 'script' && !names.some(name => /^model\.\w+$/.test(name))) {
    throw new InvalidParametersError(
      `the engine exported [${names.join(', ')}]; its main file must be called model.EXT, such as model.json`
    )
  }
  // An ONNX file has the description in its metadata.
  if (job.spec.engine === undefined) return names
  await writeAtomically(join(folder, DESCRIPTION_FILE), description)
  return [DESCRIPTION_FILE, ...names]
}

/**
 * Defines the actor that evaluates and exports a job's model, one call at a time. It runs in a trainer's process, which already has the
 * data, the model and the engine. Every trainer hosts one, but only the trainer that `evaluatorOf` picks calls it.
 */
function evaluatorOn(run: TrainingRun) {
  return actor<TrainingRun, Handlers<TrainingRun, EvaluatorCalls>>('evaluator', {
    create: () => run,
    mailbox: 16,
    calls: {
      evaluate: ({ state, signal }, parameters) => evaluateRun(state, parameters ?? undefined, signal),
      exportModel: ({ state }, { parameters, evaluation }) =>
        parameters === null
          ? whileUnchanged(state, () => exportRun(state, state.arenas.parameters, evaluation))
          : exportRun(state, parameters, evaluation)
    }
  })
}

/** Evaluates and exports a run's model. */
export interface Evaluator {
  /** Evaluates parameters on the test set. The result is undefined if the data has no test set. */
  evaluate(parameters: Float32Array, signal: AbortSignal): Promise<Evaluation | undefined>
  /** Writes the trained model, and returns the names of its files. A script first runs to its end. */
  export(parameters: Float32Array, evaluation: Evaluation): Promise<string[]>
}

/** @param trainer - the peer id of this trainer */
export function hostEvaluator(run: TrainingRun, trainer: string, logger: Logger): Evaluator {
  const handle = host(evaluatorOn(run), run.job.job, trainer, logger)
  return {
    async evaluate(parameters, signal) {
      if (run.dataset.test.count === 0) return undefined
      return await handle.call('evaluate', evaluatorArgument(run, parameters), { signal })
    },
    export: (parameters, evaluation) => handle.call('exportModel', { parameters: evaluatorArgument(run, parameters), evaluation })
  }
}
