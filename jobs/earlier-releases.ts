// Translates what earlier releases have stored.
import type { JobResult } from './records.ts'

const named = (prefix: string, names: string): string[] => names.split(' ').map(name => prefix + name)

/**
 * The features that jobs list up to release 0.9.0. Every node has them, and no code asks for them. A node publishes them so that it can
 * read those jobs' records, and so that a node of 0.9.0 gives it work.
 */
export const RETIRED_FEATURES: readonly string[] = [
  ...named('', 'owners turns retention resources script-output share branches branch-copies last-copies machine-use store rounds:kept'),
  ...named('', 'data:2 data:preset tables:2 tables:3 storage:hdfs onnx:2 onnx:fixed-batch pytorch:2 model:keras model:architecture'),
  ...named('', 'weights:safetensors checkpoint:split best:split strategy-option:max-staleness inference:onnx-data serving:pytorch'),
  ...named('', 'deploy:2 actor-execution actor:arrays actor:gradmesh-model actor:gradmesh-task optimizer:muon'),
  ...named('optimizer:muon.', 'beta1 beta2 clipNorm epsilon groups iterations l1 momentum nesterov scaling weightDecay'),
  ...named('script:', '2 4 5 6 7 files memory private-folder snapshot-objects adapted-starts'),
  ...named('strategy:', 'async-diloco async-diloco.grace decoupled-diloco demo sparseloco streaming-diloco'),
  ...named('field:', 'balance checkpointInterval compiled cuts deterministic earlyStop engine env exchange exclude ignoreLabel'),
  ...named('field:', 'joinsAtOnce keepBest keepCheckpoints keepPadding labelSmoothing localBatchNorm lora loraAlpha loraTargets maxBatch'),
  ...named('field:', 'memory newHyperparameters ownResults ownSeed pipeline precision privateFolder project ranks recompute repeatRounds'),
  ...named('field:', 'replaceHead requirements restartEpoch scriptArgs shard share shareData shareOf skipModel stepTimeout syncBatchNorm'),
  ...named('field:', 'threads timeLimit timingOnly worker')
]

/** Those of them that a node has only if it allows requirements. */
export const RETIRED_REQUIREMENTS_FEATURES: readonly string[] = ['requirements:auto', 'requirements:origins']

/** Results of release 0.2.0 have no `testLoss`, but the loss of a job that is done is one if it has an accuracy. */
export const testLossOf = ({ testLoss, state, accuracy, loss }: JobResult): number | undefined =>
  testLoss ?? (state === 'done' && accuracy !== undefined ? loss : undefined)
