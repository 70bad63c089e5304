/**
 * Declares the options that describe a training job. A new option needs a declaration in this folder and the code that reads it. The flag,
 * the library's option, the key of a configuration file, the stored field and its feature all follow from the declaration.
 */

import { boundaryOptions } from '../../../files/projects/options.ts'
import { queueOptions } from '../../../jobs/options.ts'
import { dataOptions } from './data.ts'
import { largeModelOptions } from './large-models.ts'
import { fineTuningOptions, modelOptions } from './model.ts'
import { computeOptions, lengthOptions, progressOptions, strategyOptions } from './training.ts'
import { optimizerOptions, scheduleOptions } from './update.ts'

export { DATA_HELP, dataOptions, readingOptions } from './data.ts'
export { DEFAULT_BATCH, MAX_EPOCHS } from './training.ts'

export const jobOptions = {
  ...modelOptions,
  ...dataOptions,
  ...lengthOptions,
  ...optimizerOptions,
  ...scheduleOptions,
  ...fineTuningOptions,
  ...strategyOptions,
  ...computeOptions,
  ...largeModelOptions,
  ...boundaryOptions,
  ...progressOptions,
  ...queueOptions
}
