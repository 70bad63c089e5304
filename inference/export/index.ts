/** Converts a trained model into the files that other programs load. */

export { writeFileAt } from '../output-file.ts'
export { openTrainedModel, recoverDescription } from '../trained-model.ts'
export { stateDict } from './state-dict.ts'
export { withPreprocessing } from './with-preprocessing.ts'
