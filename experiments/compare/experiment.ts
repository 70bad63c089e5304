import { readFileSync } from 'node:fs'
import { basename, resolve } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { parse } from 'yaml'
import { decodeText, InvalidParametersError, MAX_TRAINERS } from '../../common/index.ts'
import { withPreset } from '../../datasets/index.ts'
import { isPlugin, pluginName } from '../../training/names/plugins.ts'
import { isScriptName } from '../../training/names/pytorch.ts'
import { loadPlugins, needsPytorch } from '../../training/plugins/index.ts'
import { type OptimizerSpec, parseOptimizer } from '../../training/spec/index.ts'
import { checkBackupWorkers, parseDelay, parseNetwork, strategyNamed } from '../simulator/index.ts'
import { presets } from './presets.ts'
import { environmentOf } from './runs.ts'
import {
  checkKeys,
  isRecord,
  isValue,
  parseArguments,
  parseChurnSetting,
  parseConditions,
  parseScore,
  parseVary,
  withVaried
} from './settings.ts'
import { experimentDefaults, type Subject, scriptKeys, subjectOf } from './subject.ts'
import type { Experiment, ExperimentSettings, Target, Variant } from './types.ts'

const variantKeys = ['strategy', 'label', 'options', 'trainers', 'batch', 'samples', 'lr', 'optimizer', 'args', 'vary', 'balance']
const MAX_BATCH = 1_000_000
const MAX_SAMPLES = 1_000_000_000

/** The keys of an experiment file. {@link Experiment} and docs/research/compare.md describe them. */
const experimentKeys = [
  ...Object.keys(experimentDefaults),
  ...['strategies', 'conditions', 'links', 'arithmetic', 'churn', 'testSamples', 'vary', 'baselines', 'workerSize'],
  ...['decay', 'resetOptimizerEvery'],
  ...scriptKeys
]

/** Returns the contents of an experiment file from which {@link experimentOf} makes the same experiment. */
export function settingsOf(experiment: Experiment): object {
  return Object.fromEntries(Object.entries(experiment).filter(([key]) => !(key in subjectOf(experiment).decided)))
}

/**
 * Reads an experiment from a YAML file or a preset, applies the overrides, and fills in the defaults.
 *
 * @param source - `cwd` is the base of a relative `file`
 * @throws InvalidParametersError that names the invalid setting
 */
export function loadExperiment(
  source: { file: string; cwd?: string } | { preset: string },
  overrides: Partial<ExperimentSettings> = {}
): Experiment {
  const settings = 'file' in source ? readExperimentFile(source.file, source.cwd) : presetSettings(source.preset)
  const scores = [settings['score'], overrides.score].map(score => (typeof score === 'string' ? { name: score } : score))
  const score = scores.every(isRecord) ? { score: { ...scores[0], ...scores[1] } } : {}
  const vary = isRecord(settings['vary']) ? { vary: { ...settings['vary'], ...overrides.vary } } : {}
  return experimentOf({ ...settings, ...defined(overrides), ...score, ...vary }, 'file' in source ? source.file : `preset ${source.preset}`)
}

function presetSettings(name: string): Record<string, unknown> {
  if (Object.hasOwn(presets, name)) return presets[name].settings
  throw new InvalidParametersError(`there is no preset '${name.slice(0, 60)}'; choose one of ${Object.keys(presets).join(', ')}`)
}

function readExperimentFile(file: string, cwd = '.'): Record<string, unknown> {
  let text: string
  try {
    text = decodeText(readFileSync(resolve(cwd, file)))
  } catch (error) {
    throw new InvalidParametersError(`the experiment ${file} cannot be read: ${(error as Error).message}`)
  }
  return parseExperimentFile(text, file)
}

const defined = (settings: object) => Object.fromEntries(Object.entries(settings).filter(([, value]) => value !== undefined))

/** Parses an experiment file and checks its keys. @param name - the file's name in error messages @throws InvalidParametersError */
export function parseExperimentFile(text: string, name: string): Record<string, unknown> {
  let content: unknown
  try {
    content = parse(text, { maxAliasCount: 50 })
  } catch (error) {
    throw new InvalidParametersError(`${name} is not valid YAML: ${(error as Error).message.split('\n')[0]}`)
  }
  if (!isRecord(content)) throw new InvalidParametersError(`${name} must be a mapping with keys such as strategies, seeds and delays`)
  checkKeys(content, experimentKeys, name)
  return content
}

/**
 * Validates the settings of an experiment and fills in the defaults.
 *
 * @param settings - the contents of a file or preset, overridden by flags
 * @param name - the experiment's name in error messages
 * @throws InvalidParametersError that names the invalid setting
 */
