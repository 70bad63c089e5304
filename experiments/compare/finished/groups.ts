/**
 * Groups finished runs by their settings. The runs of a group count as its seeds.
 *
 * The settings are the options of `mesh train` that can change what a run learns or how long it takes, the number of trainers that it had,
 * and the script's arguments. Two kinds of arguments are not settings: one whose name ends in `seed`, and one that has another text in
 * every run although the runs have different seeds or settings anyway, such as an output folder.
 */
import { basename } from 'node:path'
import { isPlugin, pluginName } from '../../../training/names/plugins.ts'
import { isDivergence, type JobSpec, resolveSpec } from '../../../training/spec/index.ts'
import { counted, shortList } from '../report/wording.ts'
import type { FinishedRun } from './run.ts'

export interface Group<Run extends FinishedRun = FinishedRun> {
  /** The strategy, and the settings in which the groups differ. */
  label: string
  runs: Run[]
}

/** The fields of a specification that are no settings, or that {@link settingsOf} reads in another way. */
const OTHER_FIELDS = new Set([
  ...['strategy', 'strategyOptions', 'balance', 'trainers', 'scriptArgs', 'seed', 'ownSeed', 'drawnSeed'],
  ...['name', 'priority', 'slice', 'timeLimit', 'where', 'exclude', 'after', 'wait', 'onSplit', 'memory', 'stepTimeout'],
  ...['checkpointEvery', 'checkpointInterval', 'keepCheckpoints', 'skipModel', 'ownResults'],
  ...['logEvery', 'resume', 'restartEpoch', 'newHyperparameters'],
  ...['project', 'privateFolder', 'shareData', 'share', 'shareOf', 'env', 'shell', 'requirements']
])
/** A run folder leaves out the options that were not given. */
const DEFAULTS = { ...resolveSpec({ globalBatch: 1 } as JobSpec), globalBatch: undefined }
/** The prefixes of the names of settings. */
const [OPTION, ARGUMENT] = ['strategy-option.', 'argument.']
const SEED = /(^|[\W_])seed$/i

type Settings = Map<string, string>

/** Returns the groups in the order of their first runs, but with plain allreduce first, because the first group is the baseline. */
export function groupsOf<Run extends FinishedRun>(runs: readonly Run[]): Group<Run>[] {
  const names = runNamesAmong(runs)
  const described = runs.map(run => ({ run, settings: without(settingsOf(run), names) }))
  const groups = [...Map.groupBy(described, ({ settings }) => keyOf(settings)).values()]
  const labelled = groups.map(own => {
    const { run, settings } = own[0]!
    // Only its own options distinguish the runs of one strategy.
    const rivals = (name: string) => described.filter(other => !name.startsWith(OPTION) || other.run.spec.strategy === run.spec.strategy)
    const differing = [...settings].filter(([name, value]) => rivals(name).some(other => other.settings.get(name) !== value))
    return { label: labelOf(run, differing), runs: own.map(({ run }) => run) }
  })
  const isPlain = ({ runs: [run] }: Group) =>
    Number(run!.spec.strategy === 'allreduce' && !run!.spec.balance && !run!.spec.strategyOptions?.['codec'])
  const distinct = labelled.map((group, i) =>
    labelled.findIndex(({ label }) => label === group.label) === i ? group : { ...group, label: `${group.label} (${group.runs[0]!.name})` }
  )
  return distinct.sort((a, b) => isPlain(b) - isPlain(a))
}

/** Returns what decides a run's random numbers. */
export function seedOf(run: FinishedRun): string {
  const own = [...argumentsOf(run)].filter(([name]) => SEED.test(name)).map(([, value]) => value)
  return [run.spec.ownSeed ? 'own' : run.spec.seed, ...own].join(' ')
}

