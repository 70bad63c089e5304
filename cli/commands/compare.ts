import { existsSync, statSync } from 'node:fs'
import { join, relative, resolve } from 'node:path'
import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { dashed, integer, number } from '../../common/options/index.ts'
import { plain, quote, table, time } from '../../common/text/index.ts'
import type { CompareProgress, Experiment, ExperimentSettings, MeshOptions, RunResult, RunSpec } from '../../experiments/index.ts'
import { dataUri, parseDimension } from '../../library/commands.ts'
import { MAX_PRIORITY } from '../../node/service-types.ts'
import { isScriptName } from '../../training/names/pytorch.ts'
import { jobOptions } from '../../training/spec/index.ts'
import type { Context } from '../context.ts'
import { type DirectionFlags, directionOf } from '../direction-flags.ts'
import { addFigureFlags, type FigureFlags, figureChoiceOf } from '../figure-flags.ts'
import { subcommand, text } from '../options.ts'
import { defaultPython } from '../python.ts'
import { printingJobs, resumable } from '../resumable.ts'
import { MODULE_FLAG, SCRIPT_HELP, scriptNamed } from '../script-argument.ts'
import { nodeLogger } from '../terminal/logger.ts'

interface CompareFlags extends Partial<Omit<ExperimentSettings, 'score' | 'target' | 'vary'>>, DirectionFlags, FigureFlags {
  python?: string
  score?: string
  target?: number
  vary?: string[]
  strategyOption?: string[]
  preset?: string
  strategy?: string[]
  delay?: string[]
  targetLoss?: number
  targetAccuracy?: number
  real?: boolean
  besideReal?: boolean
  onMesh?: boolean
  node?: string
  where?: Record<string, string>
  priority?: number
  out?: string
  jobs?: number
  note?: string[]
}

export function compareCommand(context: Context): Command {
  const command = subcommand('compare', 'compare strategies across seeds and delay models, and write a report')
    .usage('[options] [experiment] [-- args...] | [options] run...')
    .argument('[experiment]', `${SCRIPT_HELP}, a YAML file with the settings, or the folders of finished runs (docs/research/compare.md)`)
    .argument('[args...]', "the script's own arguments, after --")
    .option(...MODULE_FLAG)
    .flag('--preset <name>', 'run a built-in comparison (see --list)', text)
    .option('--list', 'list the presets')
    .list('--strategy <name|file>', 'a strategy to compare, or a plug-in (docs/research/plugins.md); may be repeated', text)
    .list('--strategy-option <key=value>', 'set an option of every strategy that has it, such as h=20; may be repeated', text)
    .list('--delay <model>', 'a delay model, such as constant or straggler:5; may be repeated', text)
    .flag('--seeds <n>', 'number of seeds per strategy and delay model (default: 5, or 3 for a script)', integer(1, 1000))
    .option('--same-weights', "allow all of a script's seeds to begin with the same weights, as in fine-tuning")
    .flag('--python <path>', 'the Python interpreter that runs a script', text)
    .flag('--project <dir>', 'the folder of a script, as in mesh train', text)
    .flag('--score <name>', 'the logged value by which a script is compared (default: its job.score, or else its training loss)', text)
    .option('--higher-is-better', 'rank a higher value of --score first')
    .option('--lower-is-better', 'rank a lower value of --score first')
    .flag('--target <value>', "measure the time until a script's score reaches this value (default: the worst final value)", number({}))
    .flag('--model <name>', 'a built-in model, as in mesh train', text)
    .flag('--data <uri>', 'the dataset, as in mesh train', text)
    .flag('--trainers <n>', 'number of trainers per run', integer(1, 4096))
    .flag('--worker-size <n>', 'simulate mesh train --worker node, with n of the trainers on each node', integer(1, 4096))
    .flag('--batch <n>', 'batch size per trainer', integer(1, 1_000_000))
    .flag('--samples <n>', 'number of samples that each run trains on, over all epochs', integer(1, 1_000_000_000))
    .flag('--lr <rate>', 'learning rate', number({ above: 0, to: 1e6 }))
    .flag('--network <name>', 'the simulated network: ideal, ib, 10gbe, lan, wan, or a latency and bandwidth such as 0.15ms/10gbps', text)
    .flag(
      '--compute-ms <ms>',
      'simulated compute time per step (default: 10, or for a script its measured time)',
      number({ above: 0, to: 1e9 })
    )
    .flag('--target-loss <loss>', 'measure the time to reach this loss', number({ above: 0 }))
    .flag('--target-accuracy <a>', 'measure the time to reach this accuracy, from 0 to 1', number({ above: 0, to: 1 }))
    .option('--tune', "first search the experiment's learning rate grid for each strategy, and extend it if the best rate is at an edge")
    .list(
      '--vary <name=values>',
      "tune a script's argument or a strategy's option, as in lr=0.001,0.01 or strategy-option.h=8,32; may be repeated",
      text
    )
    .option('--baselines', 'also run one machine, and allreduce with the remedies for each condition (the default)')
    .option('--no-baselines', 'run only the given strategies')
    .option('--real', 'train with real processes instead of simulating')
    .option('--beside-real', 'also run a small subset with real processes to check the simulation (the default for preset straggler)')
    .option('--no-beside-real', 'only simulate')
    .option('--on-mesh', "run each simulated or real run as a job on the mesh of this machine's node (docs/train/sweep.md)")
    .option('--node <name|folder>', 'with --on-mesh, the local node to use, by name or state folder (default: the first running node)')
    .flag('--where <labels>', 'with --on-mesh, use only nodes with these labels, as in mesh train', jobOptions.where.type)
    .flag('--priority <n>', 'with --on-mesh, the priority of the jobs, as in mesh train', integer(0, MAX_PRIORITY))
    .flag(
      '--jobs <n>',
      "number of simulations or jobs to run in parallel (default: the number of cores, or of the mesh's devices)",
      integer(1, 256)
    )
    .list('--note <text>', 'add a line to the report; may be repeated', text)
    .option('--out <dir>', 'folder for the report; an interrupted comparison resumes from it (default: runs/compare-NAME)')
  return addFigureFlags(command).action(async (file, args, flags) => {
    const named = scriptNamed(file, flags.module)
    if (!namesRuns(context, named, args)) return await compareAction(context, named, { ...flags, args: args.length > 0 ? args : undefined })
    const { compareRuns } = await import('../compare-runs.ts')
    await compareRuns(context, [file, ...args], flags)
  })
}