export function experimentOf(settings: Record<string, unknown>, name: string): Experiment {
  checkKeys(settings, experimentKeys, name)
  const given = defined(settings)
  const subject = subjectOf(given)
  checkKeysApply(given, subject, name)
  const conditions = given['conditions'] === undefined ? undefined : parseConditions(given['conditions'], name)
  const s: Record<string, unknown> = {
    ...experimentDefaults,
    ...subject.defaults,
    ...(given['script'] !== undefined && {
      name: basename(String(given['script']), '.py')
        .replace(/^-m /, '')
        .replace(/[^\w.-]/g, '_')
        .slice(0, 60)
    }),
    ...(conditions && { delays: Object.keys(conditions) }),
    ...given
  }
  const invalid = (key: string, must: string) =>
    new InvalidParametersError(`${name}: '${key}' must be ${must}, not ${JSON.stringify(s[key])?.slice(0, 100)}`)
  const text = (key: string, max = 500): string => {
    if (typeof s[key] !== 'string' || (s[key] as string).length > max) throw invalid(key, `a string of at most ${max} characters`)
    return s[key] as string
  }
  const integer = (key: string, min: number, max: number): number => {
    if (!Number.isInteger(s[key]) || (s[key] as number) < min || (s[key] as number) > max)
      throw invalid(key, `a whole number from ${min} to ${max}`)
    return s[key] as number
  }
  const positive = (key: string): number => {
    if (typeof s[key] !== 'number' || !((s[key] as number) > 0 && (s[key] as number) < Number.POSITIVE_INFINITY))
      throw invalid(key, 'a number above 0')
    return s[key] as number
  }
  const numbers = (key: string, what: string, check: (x: number) => boolean): number[] => {
    const list = s[key]
    if (!Array.isArray(list) || list.length > 1000 || !list.every(x => typeof x === 'number' && check(x)))
      throw invalid(key, `a list of ${what}`)
    return [...new Set(list as number[])]
  }
  const mode = s['mode']
  if (mode !== 'simulated' && mode !== 'real') throw invalid('mode', 'simulated or real')
  const metric = s['metric'] as Experiment['metric']
  if (!subject.metrics.includes(metric)) throw invalid('metric', `${subject.metrics.slice(0, -1).join(', ')} or ${subject.metrics.at(-1)}`)
  const seeds =
    typeof s['seeds'] === 'number'
      ? Array.from({ length: integer('seeds', 1, 1000) }, (_, i) => i + 1)
      : numbers('seeds', 'non-negative integers', x => Number.isSafeInteger(x) && x >= 0)
  if (seeds.length === 0) throw invalid('seeds', 'a list of at least one seed')
  const delays = s['delays']
  if (!Array.isArray(delays) || delays.length === 0 || delays.length > 20) throw invalid('delays', 'a list of 1 to 20 delay models')
  parseNetwork(text('network'))
  const experiment: Experiment = {
    name: text('name', 60),
    title: text('title') || text('name'),
    question: text('question', 2000),
    mode,
    model: text('model'),
    // Simulated runs read the data as the jobs of real runs do.
    data: subject.readsData ? withPreset(text('data')) : '',
    trainers: integer('trainers', 1, MAX_TRAINERS),
    batch: integer('batch', 1, MAX_BATCH),
    samples: integer('samples', 1, MAX_SAMPLES),
    strategies: withVaried(variants(s['strategies'], subject, name), parseVary(s['vary'] ?? {}, name), subject, name),
    delays: [...new Set(delays.map(String))],
    seeds,
    lr: subject.takesRate ? positive('lr') : 0,
    optimizer: optimizer(s['optimizer'], name),
    metric,
    tune: s['tune'] === true,
    grid: numbers('grid', 'learning rates above 0', x => x > 0 && Number.isFinite(x)).sort((a, b) => a - b),
    tuneSeeds: numbers('tuneSeeds', 'non-negative integers', x => Number.isSafeInteger(x) && x >= 0),
    network: text('network'),
    computeMs: 'computeMs' in subject.defaults && s['computeMs'] === 0 ? 0 : positive('computeMs'),
    target: target(s['target'], name),
    evaluations: integer('evaluations', 2, 1000)
  }
  if (typeof s['tune'] !== 'boolean') throw invalid('tune', 'true or false')
  const varies = experiment.strategies.some(variant => variant.vary !== undefined)
  experiment.tune ||= varies
  if (given['script'] !== undefined) {
    Object.assign(experiment, { script: text('script', 4096), args: parseArguments(s['args'] ?? [], name) })
    if (s['project'] !== undefined) experiment.project = text('project', 4096)
    if (typeof (s['sameWeights'] ?? false) !== 'boolean') throw invalid('sameWeights', 'true or false')
    if (s['sameWeights']) experiment.sameWeights = true
    if (s['score'] !== undefined) experiment.score = parseScore(s['score'], name)
    if (!isScriptName(experiment.script!)) throw invalid('script', 'a Python file')
    if (experiment.tune && !varies)
      throw new InvalidParametersError(`${name}: tuning a script needs the values to try, such as --vary lr=0.001,0.003,0.01`)
    if (metric === 'time' && experiment.score?.target === undefined)
      throw new InvalidParametersError(`${name}: the metric time needs a target, such as score: { name: val_loss, target: 1.5 }`)
  } else if (experiment.tune && experiment.grid.length === 0) throw invalid('grid', 'a list of at least one learning rate when tuning')
  if (experiment.tune && experiment.tuneSeeds.length === 0) throw invalid('tuneSeeds', 'a list of at least one seed when tuning')
  if (experiment.tune && /[?&]validation=/.test(experiment.data)) {
    throw new InvalidParametersError(
      `${name}: 'data' has validation=, so the same samples would be used for tuning and for the results; remove it, because tuning holds out its own samples`
    )
  }
  if (!/^[\w.-]+$/.test(experiment.name)) throw invalid('name', "made of letters, digits, '.', '_' and '-'")
  const shared = experiment.tuneSeeds.find(seed => seeds.includes(seed))
  if (shared !== undefined) {
    throw new InvalidParametersError(
      `${name}: seed ${shared} is in both seeds and tuneSeeds, which would bias the results; remove it from one of them`
    )
  }
  for (const { strategy, options, trainers } of experiment.strategies)
    checkBackupWorkers(strategy, options, trainers ?? experiment.trainers)
  if (s['arithmetic'] !== undefined) experiment.arithmetic = positive('arithmetic')
  if (s['testSamples'] !== undefined) experiment.testSamples = integer('testSamples', 1, 100_000_000)
  if (s['decay'] !== undefined && s['decay'] !== 0) experiment.decay = positive('decay')
  if ((experiment.decay ?? 0) > 1) throw invalid('decay', 'a share of the samples, from 0 to 1')
  if (s['resetOptimizerEvery'] !== undefined) experiment.resetOptimizerEvery = integer('resetOptimizerEvery', 1, MAX_SAMPLES)
  if (s['links'] !== undefined) experiment.links = text('links')
  if (s['churn'] !== undefined) experiment.churn = parseChurnSetting(s['churn'], name)
  if (conditions !== undefined) experiment.conditions = conditions
  if (s['baselines'] !== undefined && typeof s['baselines'] !== 'boolean') throw invalid('baselines', 'true or false')
  if (s['baselines'] === false) experiment.baselines = false
  if (s['workerSize'] !== undefined && s['workerSize'] !== 1) experiment.workerSize = integer('workerSize', 1, MAX_TRAINERS)
  checkWorkers(experiment, name)
  checkDelays(experiment, name)
  return experiment
}

