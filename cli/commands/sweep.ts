import { basename, join, resolve } from 'node:path'
import type { Command, Option } from 'commander'
import { InvalidParametersError, MAX_SLOTS } from '../../common/index.ts'
import { dashed, integer, oneOf } from '../../common/options/index.ts'
import { counted } from '../../common/text/index.ts'
import { isRemote } from '../../datasets/locations.ts'
import type { Point } from '../../library/commands.ts'
import {
  gridPoints,
  isSeed,
  MAX_TRIALS,
  parseDimension,
  planRounds,
  prepareRun,
  randomPoints,
  withoutSeeds
} from '../../library/commands.ts'
import type { Trial } from '../../library/sweep/sweep.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { pluginsOf } from '../../training/spec/index.ts'
import { applyConfigurationFile } from '../configuration.ts'
import { type Context, runContext } from '../context.ts'
import { type DirectionFlags, directionOf } from '../direction-flags.ts'
import { nodeCommand, text } from '../options.ts'
import { codeOfScript } from '../plain-script.ts'
import { printingJobs, resumable } from '../resumable.ts'
import { ANY_SCRIPT_HELP, MODULE_FLAG } from '../script-argument.ts'
import { sharedOptions, withPoint } from '../sweep-flags.ts'
import { checkScriptTrials } from '../sweep-script.ts'
import { printingProgress, showResult } from '../terminal/sweep-view.ts'
import { chooseTarget, type TrainFlags, trainCommand, withScript } from './train.ts'

interface SweepFlags extends TrainFlags, DirectionFlags {
  vary?: string[]
  trials?: number
  searchSeed?: number
  halving?: number
  minBudget?: number
  metric?: string
  sameWeights?: boolean
  jobs?: number
}

export function sweepCommand(context: Context): Command {
  const command = nodeCommand(
    'sweep',
    'search for the best training flags, with one job per trial; it also takes the flags of mesh train, with --trainers 1 as the default (docs/train/sweep.md)'
  )
    .usage('[options] [script] [-- args...]')
    .argument('[script]', `${ANY_SCRIPT_HELP}, instead of --model and --data`)
    .argument('[args...]', "the script's own arguments, after --")
    .option(...MODULE_FLAG)
    .list(
      '--vary <flag=values>',
      'a flag of mesh train or of the script, and its values: a list such as lr=0.01,0.1, or a range such as lr=log:0.001..0.1 (also uniform: and int:); may be repeated',
      text
    )
    .flag('--trials <n>', 'try this many random combinations (default: every combination)', integer(1, MAX_TRIALS))
    .flag('--search-seed <n>', 'random seed for the combinations of --trials (default: 1)', integer(0))
    .flag(
      '--halving <factor>',
      'stop bad trials early: each round has this many times fewer trials, which train this many times as long',
      integer(2, 100)
    )
    .flag(
      '--min-budget <n>',
      'with --halving, the fewest epochs of the first round, or steps with --steps or a script (default: 1)',
      integer(1)
    )
    .flag(
      '--metric <name>',
      "rank trials by test loss or accuracy, by a value that the script logs or prints, or by FILE:KEY in a JSON or CSV file that it writes (default: accuracy if the model has one, or the script's job.score)",
      text
    )
    .option('--higher-is-better', "rank a higher value of a script's --metric first")
    .option('--lower-is-better', "rank a lower value of a script's --metric first")
    .option('--same-weights', 'allow --vary seed although the script sets its own seed, so that all trials begin with the same weights')
    .flag('--jobs <n>', 'the most jobs at a time (default: as many as there are devices for)', integer(1, MAX_TRIALS))
    .flag('--name <text>', 'a name for the folder and the jobs (default: the model and the varied flags)', text)
    .option('--out <dir>', 'folder for the results; an interrupted sweep resumes from it (default: runs/sweep-NAME)')
  const options = sharedOptions(trainCommand(context).options)
  for (const option of options) command.addOption(option.hideHelp())
  return command.action(async (script: string | undefined, args: string[]) => {
    await applyConfigurationFile(command, context.cwd)
    await sweepAction(context, options, withScript(command.opts<SweepFlags>(), script, args))
  })
}

