/**
 * Loads the model of a job, which is a zoo model or a file. Files are stored with the job, so any node can train the model and the
 * submitting process may exit. To support another file type, add a {@link ModelSource} to the list in `open.ts`.
 *
 * @example
 * const folder = 'state/jobs/0a1b/model'
 * const { graph, training } = await openModel(context, folder)
 */

export { modelFileName } from '../names/model-file.ts'
export { filesOfCaffeModel } from './caffe-companions.ts'
export { downloadCaffeFiles } from './caffe-download.ts'
export { checkModel } from './check.ts'
export { describeData } from './inputs.ts'
export { type LabelEncoder, labelsFor } from './labels.ts'
export { openModel, sourceOf } from './open.ts'
export type { ModelContext, OpenedModel, TrainedState } from './source.ts'
export { readNamedWeights } from './weights.ts'
