import { basename, join, resolve } from 'node:path'
import type { Command, Option } from 'commander'
import { InvalidParametersError, MAX_SLOTS } from '../../common/index.ts'
import { integer, oneOf } from '../../common/options/index.ts'
import { counted, percent, plain, significant, table } from '../../common/text/index.ts'
import { isRemote } from '../../datasets/locations.ts'
import type { Point, Round, TrialRow } from '../../library/commands.ts'
import { gridPoints, MAX_TRIALS, parseDimension, planRounds, prepareRun, randomPoints } from '../../library/commands.ts'
import type { SweepOptions, SweepResult, Trial } from '../../library/sweep/sweep.ts'
import type { JobSpec } from '../../node/service-types.ts'
import { pluginsOf } from '../../training/spec/index.ts'
import { applyConfigurationFile } from '../configuration.ts'
import { type Context, runContext } from '../context.ts'
import { nodeCommand, text } from '../options.ts'
import { printingJobs, resumable } from '../resumable.ts'
import { MODULE_FLAG, SCRIPT_HELP } from '../script-argument.ts'
import { sharedOptions, withPoint } from '../sweep-flags.ts'
import { chooseTarget, type TrainFlags, trainCommand, withScript } from './train.ts'

interface SweepFlags extends TrainFlags {
  vary?: string[]
  trials?: number
  searchSeed?: number
  halving?: number
  minBudget?: number
  metric?: string
  higherIsBetter?: boolean
  jobs?: number
}