async function sweepAction(context: Context, options: Option[], flags: SweepFlags): Promise<void> {
  if (flags.embedded && flags.node !== undefined) throw new InvalidParametersError('--embedded cannot be combined with --node')
  if (flags.minBudget !== undefined && flags.halving === undefined) throw new InvalidParametersError('--min-budget requires --halving')
  if (flags.scriptArgs === undefined) {
    if (flags.metric !== undefined) oneOf('loss', 'accuracy')('--metric', flags.metric)
    const unused = ['higherIsBetter', 'lowerIsBetter', 'sameWeights'].find(name => Object.hasOwn(flags, name))
    if (unused !== undefined) throw new InvalidParametersError(`--${dashed(unused)} applies only to a script`)
  }
  const { distinctTrials, sweep } = await import('../../library/sweep/sweep.ts')
  const points = pointsOf(flags)
  const hasSeeds = Object.keys(points[0]).some(name => isSeed(name) && points.some(point => point[name] !== points[0][name]))
  if (hasSeeds && flags.halving !== undefined)
    throw new InvalidParametersError(
      '--halving would keep only the lucky seeds; search with one seed, and then vary the seed of the best flags'
    )
  const code = flags.scriptArgs && (await codeOfScript(context, flags))
  const plain = flags.scriptArgs && checkScriptTrials(options, flags, points, code)
  const trials = distinctTrials(await trialsOf(context, options, flags, points, { code, hasSeeds }))
  const asked = Math.max(flags.trials ?? 0, points.length)
  if (trials.length < asked) context.output.warn(`only ${trials.length} of the ${asked} trials differ, so the others are left out`)
  const specs = trials.map(({ spec }) => spec)
  const rounds = planRounds(specs, flags.halving, flags.minBudget)
  const name = flags.name ?? [basename(flags.solver ?? flags.model ?? ''), ...Object.keys(points[0])].filter(Boolean).join('-')
  const out = resolve(context.cwd, flags.out ?? join('runs', `sweep-${name.replace(/[^\w.-]/g, '_').slice(0, 100)}`))
  await resumable(context, out, async signal => {
    const target = await chooseTarget(context, flags, localDevices(specs), signal)
    try {
      context.output.line(`${counted(trials.length, 'trial')}, results in ${out}`)
      const result = await sweep(trials, {
        ...printingJobs(context, flags.node),
        ...printingProgress(context.output, rounds, flags.metric),
        service: target.service,
        temporary: target.embedded !== undefined,
        parallel: flags.jobs,
        out,
        rounds,
        metric: flags.metric,
        higherIsBetter: directionOf(flags),
        plain,
        name,
        date: () => context.date(),
        signal
      })
      if (!showResult(context.output, result)) context.exitCode = 1
    } finally {
      await target.embedded?.close()
    }
  })
}

function pointsOf({ vary = [], trials, searchSeed }: SweepFlags): Point[] {
  if (vary.length === 0) throw new InvalidParametersError('nothing to search: give a flag and its values, such as --vary lr=0.01,0.1')
  const dimensions = vary.map(parseDimension)
  const repeated = dimensions.find(({ name }, i) => dimensions.findIndex(other => other.name === name) < i)
  if (repeated !== undefined) throw new InvalidParametersError(`--vary ${repeated.name} is given twice; put all its values in one list`)
  if (trials !== undefined) return randomPoints(dimensions, trials, searchSeed ?? 1)
  if (searchSeed !== undefined) throw new InvalidParametersError('--search-seed requires --trials')
  return gridPoints(dimensions)
}

/** Builds and checks the job of every trial, so that a mistake is reported before the first one starts. */
async function trialsOf(
  context: Context,
  options: Option[],
  given: SweepFlags,
  points: Point[],
  { code, hasSeeds }: { code: string | undefined; hasSeeds: boolean }
): Promise<Trial[]> {
  const warnings = new Set<string>()
  const run = { ...runContext(context), warn: (message: string) => warnings.add(message) }
  const trials: Trial[] = []
  for (const values of points) {
    const { flags, text } = withPoint(options, given, values, code)
    const setting = hasSeeds ? withPoint(options, given, withoutSeeds(values), code).text : undefined
    const url = [flags.model, flags.weights, flags.out].find(path => path !== undefined && isRemote(path))
    if (url !== undefined) throw new InvalidParametersError('mesh sweep takes local paths for --model, --weights and --out, not URLs')
    if (flags.strategy === 'auto') throw new InvalidParametersError('mesh sweep does not take --strategy auto; name a strategy, or vary it')
    try {
      // The number of trainers is fixed, because trials that share the devices would otherwise differ in their total batch size.
      const { spec } = await prepareRun(run, { trainers: 1, ...flags, name: undefined, detach: true })
      trials.push({ values, flags: text, setting, spec: spec.scriptArgs === undefined ? spec : { ...spec, privateFolder: true } })
    } catch (error) {
      if (error instanceof InvalidParametersError && text !== '') error.message = `trial with ${text}: ${error.message}`
      throw error
    }
  }
  for (const warning of warnings) context.output.warn(warning)
  return trials
}

/** Without a running node, the trials share all devices of this machine, of which there must be enough for the largest trial. */
function localDevices(specs: JobSpec[]): JobSpec {
  const min = Math.max(...specs.map(({ trainers }) => (typeof trainers === 'object' ? trainers.min : trainers === 'all' ? 1 : trainers)))
  // The node runs plug-ins if this job has any.
  const job = specs.find(spec => pluginsOf(spec).length > 0) ?? specs[0]
  return { ...job, trainers: { min, max: Math.max(min, MAX_SLOTS) }, threads: Math.max(...specs.map(({ threads = 1 }) => threads)) }
}
