// What the records and the nodes of earlier releases need from this one. mesh/admission/releases.ts says which nodes are admitted.
import type { JobResult } from './records.ts'

/**
 * The features that every node has had since release 0.7.0. No new job requires them. A node still publishes them, because stored records
 * require them, or nodes of that release look for them.
 */
export const RETIRED_FEATURES: readonly string[] = [
  ...['owners', 'turns', 'retention', 'resources', 'script-output'],
  ...['data:2', 'data:preset', 'tables:2', 'tables:3', 'storage:hdfs'],
  ...['onnx:2', 'onnx:fixed-batch', 'pytorch:2', 'model:keras', 'model:architecture', 'weights:safetensors'],
  ...['script:2', 'script:files', 'script:memory', 'checkpoint:split', 'best:split', 'strategy-option:max-staleness'],
  ...['inference:onnx-data', 'serving:pytorch', 'branch-copies', 'last-copies', 'machine-use']
]

/** Results of release 0.2.0 have no `testLoss`, but the loss of a job that is done is one if it has an accuracy. */
export const testLossOf = ({ testLoss, state, accuracy, loss }: JobResult): number | undefined =>
  testLoss ?? (state === 'done' && accuracy !== undefined ? loss : undefined)
