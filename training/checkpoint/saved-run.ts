import { readFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { checkFormatVersion, InvalidParametersError, MalformedError } from '../../common/index.ts'
import { type DataContents, parseContents } from '../../datasets/index.ts'
import {
  type GroupRecord,
  type Progress,
  parseProgress,
  type ScriptStage,
  type Start,
  stageSchema,
  stateFiles
} from '../../jobs/records.ts'
import type { OptimizerSpec } from '../optimizers/index.ts'
import { MAX_MODEL_PARTS } from '../spec/options/large-models.ts'
import { STRATEGY_STATE_VERSION } from '../strategies/index.ts'
import { earlierFormatOf, hasCurrentDigest, SCRIPT_FORMAT } from './earlier-scripts.ts'
import { type FrozenValues, isFrozenValues } from './frozen-values.ts'
import { isLossScaleState, type LossScaleState } from './loss-scale.ts'

const CHECKPOINT_VERSION = 1
/** The `format` field of the manifests that this release writes. */
export const CHECKPOINT_FORMAT = `gradmesh-checkpoint/${CHECKPOINT_VERSION}`
/**
 * That field for a checkpoint with a file per part.
 *
 * A split checkpoint is a folder `checkpoints/STEP-GENERATION` with a file `part-I-of-K.safetensors` for each part, and a `manifest.json`
 * of the format `gradmesh-split-checkpoint/1`.
 */
export const SPLIT_CHECKPOINT_FORMAT = `gradmesh-split-checkpoint/${CHECKPOINT_VERSION}`

/** The strategy's entry in a checkpoint manifest. It is read from a file, so the strategy must validate it. */
export interface SavedStrategy {
  name?: string
  [key: string]: unknown
}

/** The manifest fields that depend on the strategy. An asynchronous job gives the progress of the whole job, not that of one trainer. */
export interface CheckpointExtra extends Partial<Progress>, Pick<SavedRun, 'strategy' | 'taken'> {
  generation?: number
  /** The step at which that generation began. */
  generationStart?: number
  /** For a synchronous job, the initial world size. `founders` is the stored name. */
  founders?: number
  /** For an asynchronous job, the encoded sample ledger in base64. */
  ledger?: string
  /** Whether only the passing of time has caused the checkpoint. A run folder keeps few of those. */
  timed?: true | undefined
}

/** Returns the additional manifest fields of a synchronous job. */
export function synchronousManifestFields({ generation, founders, algorithm, resume }: GroupRecord): CheckpointExtra {
  return { generation, generationStart: resume.step, founders, strategy: { name: algorithm, version: STRATEGY_STATE_VERSION } }
}

/** A checkpoint as its manifest describes it. */
export interface SavedRun {
  /** The path of the safetensors file. See {@link statePaths} for a split model. */
  state: string
  /** The number of parts of a split model. */
  parts?: number
  /** The number of trained values of an unsplit model. */
  parameters?: number
  progress: Progress
  strategy: SavedStrategy
  /** For an asynchronous job, the encoded sample ledger. */
  ledger?: Uint8Array
  /** Only a synchronous job has it. */
  initialWorldSize?: number
  /** For an asynchronous job, the samples trained so far, expressed in steps of the initial world size (see `stepsTaken`). */
  taken?: number
  /** The loss of the run's first batch, which divergence is measured against. */
  initialLoss?: number
  /** Only a run in float16 has it. */
  lossScale?: LossScaleState
  /** Only a PyTorch model has it. */
  frozenValues?: FrozenValues
  /** This field and the following ones are absent if the checkpoint was converted from a Caffe snapshot. */
  optimizer?: OptimizerSpec
  seed?: number
  /** The job that wrote the checkpoint. */
  job?: string
  /** For a script: the format of its state, if that is an earlier one. */
  earlierFormat?: number
  stage?: ScriptStage
  /** What a script had set in its attached objects before training. */
  hyperparameters?: Record<string, string>
  /** Whether the script's own seed counted, and not `seed`. */
  usesOwnSeed?: boolean
  drawnSeed?: number
  localGpus?: number
  /** The digest of the dataset. */
  data?: string
  dataUri?: string
  /** Whether the run's files were shared through the mesh. */
  isDataShared?: boolean
  /** What the files of the dataset contained. */
  contents?: DataContents
  /** The result of `preprocessingDigests` for the dataset. */
  preprocessing?: Record<string, string>
}

type StoredManifest = Omit<SavedRun, 'ledger'> &
  CheckpointExtra & {
    scriptFormat: number
    spec: Partial<Record<'data' | 'shareData' | 'ownSeed' | 'localGpus' | 'drawnSeed' | 'scriptArgs', unknown>> | null
  }

/** Returns the starting point of a job that resumes from a checkpoint. */
export function resumePointOf({ progress, initialWorldSize }: Omit<SavedRun, 'state'>): Start {
  return { ...progress, ...(initialWorldSize !== undefined && { founders: initialWorldSize }) }
}

/** Reads a checkpoint's manifest and adds the path of its tensors. It throws the same errors as {@link readManifest}. */
export async function readSavedRun(paths: { state: string; manifest: string }): Promise<SavedRun> {
  return { state: paths.state, ...(await readManifest(paths.manifest)) }
}

/** Whether the tensors of a checkpoint may be laid out differently from those of an unsplit job. */
export const isLoadedByName = ({ parts, earlierFormat }: SavedRun): boolean => parts !== undefined || earlierFormat !== undefined

/** Returns the paths of the files with a checkpoint's tensors. */
export function statePaths({ state, parts }: Pick<SavedRun, 'state' | 'parts'>): string[] {
  return parts === undefined ? [state] : stateFiles(parts).map(name => join(dirname(state), name))
}

/** @throws MalformedError if `format` is not a checkpoint format that this release reads; a manifest without one has version 1 */
function checkFormat(path: string, format: unknown): void {
  if (format === undefined) return
  const [, version] = (typeof format === 'string' && /^gradmesh-(?:split-)?checkpoint\/(\d+)$/.exec(format)) || []
  if (version === undefined) {
    throw new MalformedError(`${path} has the format ${JSON.stringify(format).slice(0, 80)}, but a checkpoint has "${CHECKPOINT_FORMAT}"`)
  }
  checkFormatVersion(`${path} (${format})`, Number(version), CHECKPOINT_VERSION)
}

/**
 * Reads a checkpoint without its tensors.
 *
 * @throws InvalidParametersError if the file is not a manifest, MalformedError if it has another format or a newer version
 */
export async function readManifest(path: string): Promise<Omit<SavedRun, 'state'>> {
  const text = await readFile(path, 'utf8')
  let manifest: unknown
  try {
    manifest = JSON.parse(text)
  } catch {
    // Invalid JSON is reported below as an invalid manifest.
  }
  const format = (manifest as { format?: unknown } | null | undefined)?.format
  checkFormat(path, format)
  const progress = parseProgress(manifest)
  if (progress === undefined) throw new InvalidParametersError(`${path} is not a valid checkpoint manifest`)
  const stored = manifest as Partial<StoredManifest>
  const { ledger, strategy, founders, taken, initialLoss, lossScale, optimizer, seed, data, preprocessing, spec } = stored
  const { parts = 0, parameters, frozenValues } = stored
  const isSplit = format === SPLIT_CHECKPOINT_FORMAT
  if (isSplit && !(Number.isInteger(parts) && parts > 0 && parts <= MAX_MODEL_PARTS)) {
    throw new InvalidParametersError(`${path} is not a valid checkpoint manifest: it does not give the number of parts`)
  }
  checkFormatVersion(`the script's state in ${path}`, stored.scriptFormat, SCRIPT_FORMAT)
  const earlierFormat = spec?.scriptArgs === undefined ? undefined : earlierFormatOf(stored.scriptFormat)
  const contents = parseContents(stored.contents)
  checkFormatVersion(`the strategy state in ${path}`, strategy?.['version'], STRATEGY_STATE_VERSION)
  return {
    progress,
    strategy: strategy ?? {},
    ...(isSplit && { parts }),
    ...(Number.isSafeInteger(parameters) && { parameters }),
    ...(typeof ledger === 'string' ? { ledger: Buffer.from(ledger, 'base64') } : {}),
    ...(Number.isSafeInteger(founders) && founders! > 0 && { initialWorldSize: founders }),
    ...(Number.isFinite(taken) && taken! >= 0 && { taken }),
    ...(Number.isFinite(initialLoss) && { initialLoss }),
    ...(isLossScaleState(lossScale) && { lossScale }),
    ...(isFrozenValues(frozenValues) && { frozenValues }),
    ...(optimizer && { optimizer }),
    ...(seed !== undefined && { seed }),
    ...(typeof stored.job === 'string' && stored.job.length <= 64 && { job: stored.job }),
    ...(Number.isSafeInteger(earlierFormat) && { earlierFormat }),
    ...(stageSchema.safeParse(stored.stage).success && { stage: stored.stage }),
    ...(stored.hyperparameters?.constructor === Object && { hyperparameters: stored.hyperparameters }),
    ...(spec?.ownSeed === true && { usesOwnSeed: true }),
    ...(Number.isSafeInteger(spec?.drawnSeed) && { drawnSeed: spec!.drawnSeed as number }),
    ...(Number.isSafeInteger(spec?.localGpus) && { localGpus: spec!.localGpus as number }),
    ...(data !== undefined && hasCurrentDigest(earlierFormat) && { data }),
    ...(typeof spec?.data === 'string' && { dataUri: spec.data }),
    ...(spec?.shareData === true && { isDataShared: true }),
    ...(contents && { contents }),
    ...(preprocessing && { preprocessing })
  }
}