function checkKeysApply(given: Record<string, unknown>, subject: Subject, name: string): void {
  const misplaced = subject.refused.find(key => key in given)
  if (misplaced !== undefined) throw new InvalidParametersError(`${name}: '${misplaced}' applies only to a script`)
  const [decided] = Object.entries(subject.decided).find(([key, value]) => key in given && !isDeepStrictEqual(given[key], value)) ?? []
  if (decided === undefined) return
  const advice = decided === 'target' ? 'give its score a target, as with --target' : 'remove it, and give the script an argument after --'
  throw new InvalidParametersError(`${name}: '${decided}' does not apply to a script; ${advice}`)
}

function checkWorkers({ workerSize, mode, strategies, trainers: all }: Experiment, name: string): void {
  if (workerSize === undefined) return
  if (mode === 'real') throw new InvalidParametersError(`${name}: 'workerSize' applies only to simulated runs; remove it for real runs`)
  for (const { label, trainers = all, balance, options } of strategies) {
    if (trainers % workerSize !== 0)
      throw new InvalidParametersError(
        `${name}: the ${trainers} trainers of '${label}' must be a multiple of 'workerSize', which is ${workerSize}`
      )
    if (balance || Number(options['backup-workers']) > 0)
      throw new InvalidParametersError(
        `${name}: 'workerSize' cannot be combined with balancing or backup workers, as in '${label}'; remove one`
      )
  }
}

