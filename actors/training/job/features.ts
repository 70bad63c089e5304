/**
 * The features of training jobs (see actors/jobs/compatibility.ts). Each one names a field of the specification, a strategy, an optimizer,
 * a schedule or one of their settings. They are derived from the code, so a new field or strategy needs no entry here.
 */

import { PRIVATE_FOLDER_FEATURE, REQUIREMENTS_FEATURE } from '../../projects/index.ts'
import { isKerasFile, PYTORCH_ENGINE } from '../engines/pytorch/names.ts'
import { isSafetensors } from '../model/file-name.ts'
import { type OptimizerSpec, optimizerNames, schedulePolicies, scheduleSettings, settingsOf } from '../optimizers/index.ts'
import { isPlugin, PLUGINS_FEATURE, pluginsOf } from '../plugins/references.ts'
import { strategies } from '../strategies/index.ts'
import { jobSpecSchema, storedSpec } from './records.ts'
import type { JobSpec } from './spec.ts'

const named = (kind: string, names: string): string[] => names.split(' ').map(name => `${kind}:${name}`)
const withSettings = (name: string, settings: readonly string[]): string[] => [name, ...settings.map(setting => `${name}.${setting}`)]
const givenKeys = (value: object): string[] => Object.entries(value).flatMap(([key, given]) => (given === undefined ? [] : [key]))

/** The features of release 0.1.0. This list never changes. */
const BASELINE: ReadonlySet<string> = new Set([
  ...named('field', 'model loss weights freeze data strategy strategyOptions trainers priority slice where after epochs steps batch'),
  ...named('field', 'globalBatch lr accumulate optimizer schedule seed onSplit wait logEvery scaleLr checkpointEvery evaluateEvery'),
  ...named('field', 'evaluateFirst evaluateSamples resume name'),
  ...named('strategy', 'allreduce local-sgd bmuf slowmo diloco gossip gosgd sgp osgp ad-psgd d-psgd moshpit noloco softsync downpour'),
  ...named('strategy', 'fasgd dc-asgd ssp easgd eamsgd'),
  ...Object.entries({
    sgd: 'form momentum nesterov',
    adagrad: 'epsilon',
    adadelta: 'rho epsilon',
    rmsprop: 'rho epsilon momentum',
    adam: 'beta1 beta2 epsilon form',
    adamw: 'beta1 beta2 epsilon form',
    lars: 'trust momentum nesterov epsilon',
    lamb: 'beta1 beta2 epsilon'
  }).flatMap(([name, settings]) => withSettings(`optimizer:${name}`, `${settings} weightDecay l1 clipNorm groups`.split(' '))),
  ...Object.entries({
    fixed: [],
    step: ['gamma', 'stepSize'],
    multistep: ['gamma', 'stepValues'],
    exp: ['gamma'],
    inv: ['gamma', 'power'],
    poly: ['power', 'maxSteps'],
    sigmoid: ['gamma', 'stepSize'],
    cosine: ['maxSteps', 'min']
  }).flatMap(([policy, settings]) => withSettings(`schedule:${policy}`, settings))
])

function beyondBaseline(features: readonly string[]): string[] {
  return [...new Set(features)].filter(feature => !BASELINE.has(feature)).sort()
}

/** The feature of a job whose data release 0.1.0 cannot read, or would read differently. */
export const NEW_DATA_FEATURE = 'data:2'

/** The feature of a job whose data URI has the option `preset`. */
export const DATA_PRESET_FEATURE = 'data:preset'

/** The feature of a job whose table release 0.2.0 cannot read, or would read differently. */
export const NEW_TABLES_FEATURE = 'tables:2'

/** The feature of a job whose data release 0.3.0 cannot read, or would read differently. */
export const DATA_RULES_FEATURE = 'tables:3'

/** The feature of a job whose ONNX file release 0.1.0 cannot train, or would read differently. */
export const NEW_ONNX_FEATURE = 'onnx:2'

/** The feature of a job whose ONNX model runs in micro-batches of the size for which it was exported. */
export const FIXED_BATCH_FEATURE = 'onnx:fixed-batch'

/** The feature of a PyTorch job whose trainers follow what was found out about its module at submission, which release 0.2.0 ignores. */
export const PYTORCH_FINDINGS_FEATURE = 'pytorch:2'

/** The feature of a script that its first trainer checks and whose state may grow, which release 0.3.0 cannot run. */
export const SCRIPT_FEATURE = 'script:2'

