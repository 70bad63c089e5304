// Compares the data that a model is tested on, or that a run resumes with, with the data that it was trained on.
import { InvalidParametersError } from '../common/index.ts'
import { describeChanges, parseContents } from './contents.ts'
import { differInSplit, hasOtherSplit, isTrainingData } from './described-uri.ts'
import type { DataContents, Dataset, DatasetInfo, ModelDescription } from './types.ts'
import { parseUri } from './uri.ts'

const LEAK = 'may contain samples that the model was trained on'

/** The warning for a run whose {@link DataContents.isResplit} is set. */
export const resplitWarning = `the data or its split had changed when the run was resumed, so the test split ${LEAK}; for a score that can be trusted, test on other files or start a new run`

/** What a checkpoint says about its data. */
export interface SavedData {
  /** The digest of the dataset. */
  data?: string | undefined
  dataUri?: string | undefined
  contents?: DataContents | undefined
}

/** How the data of a resumed run differs from that of its checkpoint. */
export interface DataChange {
  /** Whether the URI is the same, so that no flag brings the earlier data back. */
  isInPlace: boolean
  /** A sentence that says what has changed. */
  description: string
  /** Whether the test split is held out of the same files in another way than before. */
  isResplit: boolean
}

/**
 * Returns warnings if a model's own training data is evaluated, but is not what it was in training.
 *
 * @param mayRefuse - whether the user expects the score of the run's own test split
 * @throws InvalidParametersError if that split cannot be restored
 */
export function checkTestedData(description: ModelDescription | undefined, dataset: DatasetInfo, mayRefuse: boolean): string[] {
  const uri = parseUri(dataset.uri)
  if (description === undefined || !isTrainingData(uri, description)) return []
  if (hasOtherSplit(uri, description)) {
    const isSeparate = uri.options.some(([name]) => name === 'test-data')
    return isSeparate ? [] : [`the data is divided differently than in training, so what is tested ${LEAK}`]
  }
  const before = parseContents(description.contents)
  const changes = before && dataset.contents && describeChanges(before, dataset.contents)
  if (changes === undefined) return before?.isResplit ? [resplitWarning] : []
  const problem = fingerprintDiffers(dataset, changes)
  if (!before!.isHeldOut) return [problem]
  if (!mayRefuse) return [`${problem}, so the test split ${LEAK}`]
  throw new InvalidParametersError(
    `${problem}, so the test split ${LEAK}; restore the data, name other files with --data, or pass --split test to score it anyway`
  )
}

/** Returns how a dataset differs from the one that a checkpoint was trained on, or undefined if it has the same samples. */
export async function findDataChange(saved: SavedData, dataset: Dataset): Promise<DataChange | undefined> {
  if (saved.data === undefined) return undefined
  const [before, now] = [saved.contents, dataset.contents]
  const changes = before && now && describeChanges(before, now)
  if (changes === undefined) {
    // A server may give an identical file a new ETag, which the digest includes.
    if (before?.isComplete && before.layout !== undefined && before.layout === now?.layout) return undefined
    if (await dataset.matches(saved.data)) return undefined
  }
  const [earlier, present] = [parseUri(saved.dataUri ?? dataset.uri), parseUri(dataset.uri)]
  const isSamePlace = earlier.location === present.location
  // Other options, such as an augmentation, change the digest although the files and the splits are the same.
  const isInPlace = isSamePlace && (changes !== undefined || String(earlier.options.toSorted()) === String(present.options.toSorted()))
  const wasResplit = before?.isResplit === true && changes === undefined
  return {
    isInPlace,
    description: fingerprintDiffers(dataset, isSamePlace ? changes : undefined),
    isResplit: now?.isHeldOut === true && (wasResplit || isInPlace || (isSamePlace && differInSplit(earlier, present)))
  }
}

/** Returns the dataset as the checkpoints and the model of a run describe it. */
export function withResplit(dataset: DatasetInfo, isResplit: boolean | undefined): DatasetInfo {
  return isResplit && dataset.contents ? { ...dataset, contents: { ...dataset.contents, isResplit } } : dataset
}

function fingerprintDiffers({ uri }: DatasetInfo, changes: string | undefined): string {
  return `the fingerprint of ${parseUri(uri).location} differs from the run's${changes === undefined ? '' : ` (${changes})`}`
}
