import { existsSync } from 'node:fs'
import { basename, join, parse, resolve } from 'node:path'
import { GradmeshError, InvalidParametersError, MASK, maskArguments } from '../common/index.ts'
import { dashed, type OptionValues, optionsFor } from '../common/options/index.ts'
import { percent, quote } from '../common/text/index.ts'
import { parseUri } from '../datasets/locations.ts'
import { captureShell, named as listed } from '../files/projects/index.ts'
import { envFlags, environmentSpec, projectFolder, REQUIREMENTS_FILE } from '../files/projects/options.ts'
import type { JobSpec, JobStatus } from '../node/service-types.ts'
import { bundleFileName, pluginsOf, withPluginPaths } from '../training/names/plugins.ts'
import { PYTORCH_ENGINE, WEIGHTS_FILE } from '../training/names/pytorch.ts'
import { defaultOptimizer, type EffectiveSettings, jobOptions, parseModelReference, weightsFileName } from '../training/spec/index.ts'
import { withOmittedArguments } from './earlier-arguments.ts'
import { jobSpec } from './job-spec.ts'
import { countLocalGpus } from './local-gpus.ts'
import type { RunCode } from './run-code.ts'
import { earlierRun, RunFolder, readConfig, runOf } from './run-folder.ts'
import type { trainOptions } from './run-options.ts'
import { checkMlflow } from './tracking/mlflow-client.ts'

export type RunFlags = OptionValues<typeof trainOptions> & Pick<JobSpec, 'scriptArgs'>

export interface RunContext {
  /** The base of relative paths. */
  cwd: string
  /** The variables that `--env NAME` reads. @default those of this process */
  env?: NodeJS.ProcessEnv
  /** The variables of the user's shell, or null if they are unknown. @default `env` */
  shell?: NodeJS.ProcessEnv | null
  /** Returns the interpreter whose packages the user expects the job to have. @param given - the value of `--python` */
  pythonOf?(given?: string): string | undefined
  date(): Date
  warn(message: string): void
  /** Brings the folder of a run up to date before it is resumed. @throws InvalidParametersError if its job is still running */
  readyToResume(job: string, path: string): Promise<void>
  /** Returns the command that resumes with the present version of a run's code. A program has none. */
  commandFor?(code: RunCode): string
  /** Returns the command that is running, with other arguments for its script. */
  commandWith?(args: string[]): string
}

export interface PreparedRun {
  spec: JobSpec
  folder?: RunFolder
  /** The checkpoint that the run starts from. */
  resumed?: string
}

/** What a run starts from. Its settings apply wherever no flag is given. */
interface Origin {
  settings: Partial<JobSpec>
  /** The checkpoint of an earlier run. */
  checkpoint?: string
  /** The folder of the earlier run, if the run continues in it. */
  path?: string
}

/** Builds the job from the flags, validates it and claims its run folder, so that bad input is rejected before anything starts. */
export async function prepareRun(context: RunContext, given: RunFlags): Promise<PreparedRun> {
  const flags = withModelDefaults(given, context.cwd)
  checkMlflow(flags)
  const { settings, checkpoint, path } =
    flags.resume === undefined ? await newRun(context, flags) : await resumedRun(context, flags, flags.resume)

  const spec = jobSpec(flags, context.cwd, settings)
  const resume = flags.snapshot === undefined ? checkpoint : snapshotFile(context, flags.snapshot)
  if (resume !== undefined) spec.resume = resume
  checkPluginsAreWanted(flags, spec)
  Object.assign(spec, projectSpec(context, flags, settings))

  const modelPath = resolve(context.cwd, spec.model)
  if (spec.engine === undefined) await locateAndCheckGraph(spec, modelPath)
  else if (existsSync(modelPath)) spec.model = modelPath
  delete spec.shell
  if (spec.engine === PYTORCH_ENGINE) Object.assign(spec, await shellSpec(context, spec, settings, flags.python))

  return { spec, folder: path === undefined ? newFolder(context, flags, spec) : RunFolder.resume(path), resumed: checkpoint }
}

/** It loads the whole runtime, which a command does not need for the model of another engine. */
async function locateAndCheckGraph(spec: JobSpec, modelPath: string): Promise<void> {
  const { checkModel, sourceOf } = await import('../training/index.ts')
  if (sourceOf(spec.model) !== undefined) spec.model = modelPath
  await checkModel(spec).catch(error => {
    if (!isSavedModel(modelPath)) throw error
    throw new InvalidParametersError(
      `${spec.model} is a TensorFlow SavedModel; save the model with model.save('model.keras'), or convert it to ONNX with tf2onnx`
    )
  })
}