/** The first argument that exists decides, so that a mistyped run is not reported as a missing experiment file. */
function namesRuns({ cwd }: Context, first: string | undefined, others: string[]): boolean {
  if (first === undefined || isScriptName(first)) return false
  const found = [first, ...others].map(path => resolve(cwd, path)).find(existsSync)
  return found === undefined ? others.length > 0 && !/\.(ya?ml|json)$/i.test(first) : statSync(found).isDirectory()
}

async function compareAction(context: Context, file: string | undefined, flags: CompareFlags & { list?: boolean }): Promise<void> {
  const { output } = context
  const { presets } = await import('../../experiments/compare/presets.ts')
  if (flags.list) {
    for (const [name, { about }] of Object.entries(presets)) output.record({ type: 'preset', name, about })
    const rows = Object.entries(presets).map(([name, { about }]) => [name, about])
    output.lines(table(['', ''], rows, { columns: output.columns }).slice(1))
    return
  }
  const experiment = await experimentFrom(context, file, flags)
  const besideReal = flags.besideReal ?? (experiment.mode === 'simulated' && presets[flags.preset ?? '']?.besideReal)
  const out = resolve(context.cwd, flags.out ?? join('runs', `compare-${experiment.name}`))
  const mesh = await meshOf(context, flags)
  // Nodes have other working directories.
  if (mesh !== undefined && experiment.script === undefined) experiment.data = dataUri(experiment.data, {}, context.cwd)
  await resumable(context, out, async signal => {
    const { compare } = await import('../../experiments/compare/compare.ts')
    const result = await compare(experiment, {
      out,
      jobs: flags.jobs,
      mesh,
      python: flags.python ?? (experiment.script === undefined ? undefined : defaultPython(context)),
      warn: output.warn,
      embed: options => context.startEmbedded({ ...options, logger: nodeLogger(output, 'warn') }),
      besideReal,
      commands: commandsOf(context, file, flags, out),
      notes: flags.note,
      figure: figureChoiceOf(flags),
      onProgress: progress => output.setLive(progressText(progress)),
      onRun: ({ spec, result: done, error }) => {
        const { id: run, label, delay, seed, lr, purpose, baselineFor } = spec
        const record = { type: 'run', run, label, delay, seed, lr, purpose, baselineFor }
        output.record(error === undefined ? { ...record, time: done?.time, accuracy: done?.accuracy } : { ...record, error })
        if (error !== undefined) output.warn(`${nameOf(spec)} failed: ${error}`)
        else if (!output.live) {
          const end = done?.diverged ? 'diverged' : `${done?.incomplete ? 'did not finish, ' : ''}${lastValueOf(done!, experiment)}`
          output.line(`${plain(nameOf(spec))}: ${end}`)
        }
      },
      signal
    })
    output.endLive()
    output.record({ type: 'report', path: result.report, reading: result.summary, failed: result.failures.length })
    for (const line of result.summary.split('\n')) output.line(plain(line))
    output.line(`report ${result.report}`)
    if (result.failures.length > 0) context.exitCode = 1
  })
}

/** Connects to the local node if the runs go to its mesh. @throws NotFoundError if none is running */
async function meshOf(context: Context, { onMesh, node, where, priority }: CompareFlags): Promise<MeshOptions | undefined> {
  if (!onMesh) {
    if ((node ?? where ?? priority) !== undefined) throw new InvalidParametersError('--node, --where and --priority require --on-mesh')
    return undefined
  }
  const { client } = await context.node(node, { embedded: false })
  const onStart: MeshOptions['onStart'] = started => context.output.record({ type: 'started', ...started })
  return { ...printingJobs(context, node), service: client, where, priority, onStart }
}

