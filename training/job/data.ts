// Resolves a job against its data.
import { join } from 'node:path'
import { startOf } from '../../actors/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import {
  type DataChange,
  type DataFolders,
  type Dataset,
  findDataChange,
  openInBackground,
  parseUri,
  preprocessingDigests,
  resplitWarning,
  summarize,
  tableRulesOf,
  withOptions,
  withPreset,
  withRulesOf
} from '../../datasets/index.ts'
import { BUILT_IN_NAMES } from '../../datasets/locations.ts'
import type { Submission } from '../../jobs/index.ts'
import { readOnnxInputs } from '../../models/index.ts'
import type { SavedRun } from '../checkpoint/saved-run.ts'
import { ownDataset } from '../engines/pytorch/own-data.ts'
import { readOwnDataInfo } from '../engines/pytorch/signature.ts'
import { describeData, sourceOf } from '../model/index.ts'
import { preprocessingWarnings, pretrainedInputsOf } from '../model/pretrained-inputs.ts'
import { isOwnData, PYTORCH_ENGINE } from '../names/pytorch.ts'
import { loopOf } from '../spec/loop-owner.ts'
import type { ResolvedSpec } from '../spec/spec.ts'
import { replicasOf } from '../spec/split.ts'
import type { StrategyTraits } from '../strategies/index.ts'
import { checkWholeNumbers, integerInputOptions, type ModelInput, scaledKind } from './integer-inputs.ts'
import { planTrial } from './prepare/trial.ts'
import { withScriptLoop } from './script/spec.ts'

const NO_TEST_SPLIT = 'the data has no test split, so the model is not evaluated; pass --test-data or --test-fraction to get one'
const NO_TEST_DATASET = "the model's file has no test_dataset(), so the model is not evaluated"

/** Whether the job trains on the `Dataset` in its model's file. */
export function usesOwnData({ engine, data }: ResolvedSpec): boolean {
  return engine === PYTORCH_ENGINE && isOwnData(data)
}

/**
 * Opens the job's data, reports what it contains, and takes the samples for the model's trial.
 *
 * @param resumed - the manifest of the checkpoint that the job resumes from
 * @param kerasInputs - the inputs of the model, if it is a Keras file
 * @returns the specification with the settings that follow from the data, so that all nodes use the same ones
 */