function isSavedModel(path: string): boolean {
  return existsSync(basename(path) === 'saved_model.pb' ? path : join(path, 'saved_model.pb'))
}

/** Completes the flags if the kind of the model's file implies an engine and a dataset. A resumed run keeps its dataset. */
export function withModelDefaults(flags: RunFlags, cwd: string): RunFlags {
  if (flags.model === undefined) return flags
  const { implied } = parseModelReference(flags.model, flags.engine)
  if (implied === undefined) return flags
  const data = flags.data ?? (flags.resume === undefined ? implied.data : undefined)
  return { ...flags, engine: implied.engine, model: resolve(cwd, flags.model), data }
}

async function newRun(context: RunContext, flags: RunFlags): Promise<Origin> {
  if (flags.restartEpoch) throw new InvalidParametersError('--restart-epoch applies to a resumed run; pass --resume too')
  if (flags.newHyperparameters) throw new InvalidParametersError('--new-hyperparameters applies to a resumed run; pass --resume too')
  // Another engine has its own model formats.
  const file = flags.engine === undefined ? (flags.solver ?? flags.model) : undefined
  return { settings: await settingsFromFile(context, file, flags.data) }
}

/** @param resume - a run folder or one of its checkpoints */
async function resumedRun(context: RunContext, flags: RunFlags, resume: string): Promise<Origin> {
  if (flags.snapshot !== undefined) {
    throw new InvalidParametersError('--resume takes a run and --snapshot takes a Caffe snapshot: give one of the two')
  }
  const named = resolve(context.cwd, resume)
  const path = runOf(named)
  // A run from a chosen checkpoint gets a folder of its own, so that it does not mix with the later checkpoints of the earlier run.
  const inPlace = path === named
  if (inPlace) await checkInPlace(context, flags, path)
  const { config, checkpoint } = earlierRun(named)
  if (config.spec.shareData && config.spec.scriptArgs === undefined && !flags.shareData && flags.data === undefined) {
    context.warn('this run used --share-data; pass it again, or only nodes that have the files themselves can train')
  }
  const recorded = withOptimizerName(config.spec)
  checkFixedOptions(flags, recorded)
  if (flags.scriptArgs === undefined && recorded.scriptArgs?.some(argument => argument.includes(MASK))) {
    const masked = recorded.scriptArgs.map(quote).join(' ')
    throw new InvalidParametersError(
      `a fetched run lacks the secrets in its arguments; name the script again, with these in full: ${masked}`
    )
  }
  if (flags.model === undefined) await warnOfChangedCode(context, path)
  if (!flags.newHyperparameters) checkArguments(context, flags.scriptArgs, recorded.scriptArgs)

  // The run's own copies of its files are preferred to the originals.
  const copyOr = (original: string, name: string): string => (existsSync(join(path, 'model', name)) ? join(path, 'model', name) : original)
  const stored = withPluginPaths(recorded, (file, kind) => copyOr(file, bundleFileName(file, kind)))
  // A solver that is given on resume starts the next stage of training, so its settings override those of the run.
  const settings = { ...stored, ...(await settingsFromFile(context, flags.solver, flags.data ?? stored.data)) }
  settings.model = copyOr(stored.model, parseModelReference(stored.model, stored.engine).storedName)
  if (settings.weights !== undefined)
    settings.weights = copyOr(settings.weights, stored.engine === PYTORCH_ENGINE ? WEIGHTS_FILE : weightsFileName(settings.weights))
  if (settings.requirements !== undefined) settings.requirements = copyOr(settings.requirements, REQUIREMENTS_FILE)
  // Without --share, the run continues on the copies that the nodes have kept. Its folder alone never makes a node read a path.
  if (flags.share?.length) delete settings.shareOf
  else if (settings.share !== undefined) settings.shareOf = String(config.job)
  return { settings, checkpoint, path: inPlace ? path : undefined }
}

/** Returns where this machine has the originals of a run's Python code, if it has any. */
export async function findRunCode(run: string, cwd: string): Promise<RunCode | undefined> {
  const { spec } = readConfig(run)
  // That module loads the engine, which a command does not need otherwise.
  return spec.engine === PYTORCH_ENGINE ? await (await import('./run-code.ts')).codeOfRun(run, spec, cwd) : undefined
}