/** Builds the experiment from a file or a preset, overridden by the flags. @throws InvalidParametersError */
async function experimentFrom(context: Context, file: string | undefined, flags: CompareFlags): Promise<Experiment> {
  const { experimentOf, loadExperiment } = await import('../../experiments/compare/experiment.ts')
  if (file !== undefined && flags.preset !== undefined) throw new InvalidParametersError('give an experiment file or --preset, not both')
  const { strategy: strategies, delay: delays, targetLoss: loss, targetAccuracy: accuracy } = flags
  const { seeds, model, data, trainers, batch, samples, lr, network, computeMs, tune, args, project } = flags
  const settings = { strategies, delays, seeds, model, data, trainers, batch, samples, lr, network, computeMs, tune, args, project }
  const { baselines, workerSize, sameWeights } = flags
  const target = loss !== undefined ? { loss } : accuracy === undefined ? undefined : { accuracy }
  const given: Partial<ExperimentSettings> = {
    ...settings,
    baselines,
    workerSize,
    sameWeights,
    mode: flags.real ? 'real' : undefined,
    target,
    vary: varyOf(flags)
  }
  const score = Object.entries({ name: flags.score, higherIsBetter: directionOf(flags), target: flags.target })
  if (score.some(([, value]) => value !== undefined)) given.score = Object.fromEntries(score.filter(([, value]) => value !== undefined))
  if (file !== undefined && isScriptName(file)) {
    if (strategies === undefined) throw new InvalidParametersError(`nothing to compare: give ${file} two or more --strategy flags`)
    return experimentOf({ ...given, script: file }, 'the command line')
  }
  if (file !== undefined) return loadExperiment({ file, cwd: context.cwd }, given)
  if (flags.preset !== undefined) return loadExperiment({ preset: flags.preset }, given)
  if (flags.strategy !== undefined) return experimentOf(given, 'the command line')
  throw new InvalidParametersError(
    'nothing to compare: give an experiment file, --preset NAME (see --list), or two or more --strategy flags'
  )
}

function varyOf({ vary = [], strategyOption = [] }: CompareFlags): ExperimentSettings['vary'] {
  const entries = [...vary, ...strategyOption.map(option => `strategy-option.${option}`)].map(parseDimension).map(dimension => {
    if ('values' in dimension) return [dimension.name, dimension.values]
    throw new InvalidParametersError(`--vary ${dimension.name}: a comparison takes a list of values; mesh sweep searches a range`)
  })
  return entries.length === 0 ? undefined : Object.fromEntries(entries)
}

function nameOf({ label, delay, condition = delay, seed, lr, args, choice = {}, purpose }: RunSpec): string {
  const settings = [...(args === undefined ? [`rate ${lr}`] : []), ...Object.entries(choice).map(pair => pair.join(' '))]
  return [`${purpose === 'tune' ? 'tuning ' : ''}${label}`, condition, `seed ${seed}`, ...settings].join(', ')
}

function lastValueOf({ loss, logged, reportedScore }: RunResult, { score }: Experiment): string {
  if (logged === undefined) return `loss ${loss?.toPrecision(4)}`
  const name = [score?.name, reportedScore?.name].find(name => name !== undefined && Object.hasOwn(logged, name)) ?? 'training loss'
  return plain(`${name} ${logged[name]?.at(-1)?.value.toPrecision(4)}`)
}

function progressText({ phase, done, failed, running, total, left }: CompareProgress): string {
  if (phase === 'reporting') return 'drawing the report'
  const what = phase === 'tuning' ? 'tuning' : 'runs'
  const parts = [`${what}: ${done} of ${total} done`, `${running} running`]
  if (failed > 0) parts.push(`${failed} failed`)
  if (left !== undefined) parts.push(`about ${time(left)} left`)
  return parts.join(', ')
}

/** Returns the command that reproduces the report when it is run from the same working directory. */
function commandsOf(context: Context, file: string | undefined, flags: CompareFlags, out: string): string[] {
  const words = ['mesh', 'compare']
  if (file !== undefined) words.push(quote(file.startsWith('-') ? `./${file}` : file))
  for (const [key, value] of Object.entries(flags)) {
    if (key === 'out' || key === 'note' || key === 'json' || key === 'args' || value === undefined) continue
    const name = `--${value === false ? 'no-' : ''}${dashed(key)}`
    const values = key === 'where' ? Object.entries(value).map(label => label.join('=')) : [value].flat()
    for (const one of values) words.push(...(typeof one === 'boolean' ? [name] : [name, quote(String(one))]))
  }
  words.push('--out', quote(relative(context.cwd, out) || '.'), ...(flags.args === undefined ? [] : ['--', ...flags.args.map(quote)]))
  return [words.join(' ')]
}