/** The feature of a job that trains or applies a Keras model, which release 0.2.0 cannot load. */
export const KERAS_FEATURE = 'model:keras'

/** The feature of a job that applies the model of a script's run, which release 0.3.0 cannot build. */
export const ARCHITECTURE_FEATURE = 'model:architecture'

/** The feature of a job that resumes from the checkpoint of a split model, which release 0.2.0 cannot read. */
export const SPLIT_CHECKPOINT_FEATURE = 'checkpoint:split'

/** The feature of a split job that keeps its best model, which release 0.3.0 cannot do. */
const SPLIT_BEST_FEATURE = 'best:split'

/** The feature of a job whose owners drop stale gradients, which release 0.3.0 refuses. */
const MAX_STALENESS_FEATURE = 'strategy-option:max-staleness'

/** The feature of a job with initial weights in a safetensors file, which release 0.1.0 would ignore. */
const SAFETENSORS_FEATURE = 'weights:safetensors'

/** The feature of a job whose data has an `hdfs://` URL, which release 0.2.0 refuses. */
const HDFS_FEATURE = 'storage:hdfs'

/** Returns the features that a node needs to reach the data at this URI, or the test data among its options. */
export function storageFeatures(uri: string): string[] {
  return /\bhdfs:\/\//i.test(uri) ? [HDFS_FEATURE] : []
}

/** Returns the features that this release supports and release 0.1.0 does not. */
export function supportedFeatures(): string[] {
  return beyondBaseline([
    NEW_DATA_FEATURE,
    DATA_PRESET_FEATURE,
    NEW_TABLES_FEATURE,
    DATA_RULES_FEATURE,
    NEW_ONNX_FEATURE,
    PYTORCH_FINDINGS_FEATURE,
    SCRIPT_FEATURE,
    PRIVATE_FOLDER_FEATURE,
    KERAS_FEATURE,
    ARCHITECTURE_FEATURE,
    FIXED_BATCH_FEATURE,
    SAFETENSORS_FEATURE,
    HDFS_FEATURE,
    SPLIT_CHECKPOINT_FEATURE,
    SPLIT_BEST_FEATURE,
    MAX_STALENESS_FEATURE,
    ...Object.keys(jobSpecSchema.shape).map(field => `field:${field}`),
    ...[...strategies.keys()].map(name => `strategy:${name}`),
    ...optimizerNames.flatMap(name => withSettings(`optimizer:${name}`, settingsOf(name))),
    ...schedulePolicies.flatMap(policy => withSettings(`schedule:${policy}`, scheduleSettings(policy).all))
  ])
}

/** Returns the features that a job needs and release 0.1.0 does not support. */
export function requiredFeatures(spec: JobSpec): string[] {
  const { policy, warmUp: _, ...settings } = spec.schedule
  return beyondBaseline([
    ...givenKeys(storedSpec(spec)).map(field => `field:${field}`),
    ...(isPlugin(spec.strategy) ? [] : [`strategy:${spec.strategy}`]),
    ...(spec.strategyOptions?.['max-staleness'] === undefined ? [] : [MAX_STALENESS_FEATURE]),
    ...(pluginsOf(spec).length > 0 ? [PLUGINS_FEATURE] : []),
    ...(spec.engine === undefined ? [] : [`engine:${spec.engine}`]),
    ...(spec.engine === PYTORCH_ENGINE && isKerasFile(spec.model) ? [KERAS_FEATURE] : []),
    ...(spec.scriptArgs === undefined ? [] : [SCRIPT_FEATURE, PRIVATE_FOLDER_FEATURE]),
    ...(spec.keepBest !== undefined && (spec.shard ?? spec.pipeline) !== undefined ? [SPLIT_BEST_FEATURE] : []),
    ...(spec.requirements === undefined ? [] : [REQUIREMENTS_FEATURE]),
    ...(isSafetensors(spec.weights) ? [SAFETENSORS_FEATURE] : []),
    ...storageFeatures(spec.data),
    ...optimizerFeatures(spec.optimizer),
    ...withSettings(`schedule:${policy}`, givenKeys(settings))
  ])
}

function optimizerFeatures({ name, ...settings }: OptimizerSpec): string[] {
  const groups = settings.groups ?? []
  const own = isPlugin(name) ? [] : withSettings(`optimizer:${name}`, givenKeys(settings))
  return [...own, ...groups.flatMap(group => optimizerFeatures(group.optimizer))]
}