async function warnOfChangedCode({ cwd, warn, commandFor }: RunContext, run: string): Promise<void> {
  const code = await findRunCode(run, cwd)
  const changed = (await code?.changedFiles()) ?? []
  if (code === undefined || changed.length === 0) return
  const remedy = commandFor ? `stop it and run: ${commandFor(code)}` : `name ${join(code.folder, code.file)} again when you resume`
  warn(
    `${listed(changed)} ${changed.length === 1 ? 'has' : 'have'} changed since the run was submitted, ` +
      `but this job uses the run's own copy; to use your present files, ${remedy}`
  )
}

/** @throws InvalidParametersError if a resumed script would lose one of its earlier arguments */
function checkArguments({ commandWith }: RunContext, given: string[] | undefined, earlier: string[] = []): void {
  const whole = given && withOmittedArguments(given, earlier)
  if (whole === undefined) return
  const remedy = commandWith ? `run: ${commandWith(whole)}` : `pass these: ${maskArguments(whole).map(quote).join(' ')}`
  throw new InvalidParametersError(
    'the script gets only the arguments of this command, which lacks some of the earlier run; ' +
      `to drop them, add --new-hyperparameters, and to keep them, ${remedy}`
  )
}

/** A run whose model has its own optimizer records only the clipping. */
function withOptimizerName({ optimizer, ...settings }: EffectiveSettings): Partial<JobSpec> & Pick<JobSpec, 'model' | 'data'> {
  if (optimizer === undefined) return settings
  return { ...settings, optimizer: { ...(optimizer.name === undefined && defaultOptimizer('sgd')), ...optimizer } as JobSpec['optimizer'] }
}

/** Resolves the flags for a Python project. @throws InvalidParametersError if a variable of the resumed run is not given again */
function projectSpec({ cwd, env = process.env }: RunContext, flags: RunFlags, earlier: Partial<JobSpec>): Partial<JobSpec> {
  const spec = environmentSpec(flags, { cwd, env })
  const missing = Object.keys(earlier.env ?? {}).filter(name => spec.env?.[name] === undefined)
  if (missing.length > 0) {
    throw new InvalidParametersError(
      `the run was trained with ${missing.join(' and ')} in its environment, but values are never stored; pass${envFlags(earlier)} again`
    )
  }
  if (flags.model !== undefined && flags.scriptArgs !== undefined)
    return { ...spec, project: projectFolder(cwd, flags.model, flags.project) }
  if (flags.project === undefined) return spec
  throw new InvalidParametersError(
    '--project applies to a script that the command names, as in mesh train SCRIPT.py; name one, or remove it'
  )
}

/**
 * Captures the shell's variables. Like any other setting, one that the resumed run has had applies unless it is given again.
 *
 * @throws InvalidParametersError if its value was not stored
 */
async function shellSpec(context: RunContext, spec: JobSpec, earlier: Partial<JobSpec>, givenPython?: string): Promise<Partial<JobSpec>> {
  const { cwd, shell = context.env ?? process.env } = context
  const before = Object.entries(earlier.shell?.values ?? {}).filter(([name]) => spec.env?.[name] === undefined)
  if (shell === null && before.length === 0) return {}
  const lost = before.flatMap(([name, value]) => (value === null && shell?.[name] === undefined ? name : []))
  if (lost.length > 0) {
    throw new InvalidParametersError(
      `the run was trained with ${lost.join(' and ')} in its environment, but only numbers and short words are stored; export that again`
    )
  }
  const code = { project: spec.project, file: spec.model, args: spec.scriptArgs, share: spec.share }
  const stored = Object.fromEntries(before) as NodeJS.ProcessEnv
  const isNewScript = spec.scriptArgs !== undefined && spec.resume === undefined
  const [variables, localGpus] = await Promise.all([
    captureShell(code, { cwd, env: { ...stored, ...shell } }, Object.keys(stored)),
    isNewScript && shell !== null ? countLocalGpus(shell) : undefined
  ])
  const python = spec.acceptDifferences ? undefined : context.pythonOf?.(givenPython)
  return { shell: { ...variables, ...(python !== undefined && { python }) }, ...(localGpus !== undefined && { localGpus }) }
}

/** @throws GradmeshError if a finished run has less accuracy than `--min-accuracy` asks for, or has none */
export function checkAccuracy(
  { accuracy = 0, score }: Pick<JobStatus, 'accuracy' | 'score'>,
  minAccuracy = 0,
  { scoresModel = false } = {}
): void {
  if (scoresModel && minAccuracy > 0 && !score?.higherIsBetter)
    throw new GradmeshError('--min-accuracy needs a script that reports its accuracy with job.score(..., higher_is_better=True)')
  const [name, value] = score?.higherIsBetter ? [score.name, score.value] : ['test accuracy', accuracy]
  if (minAccuracy > 0 && value < minAccuracy)
    throw new GradmeshError(`the ${name} ${percent(value)} is below --min-accuracy ${percent(minAccuracy)}`)
}

