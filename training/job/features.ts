/**
 * The features of training jobs (see jobs/compatibility.ts). Each one names a field of the specification, a strategy, an optimizer,
 * a schedule or one of their settings. They are derived from the code, so a new field or strategy needs no entry here.
 */

import { PRIVATE_FOLDER_FEATURE } from '../../files/projects/index.ts'
import { REQUIREMENTS_FEATURE } from '../../jobs/python/index.ts'
import { ORIGINAL_FEATURE, SNAPSHOT_OBJECTS_FEATURE, TENSOR_PIECES_FEATURE } from '../../jobs/records.ts'
import { isPlugin, PLUGINS_FEATURE, pluginsOf } from '../names/plugins.ts'
import { type OptimizerSpec, optimizerNames, schedulePolicies, scheduleSettings, settingsOf } from '../optimizers/index.ts'
import type { JobSpec } from '../spec/spec.ts'
import { splitOf } from '../spec/split.ts'
import { strategies } from '../strategies/index.ts'
import { LOCAL_STEPS_FEATURE } from './kept-rounds.ts'
import { jobSpecSchema, storedSpec } from './records.ts'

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

/** The feature of a job that sets the grace period of `async-diloco`, which release 0.4.0 refuses. */
const GRACE_FEATURE = 'strategy:async-diloco.grace'

/** The features of every script's job since release 0.6.0 and since 0.7.0, even if it resumes a run of an earlier format. */
const SCRIPT_FORMAT_4_FEATURE = 'script:4'
const SCRIPT_FORMAT_5_FEATURE = 'script:5'
/** The feature of a script of format 6. The trainers of release 0.7.0 cannot give their samples the padding of the whole batch. */
export const SCRIPT_FORMAT_6_FEATURE = 'script:6'
/** The feature of a script of format 7. The trainers of release 0.8.0 combine logged values in other ways, and check at other steps. */
export const SCRIPT_FORMAT_7_FEATURE = 'script:7'

/** The submitting node does not load a plug-in, so it assumes that it has rounds. */
function mayKeepLocalSteps(spec: JobSpec): boolean {
  return splitOf(spec) === undefined && (isPlugin(spec.strategy) || strategies.get(spec.strategy)?.endsRounds === true)
}

/** Returns the features that this release supports and release 0.1.0 does not. */
export function supportedFeatures(): string[] {
  return beyondBaseline([
    PRIVATE_FOLDER_FEATURE,
    ORIGINAL_FEATURE,
    SNAPSHOT_OBJECTS_FEATURE,
    SCRIPT_FORMAT_4_FEATURE,
    SCRIPT_FORMAT_5_FEATURE,
    SCRIPT_FORMAT_6_FEATURE,
    SCRIPT_FORMAT_7_FEATURE,
    TENSOR_PIECES_FEATURE,
    GRACE_FEATURE,
    LOCAL_STEPS_FEATURE,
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
    ...(spec.strategy === 'async-diloco' && spec.strategyOptions?.['grace'] !== undefined ? [GRACE_FEATURE] : []),
    ...(mayKeepLocalSteps(spec) ? [LOCAL_STEPS_FEATURE] : []),
    ...(pluginsOf(spec).length > 0 ? [PLUGINS_FEATURE] : []),
    ...(spec.engine === undefined ? [] : [`engine:${spec.engine}`]),
    ...(spec.scriptArgs === undefined ? [] : [PRIVATE_FOLDER_FEATURE, ORIGINAL_FEATURE, SCRIPT_FORMAT_4_FEATURE, SCRIPT_FORMAT_5_FEATURE]),
    ...(spec.requirements === undefined ? [] : [REQUIREMENTS_FEATURE]),
    ...optimizerFeatures(spec.optimizer),
    ...withSettings(`schedule:${policy}`, givenKeys(settings))
  ])
}

function optimizerFeatures({ name, ...settings }: OptimizerSpec): string[] {
  const groups = settings.groups ?? []
  const own = isPlugin(name) ? [] : withSettings(`optimizer:${name}`, givenKeys(settings))
  return [...own, ...groups.flatMap(group => optimizerFeatures(group.optimizer))]
}