export async function inspectData(
  given: ResolvedSpec,
  strategy: StrategyTraits,
  submission: Submission,
  folders: DataFolders,
  resumed?: Pick<SavedRun, 'data' | 'dataUri' | 'isDataShared' | 'contents' | 'preprocessing'>,
  kerasInputs?: ModelInput[]
) {
  const fromZoo = sourceOf(given.model) === undefined && given.engine === undefined
  const model = { loss: given.loss ?? (fromZoo ? 'softmax-ce' : undefined), channelsFirst: fromZoo && !given.model.startsWith('mlp') }
  const ownData = usesOwnData(given)
  const pretrainedInputs = await pretrainedInputsOf(given.model, given.engine)
  const opening = { signal: submission.signal, model, pretrainedInputs, isStoredUri: resumed !== undefined, locate: startOf }
  const { prefix, location, options } = parseUri(given.data)
  const builtIn = prefix === undefined && BUILT_IN_NAMES.includes(location)
  const uri = withPreset(builtIn || ownData ? given.data : withRulesOf(given.data, resumed?.dataUri), {
    isShared: folders.manifest !== undefined,
    resumed
  })
  const own = ownData ? await readOwnDataInfo(join(submission.folder, 'model')) : undefined
  const isOnnx = given.engine === undefined && /\.onnx$/i.test(given.model)
  const inputs = (own === undefined && (isOnnx ? await readOnnxInputs(given.model) : kerasInputs)) || []
  const open = (uri: string) => openInBackground(uri, { ...folders, ...opening, readsFewSamples: true })
  let dataset = own === undefined ? await open(uri) : ownDataset(own)
  try {
    // A run with earlier table rules keeps the values that it was trained on.
    const isCurrent = resumed === undefined || tableRulesOf(uri) === 3
    const unscaling = isCurrent ? integerInputOptions(inputs, dataset, isOnnx) : []
    if (unscaling.length > 0) {
      const scaled = dataset
      dataset = await open(withOptions(uri, unscaling))
      await scaled.close()
      const flags = unscaling.map(option => `--data-option ${option.join('=')}`).join(' ')
      submission.warnings.push(`the model takes integers, so it gets the values of the data as they are, as with ${flags}`)
    }
    const spec = { ...(own === undefined ? given : withScriptLoop(given, own, strategy.synchronous)) }
    if (unscaling.length > 0 || (!builtIn && parseUri(dataset.uri).options.length > options.length)) spec.data = dataset.uri
    if (dataset.targets && spec.engine === undefined && !spec.model.endsWith('.prototxt'))
      spec.loss ??= dataset.classNames === undefined ? 'mse' : 'bce'
    const { scoresModel, plansEpochs } = loopOf(spec)
    if (!scoresModel) checkBestModel(spec, dataset)
    // A script's batches may hold anything.
    if (!plansEpochs) submission.details.data = summarize(dataset)
    submission.warnings.push(...(dataset.notes ?? []))
    if (resumed === undefined) submission.warnings.push(...preprocessingWarnings(pretrainedInputs, dataset))
    if (dataset.test.count === 0 && !scoresModel) submission.warnings.push(ownData ? NO_TEST_DATASET : NO_TEST_SPLIT)
    const change = resumed && (await findDataChange(resumed, dataset))
    if (change !== undefined) submission.warnings.push(change.description, ...checkPreprocessing(resumed?.preprocessing, dataset, change))
    const isResplit = change?.isResplit ?? resumed?.contents?.isResplit ?? false
    if (isResplit) submission.warnings.push(resplitWarning)
    // An earlier release may have computed another digest for the same data.
    const keepsDigest = change === undefined && resumed?.data !== undefined && (await dataset.matches(resumed.data))
    const fingerprint = keepsDigest ? { ...dataset.fingerprint, digest: resumed.data! } : dataset.fingerprint
    const trial = await planTrial(spec, dataset, replicasOf(spec, submission.workers), strategy)
    if (isCurrent) checkWholeNumbers(inputs, dataset, trial.train.batch)
    const scaled = resumed === undefined && !ownData ? scaledKind(dataset) : undefined
    const hasUnscaled = parseUri(dataset.uri).options.some(([name]) => name === 'unscaled')
    return {
      spec,
      fingerprint,
      preprocessing: ownData ? undefined : preprocessingDigests(dataset),
      change,
      isResplit,
      described: { ...describeData(dataset), ...(scaled && { scaled: { kind: scaled, isPartly: hasUnscaled } }) },
      trial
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
  const { columns, scaling, roundedScaling, classes } = preprocessingDigests(dataset)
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
  // The checkpoints of release 0.2.0 have only the exact digest.
  const hasSameScaling = scaling === saved['scaling'] || roundedScaling === saved['roundedScaling']
  const changes = [
    ...(hasSameScaling ? [] : ['is scaled with other means or standard deviations']),
    ...(classes === saved['classes'] ? [] : ['has other class names or another vocabulary'])
  ]
  return changes.map(change => `${dataset.uri} ${change} than the run's data, so the model has to adapt to that first`)
}

/** @throws InvalidParametersError if the job should keep its best model, but cannot measure which one that is */
function checkBestModel({ keepBest, earlyStop, loss }: ResolvedSpec, { test, targets }: Dataset): void {
  if (keepBest === 'score') throw new InvalidParametersError('only a script reports a score; pass --keep-best loss or --keep-best accuracy')
  if (keepBest !== undefined && test.count === 0) {
    const flag = earlyStop === undefined ? '--keep-best' : '--early-stop'
    throw new InvalidParametersError(`${flag} needs a test split; pass --test-data or --test-fraction`)
  }
  if (keepBest === 'accuracy' && targets && !['bce', 'soft-ce'].includes(loss ?? '')) {
    throw new InvalidParametersError('a regression model has no accuracy; pass --keep-best loss')
  }
}