export function sweepCommand(context: Context): Command {
  const command = nodeCommand(
    'sweep',
    'search for the best training flags, with one job per trial; it also takes the flags of mesh train, with --trainers 1 as the default (docs/train/sweep.md)'
  )
    .usage('[options] [script] [-- args...]')
    .argument('[script]', `${SCRIPT_HELP}, instead of --model and --data`)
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
      "rank trials by test loss or accuracy, or by a value that the script logs (default: accuracy if the model has one, or the script's job.score)",
      text
    )
    .option('--higher-is-better', "rank a higher value of a script's --metric first")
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
    if (flags.higherIsBetter) throw new InvalidParametersError('--higher-is-better applies only to a script')
  }
  const { distinctTrials, sweep } = await import('../../library/sweep/sweep.ts')
  const points = pointsOf(flags)
  const trials = distinctTrials(await trialsOf(context, options, flags, points))
  const asked = flags.trials ?? points.length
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
        ...printingProgress(context, rounds, flags.metric),
        service: target.service,
        temporary: target.embedded !== undefined,
        parallel: flags.jobs,
        out,
        rounds,
        metric: flags.metric,
        higherIsBetter: flags.higherIsBetter,
        name,
        date: () => context.date(),
        signal
      })
      showResult(context, result)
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
async function trialsOf(context: Context, options: Option[], given: SweepFlags, points: Point[]): Promise<Trial[]> {
  const warnings = new Set<string>()
  const run = { ...runContext(context), warn: (message: string) => warnings.add(message) }
  const trials: Trial[] = []
  for (const values of points) {
    const { flags, text } = withPoint(options, given, values)
    const url = [flags.model, flags.weights, flags.out].find(path => path !== undefined && isRemote(path))
    if (url !== undefined) throw new InvalidParametersError('mesh sweep takes local paths for --model, --weights and --out, not URLs')
    if (flags.strategy === 'auto') throw new InvalidParametersError('mesh sweep does not take --strategy auto; name a strategy, or vary it')
    try {
      // The number of trainers is fixed, because trials that share the devices would otherwise differ in their total batch size.
      const { spec } = await prepareRun(run, { trainers: 1, ...flags, name: undefined, detach: true })
      trials.push({ values, flags: text, spec: spec.scriptArgs === undefined ? spec : { ...spec, privateFolder: true } })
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

function printingProgress({ output }: Context, rounds: Round[], metric?: string): Pick<SweepOptions, 'onRound' | 'onStart' | 'onEnd'> {
  const progress = { total: 0, ended: 0, running: 0 }
  const show = () => output.setLive(`${progress.ended} of ${counted(progress.total, 'trial')} ended, ${progress.running} running`)
  return {
    onRound({ round, trials, stored }) {
      Object.assign(progress, { total: trials, ended: stored })
      if (rounds.length > 1)
        output.line(`round ${round} of ${rounds.length}: ${counted(trials, 'trial')} up to ${lengthOf(rounds[round - 1].budget)}`)
      if (stored > 0) output.line(`using the stored results of ${counted(stored, 'trial')}`)
    },
    onStart(started) {
      progress.running++
      output.record({ type: 'started', ...started })
      output.line(`trial ${started.trial}: ${started.adopted ? 'collecting' : 'submitted'} job ${started.job}`)
      show()
    },
    onEnd(row) {
      progress.ended++
      if (row.job !== undefined) progress.running--
      output.record({ type: 'trial', ...row })
      const trial = plain(`trial ${row.trial}${row.flags === '' ? '' : ` (${row.flags})`}`)
      if (row.state === 'failed') output.warn(`${trial} failed: ${row.message}`)
      else output.line(`${trial}: ${row.state === 'done' ? metricsOf(row, metric) : row.state}`)
      show()
    }
  }
}

function showResult(context: Context, { metric, trials, best, csv }: SweepResult): void {
  const { output } = context
  const failed = trials.filter(({ state }) => state === 'failed').length
  output.endLive()
  output.record({ type: 'sweep', metric, best: best ?? null, trials, csv, failed })
  const names = Object.keys(trials[0].values)
  const isScript = trials.some(({ logged }) => logged !== undefined)
  const head = [
    'TRIAL',
    ...names.map(name => `--${name}`),
    isScript ? plain(metric).toUpperCase() : 'ACCURACY',
    'LOSS',
    'TRAINED',
    'STATE',
    'JOB'
  ]
  const rows = trials.map(row => [
    String(row.trial),
    ...names.map(name => plain(row.values[name]) || '-'),
    row.score === undefined ? (row.accuracy === undefined ? '-' : percent(row.accuracy)) : significant(row.score),
    row.loss === undefined ? '-' : significant(row.loss),
    row.loss === undefined ? '-' : lengthOf(row),
    row.state,
    plain(row.job ?? '-')
  ])
  output.line()
  output.lines(table(head, rows, { columns: output.columns, fold: ['JOB', 'TRAINED'] }))
  output.line()
  if (best !== undefined) {
    output.line(`best by ${plain(metric)}: trial ${best.trial}, ${metricsOf(best, metric)}`)
    output.line(`flags ${plain(best.flags) || '(none of the varied ones)'}`)
    output.line(`job ${plain(best.job ?? '')}`)
    if (best.model) output.line(`model ${best.model}`)
  }
  output.line(`table ${csv}`)
  if (failed > 0) output.warn(`${counted(failed, 'trial')} failed; repeat the command to try again`)
  else if (best === undefined) output.warn('no trial trained to the end without diverging; try lower learning rates')
  if (failed > 0 || best === undefined) context.exitCode = 1
}

function metricsOf({ accuracy, loss = Number.NaN, logged, reported }: TrialRow, metric = reported?.name): string {
  if (logged !== undefined) {
    const score = metric !== undefined && Object.hasOwn(logged, metric) ? `${plain(metric)} ${significant(logged[metric])}, ` : ''
    return `${score}training loss ${significant(loss)}`
  }
  return `${accuracy === undefined ? '' : `accuracy ${percent(accuracy)}, `}loss ${significant(loss)}`
}

function lengthOf({ epochs, steps }: Round['budget']): string {
  if ((epochs ?? steps) === undefined) return "the script's end"
  return steps === undefined ? counted(epochs!, 'epoch') : counted(steps, 'step')
}