function checkDelays(experiment: Experiment, name: string): void {
  for (const { delay } of experiment.delays.map(entry => environmentOf(experiment, entry))) {
    const { model } = parseDelay(delay)
    if (experiment.mode === 'simulated' || model === 'constant' || model === 'straggler') continue
    throw new InvalidParametersError(
      `${name}: real runs support only the delay models constant and straggler:FACTOR, not '${delay}'; use a simulated run instead`
    )
  }
  if (experiment.mode === 'real' && Object.values(experiment.conditions ?? {}).some(({ network }) => network !== undefined))
    throw new InvalidParametersError(`${name}: real runs use the network that they find, so a condition cannot have 'network'`)
}

function variants(value: unknown, subject: Subject, name: string): Variant[] {
  if (!Array.isArray(value) || value.length === 0 || value.length > 40) {
    throw new InvalidParametersError(`${name}: 'strategies' must be a list of 1 to 40 strategies, such as [allreduce, gossip]`)
  }
  const list = value.map((entry): Variant => {
    const record: Record<string, unknown> = typeof entry === 'string' ? { strategy: entry } : isRecord(entry) ? entry : {}
    checkKeys(record, variantKeys, `${name}, strategies`)
    checkKeysApply(defined(record), subject, `${name}, strategies`)
    const { strategy, label, options = {}, trainers, batch, samples, lr, args, vary, balance = false } = record
    if (typeof strategy !== 'string')
      throw new InvalidParametersError(`${name}: each entry of 'strategies' must be a name or { strategy: NAME, … }`)
    if (!isRecord(options) || !Object.values(options).every(isValue)) {
      throw new InvalidParametersError(`${name}: 'options' of strategy '${strategy}' must map names to strings, numbers or booleans`)
    }
    loadPlugins({ strategy, options })
    strategyNamed(strategy).create(options)
    if (strategyNamed(strategy).pythonRule !== undefined && !subject.needsPytorch) throw new InvalidParametersError(needsPytorch(strategy))
    for (const [key, max] of Object.entries({ trainers: MAX_TRAINERS, batch: MAX_BATCH, samples: MAX_SAMPLES })) {
      const size = record[key]
      if (size !== undefined && !(Number.isInteger(size) && (size as number) >= 1 && (size as number) <= max))
        throw new InvalidParametersError(`${name}: '${key}' of strategy '${strategy}' must be a whole number from 1 to ${max}`)
    }
    if (lr !== undefined && !(typeof lr === 'number' && lr > 0)) {
      throw new InvalidParametersError(`${name}: 'lr' of strategy '${strategy}' must be a number above 0`)
    }
    if (typeof balance !== 'boolean') throw new InvalidParametersError(`${name}: 'balance' of strategy '${strategy}' must be true or false`)
    return {
      label: typeof label === 'string' ? label.slice(0, 60) : labelOf(strategy, options as Variant['options'], balance),
      strategy,
      options: options as Variant['options'],
      ...(balance && { balance }),
      ...defined({ trainers, batch, samples, lr }),
      ...(args === undefined ? {} : { args: parseArguments(args, name) }),
      ...(vary === undefined ? {} : { vary: parseVary(vary, name) }),
      ...(record['optimizer'] === undefined ? {} : { optimizer: optimizer(record['optimizer'], name) })
    }
  })
  const duplicate = list.find((c, i) => list.findIndex(other => other.label === c.label) !== i)
  if (duplicate !== undefined)
    throw new InvalidParametersError(`${name}: two strategies are called '${duplicate.label}'; give each a unique label`)
  return list
}

function labelOf(strategy: string, options: Variant['options'], balance: boolean): string {
  const text = Object.entries(options).map(([key, value]) => `${key}=${value}`)
  return [...(balance ? ['balanced'] : []), isPlugin(strategy) ? pluginName(strategy) : strategy, ...text].join(' ').slice(0, 60)
}

function optimizer(value: unknown, name: string): OptimizerSpec {
  try {
    const optimizer = parseOptimizer(value)
    loadPlugins({ optimizer })
    return optimizer
  } catch (error) {
    throw new InvalidParametersError(`${name}: ${(error as Error).message}`)
  }
}

function target(value: unknown, name: string): Target {
  const record = isRecord(value) ? value : {}
  const [key, ...more] = Object.keys(record)
  const goal = record[key ?? '']
  const valid = more.length === 0 && typeof goal === 'number' && goal > 0
  if (valid && key === 'loss') return { loss: goal }
  if (valid && key === 'accuracy' && goal <= 1) return { accuracy: goal }
  throw new InvalidParametersError(
    `${name}: 'target' must be { loss: 0.5 } or { accuracy: 0.9 }, not ${JSON.stringify(value)?.slice(0, 100)}`
  )
}