/** Returns the differences between runs that a reader of the labels could overlook. */
export function warningsOf(groups: readonly Group[]): string[] {
  const runs = groups.flatMap(group => group.runs)
  const differ = (of: (run: FinishedRun) => unknown) => new Set(runs.map(run => JSON.stringify(of(run)))).size > 1
  const names = runNamesAmong(runs)
  const args = [...new Set(runs.flatMap(run => [...argumentsOf(run).keys()]))].filter(
    name => !SEED.test(name) && !names.includes(ARGUMENT + name) && differ(run => argumentsOf(run).get(name))
  )
  const aspects: Record<string, (run: FinishedRun) => unknown> = {
    model: run => settingsOf(run).get('model'),
    data: run => settingsOf(run).get('data'),
    'Git commit or uncommitted changes': ({ revision }) => revision,
    'requirements, shared files or names of environment variables': ({ spec }) => [
      [spec.requirements ?? [], spec.share ?? []].flat().map(path => basename(String(path))),
      Object.keys(spec.env ?? {}).sort()
    ]
  }
  const hosts = ({ trainers }: FinishedRun) => [...new Set(trainers.map(({ host }) => host))].sort()
  const inMemory = groups.filter(group => group.runs.some(run => run.sumsInMemory)).map(({ label }) => label)
  const repeated = groups.filter(group => new Set(group.runs.map(seedOf)).size < group.runs.length).map(({ label }) => label)
  return [
    ...runs
      .filter(isUnfinished)
      .map(({ name, state }) => `the run ${name} has the state '${state}', so it is compared as far as it has got`),
    ...Object.keys(aspects)
      .filter(aspect => differ(aspects[aspect]!))
      .map(aspect => `the runs differ in their ${aspect}, so their scores may not be comparable`),
    args.length === 0
      ? ''
      : `the runs differ in the script's arguments (${shortList(args)}), so a difference may not be due to the strategy`,
    names.length === 0
      ? ''
      : `the script's arguments differ in every run (${shortList(names.map(name => name.slice(ARGUMENT.length)))}); they are taken for names, and do not separate the groups`,
    inMemory.length === 0
      ? ''
      : `the traffic of ${shortList(inMemory)} leaves out what trainers on one machine have summed in shared memory, so it is not compared`,
    differ(hosts) ? 'the runs had different machines, so their times may not be comparable' : '',
    repeated.length === 0
      ? ''
      : `some runs of ${shortList(repeated)} have the same seed, so the intervals may be too narrow; give each run another with mesh train --seed`
  ].filter(text => text !== '')
}

/** A run that has failed by diverging has a result, which its group must not lose. */
const isUnfinished = ({ state, message }: FinishedRun): boolean => state !== 'done' && !isDivergence(message)

function settingsOf(run: FinishedRun): Settings {
  const { spec } = run
  const settings: Settings = new Map()
  const add = (name: string, value: unknown): void => {
    if (typeof value !== 'object' || value === null || Array.isArray(value)) {
      // The same file may have been given from different folders.
      if (value !== undefined && value !== false)
        settings.set(name, /^(model|data|weights|strategy)$/.test(name) ? basename(String(value)) : String(value))
    } else for (const [key, inner] of Object.entries(value)) add(`${name}.${key}`, inner)
  }
  for (const name of ['strategy', 'balance'] as const) add(name, spec[name])
  for (const [name, value] of Object.entries(spec.strategyOptions ?? {})) add(OPTION + name, String(value))
  for (const [name, value] of Object.entries({ ...DEFAULTS, ...spec })) if (!OTHER_FIELDS.has(name)) add(name, value)
  for (const [name, value] of argumentsOf(run)) if (!SEED.test(name)) add(ARGUMENT + name, value)
  add('env', spec.shell?.values)
  add('trainers', run.size)
  add('state', isUnfinished(run) && run.state)
  return settings
}

/** Reads `--name value…`, `--name=value` and `name=value`. The arguments before the first flag have their positions as names. */
function argumentsOf({ spec }: FinishedRun): Settings {
  const found: Settings = new Map()
  let flag: string | undefined
  const append = (name: string, value: string) => found.set(name, `${found.get(name) ?? ''} ${value}`.trim())
  for (const [i, argument] of (spec.scriptArgs ?? []).entries()) {
    const [, name, value] = /^(-{0,2}\+*\p{L}[^=\s]*)=(.*)$/su.exec(argument) ?? []
    if (name !== undefined) append(name, value!)
    else if (/^--?\p{L}/u.test(argument)) {
      flag = argument
      append(flag, '')
    } else append(flag ?? `#${i + 1}`, argument)
  }
  return found
}

/** Returns the arguments that only name a run. */
function runNamesAmong(runs: readonly FinishedRun[]): string[] {
  const all = runs.map(settingsOf)
  const names = [...(all[0]?.keys() ?? [])].filter(name => {
    const texts = all.map(settings => settings.get(name) ?? '').filter(text => Number.isNaN(Number(text)))
    return name.startsWith(ARGUMENT) && runs.length > 1 && new Set(texts).size === runs.length
  })
  const identities = new Set(runs.map((run, i) => seedOf(run) + keyOf(without(all[i]!, names))))
  return identities.size === runs.length ? names : []
}

const without = (settings: Settings, names: readonly string[]): Settings => new Map([...settings].filter(([name]) => !names.includes(name)))

const keyOf = (settings: Settings): string => JSON.stringify([...settings].sort())

function labelOf({ spec: { strategy, balance } }: FinishedRun, differing: [string, string][]): string {
  const details = differing.flatMap(([name, value]) => {
    if (name === 'strategy' || name === 'balance') return []
    if (name === 'trainers') return `on ${counted(Number(value), 'trainer')}`
    if (name === 'state') return `(${value})`
    if (name.startsWith(`${ARGUMENT}#`)) return value
    const short = name.replace(OPTION, '').replace(ARGUMENT, '').replace(/^-+/, '')
    return value === '' || value === 'true' ? short : `${short}=${value}`
  })
  return [`${balance ? 'balanced ' : ''}${isPlugin(strategy) ? pluginName(strategy) : strategy}`, ...details].join(' ')
}
