/**
 * @packageDocumentation
 *
 * Datasets: file formats, synthetic data, the sample order of each epoch, and the division of a step's samples among ranks. Files are
 * treated as untrusted: sizes are checked before memory is allocated, and paths must stay inside the node's data roots.
 *
 * A storage lists files and reads byte ranges, and a format reads records from them. The data's plan chooses the splits, the columns and
 * the preprocessing. It depends only on the files and the URI, so every node arrives at the same one. An encoding turns fields into
 * tensors, and the loader runs all this ahead of the trainer.
 *
 * @example
 * import { openDataset, sampleOrder, stepSlice } from './datasets/index.ts'
 *
 * const digits = await openDataset('digits?train=1000&test=100')
 * const order = sampleOrder(digits.train.count, 'job seed', 0)
 * const { start, end } = stepSlice({ count: order.length, position: 0, world: 2, rank: 1, batch: 64 })
 * const data = new Float32Array(64 * 28 * 28)
 * const labels = new Int32Array(64)
 * digits.train.read(order.subarray(start, end), data, labels)
 */

export { hannWindow, MIN_POWER, melFilters, RANGE_DB } from './audio/mel.ts'
export { DEFAULT_INPUT, fromBasic } from './basic-dataset.ts'
export { namesLocations } from './built-in.ts'
export { checkTestedData, type DataChange, findDataChange, resplitWarning, withResplit } from './changed-data.ts'
export { parseContents } from './contents.ts'
export { SPLIT_OPTIONS } from './described-uri.ts'
export { DESCRIPTION_FILE, DESCRIPTION_KEY, describeDataset, parseDescription, preprocessingDigests } from './description.ts'
export type { ArraySettings } from './encodings/array.ts'
export { readsSound } from './encodings/audio.ts'
export { type AudioSettings, audioOptions } from './encodings/audio-settings.ts'
export { type CellRules, cellRules, cleanText, NO_ELEMENT, spellingsOf } from './encodings/cleaning.ts'
export { SECONDS_PER_DAY } from './encodings/date-text.ts'
export type { DateColumn } from './encodings/dates.ts'
export type { ImageSettings } from './encodings/image-settings.ts'
export type { TargetScaling } from './encodings/labels.ts'
export { type CategoryColumn, columnWidth, type TableColumn, type TableSettings } from './encodings/table.ts'
export { EpochOrders } from './epoch-orders.ts'
export { describeImageModel, describeTextModel, type ModelLabels } from './given-description.ts'
export { type Loader, type LoaderOptions, openInBackground, openLoader } from './loader/loader.ts'
export type { BatchRange } from './loader/messages.ts'
export { datasetNames, openDataset } from './open.ts'
export { MAX_SAMPLES, sampleOrder } from './order.ts'
export { withPreset } from './presets/preset.ts'
export { previewImages } from './preview.ts'
export { cleaningOf } from './records/plan-cleaning.ts'
export { tableRulesOf, withRulesOf } from './records/table-rules.ts'
export { COLOUR_SCALE, GREY_SCALING, sampleSize } from './splits.ts'
export { type Positions, type StepQuery, type StepSlice, stepSlice, stepsPerEpoch } from './steps.ts'
export { acquireHostLock, tryHostLock } from './storage/host-lock.ts'
export { createStorage, parseSize } from './storage/index.ts'
export type { FileEntry, StorageOptions } from './storage/types.ts'
export { type DataSummary, isStandardized, measureSplit, type SplitStatistics, summarize } from './summary.ts'
export { shapes32Classes } from './synthetic/shapes32.ts'
export type * from './types.ts'
export { joinUri, parseUri, withOptions } from './uri.ts'
