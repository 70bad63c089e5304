import { readFileSync } from 'node:fs'
import { join, relative, resolve } from 'node:path'
import { type Command, Option } from 'commander'
import { AbortedError, InvalidParametersError } from '../../common/index.ts'
import { plain, quote, table, time } from '../../common/text/index.ts'
import type { Progress } from '../../experiments/compare/compare.ts'
import type { Experiment, RunSpec } from '../../experiments/compare/types.ts'
import type { Context } from '../context.ts'
import { interruptible } from '../interrupt.ts'
import { flag, list, subcommand, text } from '../options.ts'
import { integer, number } from '../parse.ts'
import { nodeLogger } from '../terminal/logger.ts'

interface CompareFlags {
  preset?: string
  strategy?: string[]
  delay?: string[]
  seeds?: number
  model?: string
  data?: string
  trainers?: number
  batch?: number
  samples?: number
  lr?: number
  network?: string
  computeMs?: number
  targetLoss?: number
  targetAccuracy?: number
  tune?: boolean
  real?: boolean
  besideReal?: boolean
  out?: string
  jobs?: number
  note?: string[]
}

export function compareCommand(context: Context): Command {
  return subcommand('compare', 'compare strategies over seeds and delay models, and write a report')
    .argument('[experiment]', 'YAML file that describes the comparison (docs/compare.md)')
    .addOption(flag('--preset <name>', 'a comparison that comes with the command: see --list', text))
    .option('--list', 'list the presets')
    .addOption(list('--strategy <name>', 'a strategy; may be repeated', text))
    .addOption(list('--delay <model>', 'a delay model, such as constant or straggler:5; may be repeated', text))
    .addOption(flag('--seeds <n>', 'seeds of each strategy and delay model (default: 5)', integer(1, 1000)))
    .addOption(flag('--model <name>', 'a model of the zoo, as mesh train takes it', text))
    .addOption(flag('--data <uri>', 'as mesh train takes it', text))
    .addOption(flag('--trainers <n>', 'trainers of each run', integer(1, 4096)))
    .addOption(flag('--batch <n>', 'samples a step of each trainer', integer(1, 1_000_000)))
    .addOption(flag('--samples <n>', 'samples of each run, over all epochs', integer(1, 1_000_000_000)))
    .addOption(flag('--lr <rate>', 'learning rate', number({ above: 0, to: 1e6 })))
    .addOption(flag('--network <name>', 'ideal, ib, 10gbe, lan, wan, or 0.15ms/10gbps', text))
    .addOption(flag('--compute-ms <ms>', 'virtual time of a step', number({ above: 0, to: 1e9 })))
    .addOption(flag('--target-loss <loss>', 'what the time is taken to', number({ above: 0 })))
    .addOption(flag('--target-accuracy <a>', 'what the time is taken to', number({ above: 0, to: 1 })))
    .option('--tune', "try the experiment's grid of rates with each strategy first, and more where the best lies at its end")
    .option('--real', 'run on processes of this machine instead of simulating')
    .option(
      '--beside-real',
      'also run a small part on processes of this machine, and hold the simulation against it (preset straggler does)'
    )
    .option('--no-beside-real', 'simulate only')
    .addOption(flag('--jobs <n>', 'simulated runs at a time (default: the cores)', integer(1, 256)))
    .addOption(list('--note <text>', 'a line for the report; may be repeated', text))
    .addOption(new Option('--out <dir>', 'folder of the report; begun again, it goes on there (default: runs/compare-NAME)'))
    .action((file, flags) => compareAction(context, file, flags))
}

async function compareAction(context: Context, file: string | undefined, flags: CompareFlags & { list?: boolean }): Promise<void> {
  const { output } = context
  const { presets } = await import('../../experiments/compare/presets.ts')
  if (flags.list) {
    for (const [name, { about }] of Object.entries(presets)) output.record({ type: 'preset', name, about })
    const rows = Object.entries(presets).map(([name, { about }]) => [name, about])
    for (const line of table(['', ''], rows, { columns: output.columns }).slice(1)) output.line(line)
    return
  }
  const experiment = await experimentFrom(context, file, flags)
  if (flags.besideReal && experiment.mode === 'real') {
    throw new InvalidParametersError('--beside-real sets real runs beside simulated ones, and these are real already; leave it away')
  }
  const besideReal = experiment.mode === 'simulated' && (flags.besideReal ?? presets[flags.preset ?? '']?.besideReal ?? false)
  const out = resolve(context.cwd, flags.out ?? join('runs', `compare-${experiment.name}`))
  // the first wish to end lets the run that is under way give up by itself, the second one does not wait for it
  const stop = new AbortController()
  await interruptible(
    context,
    () => {
      output.endLive()
      output.line(`interrupted; the same command goes on from the runs that are done in ${out}`)
      stop.abort(new AbortedError('interrupted'))
    },
    async ended => {
      const signal = AbortSignal.any([ended, stop.signal])
      const { compare } = await import('../../experiments/compare/compare.ts')
      const { checkInputs } = await import('../../experiments/compare/inputs.ts')
      const { machineHere, versionsHere } = await import('../../experiments/compare/versions.ts')
      const { deviceFor, realRun } = await import('../../experiments/compare/real-run.ts')
      const { availableCores } = await import('../../native/index.ts')
      const versions = { ...versionsHere(), data: await checkInputs(experiment, signal) }
      const start = (options: { trainers: number; device?: 'gpu' | 'cpu'; signal: AbortSignal }) =>
        context.startEmbedded({ ...options, logger: nodeLogger(output, 'warn') })
      const largest = Math.max(...experiment.strategies.map(({ trainers = experiment.trainers }) => trainers))
      const device = experiment.mode === 'real' ? await deviceFor(largest, start, signal) : besideReal ? 'cpu' : undefined
      const machine = machineHere(device)
      const result = await compare({
        experiment,
        out,
        threads: flags.jobs ?? availableCores(),
        versions,
        machine,
        real: (spec, runSignal) => realRun({ spec, versions, machine, start: options => start({ ...options, device }), signal: runSignal }),
        besideReal,
        commands: commandsOf(context, file, flags, out),
        notes: flags.note ?? [],
        now: context.now,
        onProgress: progress => output.setLive(progressText(progress)),
        onRun: ({ spec, result: done, error }) => {
          const { id: run, label, delay, seed, lr, purpose } = spec
          const record = { type: 'run', run, label, delay, seed, lr, purpose }
          output.record(error === undefined ? { ...record, time: done?.time, accuracy: done?.accuracy } : { ...record, error })
          if (error !== undefined) output.warn(`${nameOf(spec)} failed: ${error}`)
          else if (!output.live) {
            const end = done?.diverged ? 'diverged' : `${done?.incomplete ? 'did not finish, ' : ''}loss ${done?.loss?.toPrecision(4)}`
            output.line(`${plain(nameOf(spec))}: ${end}`)
          }
        },
        signal
      })
      output.endLive()
      output.record({ type: 'report', path: result.report, reading: result.reading, failed: result.failures.length })
      output.line(plain(result.reading))
      output.line(`report ${result.report}`)
      if (result.failures.length > 0) context.exitCode = 1
    }
  )
}