/** @throws InvalidParametersError if a flag differs from a setting that a resumed run cannot change */
function checkFixedOptions(flags: RunFlags, spec: Partial<JobSpec>): void {
  // The alpha of a run that did not give one is its rank.
  const stored: Record<string, unknown> = { loraAlpha: spec.lora, ...spec }
  for (const { name, key, onResume } of optionsFor(jobOptions, 'spec')) {
    const given = flags[name as keyof RunFlags]
    if (onResume !== 'fixed' || given === undefined || stored[key] === undefined || given === stored[key]) continue
    throw new InvalidParametersError(`the run was trained with --${dashed(name)} ${stored[key]}; omit the flag, or start a new run`)
  }
}

/** @throws InvalidParametersError when the run in `path` cannot be resumed in its own folder */
async function checkInPlace(context: RunContext, flags: RunFlags, path: string): Promise<void> {
  if (flags.out !== undefined && resolve(context.cwd, flags.out) !== path) {
    throw new InvalidParametersError('--resume writes to the folder of the resumed run; omit --out')
  }
  if (flags.detach) throw new InvalidParametersError('--resume must follow the job to update the run folder; omit --detach')
  await context.readyToResume(readConfig(path).job, path)
}

/** The folder of a new run. A detached run has none. */
function newFolder(context: RunContext, flags: RunFlags, spec: JobSpec): RunFolder | undefined {
  if (flags.detach) return undefined
  if (flags.out !== undefined) return RunFolder.create(resolve(context.cwd, flags.out))
  return RunFolder.createNext(resolve(context.cwd, defaultOut(spec, context.date())))
}

/** @throws InvalidParametersError if `file` is not an existing .solverstate file */
function snapshotFile(context: RunContext, file: string): string {
  const path = resolve(context.cwd, file)
  if (!path.endsWith('.solverstate')) throw new InvalidParametersError(`--snapshot takes a .solverstate, not ${file}`)
  if (!existsSync(path)) throw new InvalidParametersError(`--snapshot ${file}: there is no such file`)
  return path
}

/**
 * Reads the training settings from a model file or a solver, and warns about those that gradmesh handles differently.
 *
 * @param data - the dataset; if undefined, the file's own dataset is used
 */
async function settingsFromFile(context: RunContext, file: string | undefined, data: string | undefined): Promise<Partial<JobSpec>> {
  if (file === undefined) return {}
  const { sourceOf } = await import('../training/index.ts')
  const [source, path] = [sourceOf(file), resolve(context.cwd, file)]
  const settings = (await source?.settings?.(path)) ?? {}
  const own = data === undefined ? await source?.data?.(path) : undefined
  for (const note of (await source?.notes?.(path, data ?? own)) ?? []) context.warn(note)
  return own === undefined ? settings : { ...settings, data: own }
}

/** A run folder or a model file may come from somebody else, so naming one must not be enough to run code. @throws InvalidParametersError */
function checkPluginsAreWanted({ allowPlugins, strategy, codec, strategyOption, optimizer }: RunFlags, spec: JobSpec): void {
  const given = { strategy, codec: codec ?? strategyOption?.['codec'], optimizer }
  const inherited = pluginsOf(spec).find(({ kind }) => given[kind] === undefined)
  if (inherited === undefined || allowPlugins) return
  throw new InvalidParametersError(
    `this job would run the ${inherited.kind} ${inherited.reference}, which is code; if you trust it, pass --allow-plugins`
  )
}

/** Returns a path such as `runs/lenet-digits-20260131-235959`. */
function defaultOut(spec: JobSpec, date: Date): string {
  const { prefix, location } = parseUri(spec.data)
  const data = prefix ?? parse(location).name.replace(/[^A-Za-z0-9-]/g, '')
  const time = date
    .toISOString()
    .replace(/[-:]|\..*$/g, '')
    .replace('T', '-')
  const model = basename(spec.model)
    .replace(/^-[mx] /, '')
    .replace(/[^\w.-]/g, '_')
    .slice(0, 64)
  if (spec.scriptArgs !== undefined) return join('runs', `${model}-${time}`)
  return join('runs', `${model}-${data.slice(0, 64) || 'data'}-${time}`)
}
