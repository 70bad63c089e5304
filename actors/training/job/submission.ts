import { copyFile, mkdir, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { InvalidParametersError } from '../../../common/index.ts'
import {
  type DataChange,
  type DataFolders,
  type Dataset,
  findDataChange,
  openInBackground,
  parseUri,
  preprocessingDigests,
  resplitWarning,
  summarize
} from '../../../datasets/index.ts'
import { BUILT_IN_NAMES } from '../../../datasets/locations.ts'
import type { Submission } from '../../jobs/index.ts'
import { type Block, samplesOf, trainersOf } from '../../jobs/records.ts'
import { startOf } from '../../runtime/index.ts'
import { readManifest, readSavedRun, type SavedRun } from '../checkpoint/saved-run.ts'
import { checkDeterministic } from '../engines/numerics.ts'
import { isOwnData, PYTORCH_ENGINE } from '../engines/pytorch/names.ts'
import { checkOwnDataOptions, ownDataset, UNKNOWN_DATA } from '../engines/pytorch/own-data.ts'
import { readOwnDataInfo, SIGNATURE_FILE } from '../engines/pytorch/signature.ts'
import { describeData, isSnapshot, modelFileName, type PrepareOptions, planTrial, prepareModel, sourceOf } from '../model/index.ts'
import { FIXED_BATCH_MARKER } from '../model/onnx-batch.ts'
import { READER_MARKER } from '../model/onnx-reader.ts'
import { preprocessingWarnings, pretrainedInputsOf } from '../model/pretrained-inputs.ts'
import { rateAt } from '../optimizers/index.ts'
import { inspectPlugins } from '../plugins/inspect.ts'
import { bundleFileName, pluginsOf, withPluginPaths } from '../plugins/references.ts'
import type { JobSpec } from '../service-types.ts'
import { checkBackupWorkers, type StrategyTraits, strategyNamed, traitsOf } from '../strategies/index.ts'
import type { TrainerInit } from '../trainer/definition.ts'
import { checkBalance } from './balance.ts'
import { FIXED_BATCH_FEATURE, NEW_DATA_FEATURE, NEW_ONNX_FEATURE, NEW_TABLES_FEATURE, PYTORCH_FINDINGS_FEATURE } from './features.ts'
import { type JobRecord, samplesPerStep } from './records.ts'
import { atEpochStart, checkResumePoint, epochsOf, manifestAtEpochStart, type ResumePoint } from './resume-point.ts'
import { checkSyncBatchNorm } from './sync-batch-norm.ts'

const NO_TEST_SPLIT = 'the data has no test split, so the model is not evaluated; pass --test-data or --test-fraction to get one'
const NO_TEST_DATASET = "the model's file has no test_dataset(), so the model is not evaluated"

type Prepared = Pick<JobRecord, 'spec' | 'fingerprint' | 'model' | 'resume' | 'plugins' | 'isResplit'>

function usesOwnData({ engine, data }: JobSpec): boolean {
  return engine === PYTORCH_ENGINE && isOwnData(data)
}

function isNewTableOption([name, value]: [string, string]): boolean {
  return ['table-rules', 'dates', 'split-by', 'split-after'].includes(name) || (name === 'task' && value === 'multi-label')
}

/**
 * Opens the job's data, reports what it contains, and takes the samples for the model's trial.
 *
 * @param resumed - the manifest of the checkpoint that the job resumes from
 * @returns the specification with the settings that follow from the data, so that all nodes use the same ones
 */
async function inspectData(
  given: JobSpec,
  strategy: StrategyTraits,
  submission: Submission,
  folders: DataFolders,
  resumed?: Pick<SavedRun, 'data' | 'dataUri' | 'contents' | 'preprocessing'>
) {
  const fromZoo = sourceOf(given.model) === undefined && given.engine === undefined
  const model = { loss: given.loss ?? (fromZoo ? 'softmax-ce' : undefined), channelsFirst: fromZoo && !given.model.startsWith('mlp') }
  const ownData = usesOwnData(given)
  const pretrainedInputs = await pretrainedInputsOf(given.model, given.engine)
  const opening = { signal: submission.signal, model, pretrainedInputs, isStoredUri: resumed !== undefined, locate: startOf }
  const dataset = ownData
    ? ownDataset(await readOwnDataInfo(join(submission.folder, 'model')))
    : await openInBackground(given.data, { ...folders, ...opening })
  try {
    const spec = { ...given }
    const { prefix, location, options } = parseUri(given.data)
    const builtIn = prefix === undefined && BUILT_IN_NAMES.includes(location)
    if (!builtIn && parseUri(dataset.uri).options.length > options.length) spec.data = dataset.uri
    if (dataset.targets && spec.engine === undefined && !spec.model.endsWith('.prototxt'))
      spec.loss ??= dataset.classNames === undefined ? 'mse' : 'bce'
    checkBestModel(spec, dataset)
    submission.details.data = summarize(dataset)
    submission.warnings.push(...(dataset.notes ?? []))
    if (resumed === undefined) submission.warnings.push(...preprocessingWarnings(pretrainedInputs, dataset))
    if (dataset.test.count === 0) submission.warnings.push(ownData ? NO_TEST_DATASET : NO_TEST_SPLIT)
    if (!dataset.portable) submission.requires.push(NEW_DATA_FEATURE)
    if (parseUri(dataset.uri).options.some(isNewTableOption)) submission.requires.push(NEW_TABLES_FEATURE)
    const change = resumed && (await findDataChange(resumed, dataset))
    if (change !== undefined) submission.warnings.push(change.description, ...checkPreprocessing(resumed?.preprocessing, dataset, change))
    const isResplit = change?.isResplit ?? resumed?.contents?.isResplit ?? false
    if (isResplit) submission.warnings.push(resplitWarning)
    // An earlier release may have computed another digest for the same data.
    const keepsDigest = change === undefined && resumed?.data !== undefined && (await dataset.matches(resumed.data))
    const fingerprint = keepsDigest ? { ...dataset.fingerprint, digest: resumed.data! } : dataset.fingerprint
    return {
      spec,
      fingerprint,
      change,
      isResplit,
      data: describeData(dataset),
      trial: await planTrial(spec, dataset, submission.workers, strategy)
    }
  } finally {
    // Only trainers read more samples.
    await dataset.close()
  }
}

/**
 * Compares the preprocessing of a resumed run's new data with that of its checkpoint, and returns warnings.
 *
 * @throws InvalidParametersError if the elements of the model's input would change their meaning
 */
export function checkPreprocessing(saved: SavedRun['preprocessing'], dataset: Dataset, change?: DataChange): string[] {
  if (saved === undefined) return []
  const { columns, scaling, classes } = preprocessingDigests(dataset)
  if (columns !== saved['columns'] && change?.isInPlace) {
    throw new InvalidParametersError(
      `${change.description}, and the data has other columns, categories or missing values, so the model's inputs would change their ` +
        'meaning; restore the data, or start a new run'
    )
  }
  if (columns !== saved['columns']) {
    throw new InvalidParametersError(
      `${dataset.uri} has other columns, categories or missing values than the run's data, so the model's inputs would change their ` +
        "meaning; list the columns in the run's order with --input, or start a new run"
    )
  }
  const changes = [
    ...(scaling === saved['scaling'] ? [] : ['is scaled with other means or standard deviations']),
    ...(classes === saved['classes'] ? [] : ['has other class names or another vocabulary'])
  ]
  return changes.map(change => `${dataset.uri} ${change} than the run's data, so the model has to adapt to that first`)
}

/** @throws InvalidParametersError if the job should keep its best model, but cannot measure which one that is */
function checkBestModel({ keepBest, earlyStop, loss }: JobRecord['spec'], { test, targets }: Dataset): void {
  if ((keepBest ?? earlyStop) !== undefined && test.count === 0) {
    const flag = keepBest === undefined ? '--early-stop' : '--keep-best'
    throw new InvalidParametersError(`${flag} needs a test split; pass --test-data or --test-fraction`)
  }
  if (keepBest === 'accuracy' && targets && !['bce', 'soft-ce'].includes(loss ?? '')) {
    throw new InvalidParametersError('a regression model has no accuracy; pass --keep-best loss')
  }
}

/** Checks a job's inputs, and copies those that travel with it into the job's folder. */
export async function prepareJob(spec: JobSpec, submission: Submission, node: Pick<TrainerInit, 'data' | 'engines'>): Promise<Prepared> {
  if (pluginsOf(spec).length === 0) return await prepareInputs(spec, traitsOf(spec), submission, node)
  const { names, strategy } = await inspectPlugins({ spec, folder: join(submission.folder, 'model') }, submission.signal)
  // The submitter's paths mean nothing on other nodes, so the record names the bundles.
  const prepared = await prepareInputs(withPluginPaths(spec, bundleFileName), strategy, submission, node)
  const files = await submission.addInputs(names.map(name => `model/${name}`))
  return { ...prepared, plugins: { files, synchronous: strategy.synchronous } }
}

/** Checks the data, the model and the starting checkpoint against each other, and copies the last two into the job's folder. */
async function prepareInputs(
  { restartEpoch, ...submitted }: JobRecord['spec'],
  strategy: StrategyTraits,
  submission: Submission,
  node: Pick<TrainerInit, 'data' | 'engines'>
): Promise<Prepared> {
  const { folder, workers, signal } = submission
  const checkpoint = submitted.resume === undefined || isSnapshot(submitted.resume) ? undefined : await latestCheckpoint(submitted.resume)
  const manifest = checkpoint === undefined ? undefined : await readManifest(join(checkpoint, 'manifest.json'))
  const from = manifest !== undefined && restartEpoch ? atEpochStart(manifest) : manifest
  const prepare = (context: Parameters<typeof prepareModel>[0], options?: PrepareOptions): Promise<string[]> =>
    prepareModel(context, join(folder, 'model'), {
      signal,
      engines: node.engines,
      onNote: note => submission.warnings.push(note),
      onSummary(summary) {
        submission.details['model'] = summary
      },
      onParameters(count) {
        submission.details['parameters'] = count
      },
      checkpoint:
        checkpoint === undefined
          ? undefined
          : { folder: checkpoint, optimizer: submitted.optimizer, hasWeights: submitted.weights !== undefined },
      ...options
    })
  const samples = submitted.globalBatch ?? samplesPerStep(submitted)! * workers
  let names: string[] | undefined
  if (usesOwnData(submitted)) {
    // The datasets of a PyTorch model are known only once its code has run.
    checkOwnDataOptions(submitted.data)
    names = await prepare({ spec: submitted, data: UNKNOWN_DATA, plan: { stepSamples: samples } })
  }
  const { spec: given, fingerprint, change, isResplit, data, trial } = await inspectData(submitted, strategy, submission, node.data, from)
  const { count } = fingerprint
  checkBatch(given, workers, count, strategy)
  const warning = zeroLrWarning(given, samples, count, from)
  if (warning !== undefined) submission.warnings.push(warning)
  const spec = withEpochs(given, samples, count, from, strategy)

  // A snapshot of another framework is converted into a checkpoint while the model is prepared.
  const { optimizer, seed } = spec
  const converted = join(folder, 'snapshot')
  const snapshot =
    spec.resume !== undefined && isSnapshot(spec.resume)
      ? { path: spec.resume, folder: converted, optimizer, seed, samples, count }
      : undefined
  const located: JobSpec = { ...spec, resume: checkpoint ?? spec.resume }
  names ??= await prepare({ spec: located, data, plan: { stepSamples: samples, count, batch: trial.train.batch } }, { trial, snapshot })
  if (names.includes(READER_MARKER.name)) submission.requires.push(NEW_ONNX_FEATURE)
  if (names.includes(FIXED_BATCH_MARKER.name)) submission.requires.push(FIXED_BATCH_FEATURE)
  if (spec.engine === PYTORCH_ENGINE) {
    names.push(SIGNATURE_FILE)
    submission.requires.push(PYTORCH_FINDINGS_FEATURE)
  }
  const model = await submission.addInputs(names.map(name => `model/${name}`))
  const source = snapshot?.folder ?? checkpoint
  let resume: Block[] | undefined
  if (source !== undefined) {
    const saved = await readSavedRun({ state: join(source, 'state.safetensors'), manifest: join(source, 'manifest.json') })
    checkResumePoint(snapshot?.path ?? source, restartEpoch ? atEpochStart(saved) : saved, spec, change, strategy)
    const parts = ['state.safetensors', 'manifest.json']
    await mkdir(join(folder, 'resume'), { recursive: true })
    await Promise.all(parts.map(part => copyFile(join(source, part), join(folder, 'resume', part))))
    const copy = join(folder, 'resume/manifest.json')
    if (restartEpoch) await writeFile(copy, manifestAtEpochStart(await readFile(copy, 'utf8'), saved))
    resume = await submission.addInputs(parts.map(part => `resume/${part}`))
    await rm(converted, { recursive: true, force: true })
  }
  const prepared = { spec, fingerprint, resume, ...(isResplit && { isResplit }) }
  if (model.length === 0) return prepared
  if (spec.engine === undefined && sourceOf(spec.model) === undefined) return { ...prepared, model }
  // The submitter's path means nothing on other nodes, so the record names the model's file as the job stores it.
  return { ...prepared, spec: { ...spec, model: modelFileName(spec.model) }, model }
}

const FRESH_START: ResumePoint = { progress: { step: 0, epoch: 0, position: 0 } }

/**
 * Rejects settings that the job's strategy does not support.
 *
 * @throws InvalidParametersError
 */
export function checkStrategy(spec: JobSpec): void {
  const { strategy, strategyOptions = {}, scaleLr, globalBatch } = spec
  const backups = checkBackupWorkers(strategy, strategyOptions, trainersOf(spec).max)
  checkBalance(spec)
  if (backups > 0 && globalBatch !== undefined) {
    throw new InvalidParametersError(
      '--backup-workers cannot be combined with --global-batch, because a step uses only the batches of the fastest trainers; give --batch instead'
    )
  }
  checkDeterministic(spec)
  checkSyncBatchNorm(spec)
  if (!scaleLr || strategyNamed(strategy).synchronous) return
  throw new InvalidParametersError(
    `--scale-lr requires a synchronous strategy, but ${strategy} is asynchronous; remove the flag, or pass --no-scale-lr when resuming`
  )
}

/**
 * Rejects a step with more samples than the dataset has. A synchronous step includes the batches of all trainers.
 *
 * @throws InvalidParametersError
 */
export function checkBatch(spec: JobSpec, trainers: number, samples: number, { synchronous } = traitsOf(spec)): void {
  const together = spec.globalBatch !== undefined || synchronous
  const batch = spec.globalBatch ?? samplesPerStep(spec)! * (together ? trainers : 1)
  if (batch <= samples) return
  throw new InvalidParametersError(
    `a batch of ${batch}${together ? ' over all trainers' : ''} is larger than the ${samples} samples of ${spec.data}`
  )
}

/** Returns the newest checkpoint in a run's folder, or the folder itself if it is a checkpoint. */
async function latestCheckpoint(path: string): Promise<string> {
  const holds = async (folder: string) => (await stat(join(folder, 'manifest.json')).catch(() => undefined))?.isFile() === true
  if (await holds(path)) return path
  const folder = join(path, 'checkpoints')
  const names = (await readdir(folder).catch(() => [])).sort().reverse()
  for (const name of names) if (await holds(join(folder, name))) return join(folder, name)
  throw new InvalidParametersError(`${path}: no checkpoint to resume from; it holds neither manifest.json nor checkpoints/`)
}

/**
 * Reduces `epochs` to the number that `steps` requires. An asynchronous job counts only epochs, so its `steps` is removed. A synchronous
 * job is left unchanged if its number of trainers is not fixed or if it resumes, because its samples per step may vary.
 *
 * @param total - the samples per step, summed over all trainers
 * @param count - the samples per epoch
 * @param from - the checkpoint that the job resumes from, which may have had a different number of trainers
 */
export function withEpochs(spec: JobSpec, total: number, count: number, from = FRESH_START, { synchronous } = traitsOf(spec)): JobSpec {
  const { steps, ...rest } = spec
  if (steps === undefined) return spec
  if (synchronous && (typeof spec.trainers !== 'number' || spec.resume !== undefined)) return spec
  const { progress, ledger } = from
  const trained = samplesOf(progress, count)
  const taken = from.taken ?? (ledger === undefined ? progress.step : trained / total)
  const samples = trained + Math.round(Math.max(0, steps - taken) * total)
  const epochs = Math.min(spec.epochs, Math.max(1, epochsOf(from).begun, Math.ceil(samples / count)))
  return synchronous ? { ...spec, epochs } : { ...rest, epochs }
}

/** Returns a warning if the learning rate reaches 0 before the job ends. The parameters are those of {@link withEpochs}. */
export function zeroLrWarning(spec: JobSpec, total: number, count: number, { progress } = FRESH_START): string | undefined {
  const { schedule, epochs, steps = Number.POSITIVE_INFINITY } = spec
  if (!('maxSteps' in schedule) || rateAt(schedule, 1, schedule.maxSteps) > 0) return undefined
  const last = Math.min(steps, progress.step + Math.floor((epochs * count - samplesOf(progress, count)) / total))
  if (last <= schedule.maxSteps) return undefined
  return `the learning rate is 0 from step ${schedule.maxSteps} on, but the job has about ${last} steps; to train in all of them, pass --max-steps ${last}`
}