/** What a file or preset says, with flags over it. @throws InvalidParametersError */
async function experimentFrom(context: Context, file: string | undefined, flags: CompareFlags): Promise<Experiment> {
  const { experimentOf, parseExperimentFile } = await import('../../experiments/compare/experiment.ts')
  const { presets } = await import('../../experiments/compare/presets.ts')
  if (file !== undefined && flags.preset !== undefined) throw new InvalidParametersError('give an experiment file or --preset, not both')
  let settings: Record<string, unknown> = {}
  let name = 'the command line'
  if (file !== undefined) {
    name = file
    settings = parseExperimentFile(read(resolve(context.cwd, file), file), file)
  } else if (flags.preset !== undefined) {
    const preset = Object.hasOwn(presets, flags.preset) ? presets[flags.preset] : undefined
    if (preset === undefined) {
      throw new InvalidParametersError(
        `there is no preset '${flags.preset.slice(0, 60)}'; choose one of ${Object.keys(presets).join(', ')}`
      )
    }
    name = `preset ${flags.preset}`
    settings = preset.settings
  } else if (flags.strategy === undefined) {
    throw new InvalidParametersError(
      'say what to compare: an experiment file, --preset NAME (--list names them), or --strategy twice or more'
    )
  }
  const given = {
    strategies: flags.strategy,
    delays: flags.delay,
    seeds: flags.seeds,
    model: flags.model,
    data: flags.data,
    trainers: flags.trainers,
    batch: flags.batch,
    samples: flags.samples,
    lr: flags.lr,
    network: flags.network,
    computeMs: flags.computeMs,
    tune: flags.tune,
    mode: flags.real ? 'real' : undefined,
    target:
      flags.targetLoss === undefined
        ? flags.targetAccuracy === undefined
          ? undefined
          : { accuracy: flags.targetAccuracy }
        : { loss: flags.targetLoss }
  }
  const over = Object.fromEntries(Object.entries(given).filter(([, value]) => value !== undefined))
  return experimentOf({ ...settings, ...over }, name)
}

function read(path: string, name: string): string {
  try {
    return readFileSync(path, 'utf8')
  } catch (error) {
    throw new InvalidParametersError(`the experiment ${name} cannot be read: ${(error as Error).message}`)
  }
}

function nameOf({ label, delay, seed, lr, purpose }: RunSpec): string {
  return `${purpose === 'tune' ? 'tuning ' : ''}${label}, ${delay}, seed ${seed}, rate ${lr}`
}

function progressText({ phase, done, failed, running, total, left }: Progress): string {
  if (phase === 'reporting') return 'drawing the report'
  const what = phase === 'tuning' ? 'tuning' : 'runs'
  const parts = [`${what}: ${done} of ${total} done`, `${running} running`]
  if (failed > 0) parts.push(`${failed} failed`)
  if (left !== undefined) parts.push(`about ${time(left)} left`)
  return parts.join(', ')
}

/** The command that writes the same report, from the folder it was started in. */
function commandsOf(context: Context, file: string | undefined, flags: CompareFlags, out: string): string[] {
  const words = ['mesh', 'compare']
  if (file !== undefined) words.push(quote(file.startsWith('-') ? `./${file}` : file))
  for (const [key, value] of Object.entries(flags)) {
    if (key === 'out' || key === 'note' || key === 'json' || value === undefined) continue
    const name = `--${value === false ? 'no-' : ''}${key.replace(/[A-Z]/g, letter => `-${letter.toLowerCase()}`)}`
    for (const one of Array.isArray(value) ? value : [value])
      words.push(...(typeof one === 'boolean' ? [name] : [name, quote(String(one))]))
  }
  return [`${words.join(' ')} --out ${quote(relative(context.cwd, out) || '.')}`]
}
