import { readFile } from 'node:fs/promises'
import { checkFormatVersion, InvalidParametersError, MalformedError } from '../../../common/index.ts'
import { type GroupRecord, type Progress, parseProgress, type Start } from '../job/records.ts'
import type { OptimizerSpec } from '../optimizers/index.ts'
import { STRATEGY_STATE_VERSION } from '../strategies/index.ts'

const CHECKPOINT_VERSION = 1
/** The `format` field of the manifests that this release writes. */
export const CHECKPOINT_FORMAT = `gradmesh-checkpoint/${CHECKPOINT_VERSION}`

/** What a checkpoint's manifest says of the strategy that wrote it; from a file, so the strategy checks it. */
export interface SavedStrategy {
  name?: string
  [key: string]: unknown
}

/** What a checkpoint's manifest says besides what every run knows. */
export interface CheckpointExtra {
  /** Of an asynchronous job, as it stands and not as one trainer counts. */
  step?: number
  epoch?: number
  position?: number
  /** Of an asynchronous job: see {@link stepsTaken}. */
  taken?: number
  generation?: number
  /** Of a synchronous job: trainers it began with. */
  founders?: number
  strategy: SavedStrategy
  /** Samples that count, of an asynchronous job, in base64. */
  ledger?: string
}

/** What a synchronous job saves beside its run. */
export function extraOf({ generation, founders, algorithm }: GroupRecord): CheckpointExtra {
  return { generation, founders, strategy: { name: algorithm, version: STRATEGY_STATE_VERSION } }
}

/** A checkpoint, as its manifest tells. */
export interface SavedRun {
  /** Path of its tensors. */
  state: string
  progress: Progress
  strategy: SavedStrategy
  /** Of an asynchronous job: which samples are trained, encoded. */
  ledger?: Uint8Array
  founders?: number
  /** Of an asynchronous job: see {@link stepsTaken}. */
  taken?: number
  /** The rest is absent where the checkpoint was made of another program's snapshot. */
  optimizer?: OptimizerSpec
  seed?: number
  /** Digest of the data. */
  data?: string
}

/** Where a job begins that goes on from a checkpoint. */
export function startOf({ progress, founders }: Pick<SavedRun, 'progress' | 'founders'>): Start {
  return { ...progress, ...(founders !== undefined && { founders }) }
}

/** @throws InvalidParametersError when the manifest is none */
export async function readSavedRun(paths: { state: string; manifest: string }): Promise<SavedRun> {
  return { state: paths.state, ...(await readManifest(paths.manifest)) }
}

/** @throws MalformedError if `format` is not a checkpoint format that this release reads; a manifest without one has version 1 */
function checkFormat(path: string, format: unknown): void {
  if (format === undefined) return
  const [, version] = (typeof format === 'string' && /^gradmesh-checkpoint\/(\d+)$/.exec(format)) || []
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
    // said below
  }
  checkFormat(path, (manifest as { format?: unknown } | null | undefined)?.format)
  const progress = parseProgress(manifest)
  if (progress === undefined) throw new InvalidParametersError(`${path} is no checkpoint's manifest`)
  const { ledger, strategy, founders, taken, optimizer, seed, data } = manifest as Partial<Omit<SavedRun, 'ledger'>> & { ledger?: unknown }
  checkFormatVersion(`the strategy state in ${path}`, strategy?.['version'], STRATEGY_STATE_VERSION)
  return {
    progress,
    strategy: strategy ?? {},
    ...(typeof ledger === 'string' ? { ledger: Buffer.from(ledger, 'base64') } : {}),
    ...(Number.isSafeInteger(founders) && founders! > 0 && { founders }),
    ...(Number.isFinite(taken) && taken! >= 0 && { taken }),
    ...(optimizer && { optimizer }),
    ...(seed !== undefined && { seed }),
    ...(data !== undefined && { data })
  }
}
