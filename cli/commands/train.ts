import { existsSync } from 'node:fs'
import { join, resolve } from 'node:path'
import type { Command } from 'commander'
import { GradmeshError, InvalidParametersError, MAX_SLOTS } from '../../common/index.ts'
import { withKindsInHelp } from '../../common/options/index.ts'
import { percent, quote, significant } from '../../common/text/index.ts'
import { type Destination, describeProjectFiles, destinationOf } from '../../files/index.ts'
import { describeRequirements } from '../../files/projects/options.ts'
import type { JobSource, RunCode, RunFolder } from '../../library/commands.ts'
import {
  checkAccuracy,
  checkpointBetweenEpochs,
  dataRoots,
  holdCheckpoint,
  ownResultsHint,
  prepareRun,
  type RunFlags,
  RunRecorder,
  trainOptions
} from '../../library/commands.ts'
import { copyLines, type JobView } from '../../library/job-view.ts'
import type { JobEvent, JobSpec, SpeedVerdict } from '../../node/service-types.ts'
import { isScriptName, ownPython, PYTORCH_ENGINE } from '../../training/names/pytorch.ts'
import {
  causeOf,
  isDivergence,
  isRefusedProgram,
  loopOf,
  pluginsOf,
  UNDO_CHANGE,
  usableTrainers,
  verdictLines,
  withPortAdvice,
  withResumeAdvice
} from '../../training/spec/index.ts'
import { plainSpecOf } from '../../training/torchrun/plain.ts'
import { withChosenStrategy } from '../auto-strategy.ts'
import { applyConfigurationFile } from '../configuration.ts'
import { type Context, runContext } from '../context.ts'
import { findNode } from '../control/discover.ts'
import { type Embedded, embed } from '../control/embedded.ts'
import { announceCheck, replaceNode, showDuringCheck, showJob } from '../follow.ts'
import { addTrainHelp } from '../help/train.ts'
import { INTERRUPTED, interruptible } from '../interrupt.ts'
import { addFlags, addNegations, atNode, checkEmbedded, nodeCommand, text } from '../options.ts'
import { codeOfScript, looksPlain, trainingFlagOf } from '../plain-script.ts'
import { readyToResume } from '../ready-to-resume.ts'
import { type RemoteRun, withRemoteFiles } from '../remote-run.ts'
import { exportAdvice, repeatedFrom, resumeCommand, withArguments, withPresentCode } from '../resume-command.ts'
import { ANY_SCRIPT_HELP, MODULE_FLAG, refuseNotebook, scriptNamed } from '../script-argument.ts'
import { dataLines } from '../terminal/data-summary.ts'
import { localNode } from '../terminal/hosts.ts'
import { isRoutine, routineEvents } from '../terminal/routine-notes.ts'
import { ALL_TRAINERS_FLAG, deliveryOn, noteOn, ScriptView } from '../terminal/script-view.ts'
import { showSharing } from '../terminal/sharing.ts'
import { runScript } from './run.ts'

export interface TrainFlags extends RunFlags {
  allTrainers?: boolean
  node?: string
}

/** The node that the job is submitted to. `embedded` is set if that node runs in this process. */
interface Target extends JobSource {
  embedded?: Embedded
}

export function trainCommand(context: Context): Command {
  const command = nodeCommand(
    'train',
    'train a model; if a node runs on this machine, the job runs on its mesh and outlives this command, otherwise it runs on local trainers'
  )
    .usage('[options] [script] [-- args...]')
    .argument('[script]', `${ANY_SCRIPT_HELP}, instead of --model and --data (docs/train/attach.md)`)
    .argument('[args...]', "the script's own arguments, after --")
    .option(...MODULE_FLAG)
    .flag('--config <file>', 'read flags from this YAML file; those on the command line take precedence', text)
    .option(...ALL_TRAINERS_FLAG)
  addNegations(addFlags(command, withKindsInHelp(trainOptions)), trainOptions)
  addTrainHelp(command, trainOptions)
  return command.action(async (script: string | undefined, args: string[]) => {
    await applyConfigurationFile(command, context.cwd)
    const flags = withScript(command.opts<TrainFlags>(), script, args)
    const asTraining = () => withRemoteFiles(context, flags, (local, remote) => train(context, local, remote))
    await (flags.scriptArgs !== undefined && flags.trainers === 1 ? trainAlone(context, flags, asTraining) : asTraining())
  })
}

/** A job of one trainer runs any script: as a training job if it can be one, and otherwise as plain Python would. */
async function trainAlone(context: Context, flags: TrainFlags, asTraining: () => Promise<void>): Promise<void> {
  const flag = trainingFlagOf(flags)
  if (flag !== undefined || !looksPlain(await codeOfScript(context, flags))) {
    try {
      return await asTraining()
    } catch (error) {
      if (!(error instanceof InvalidParametersError && isRefusedProgram(error.message))) throw error
      if (flag !== undefined)
        throw new InvalidParametersError(withPortAdvice(error.message, `omit --${flag} to run it as plain Python would, or port it`))
    }
  }
  context.output.line('the script runs as plain Python would, because gradmesh has no part in its loop')
  const { spec } = await prepareRun(runContext(context), { ...flags, out: undefined, detach: true })
  await runScript(context, plainSpecOf(spec), flags)
}

export function withScript<Flags extends TrainFlags>(
  given: Flags & { module?: boolean },
  name: string | undefined,
  scriptArgs: string[]
): Flags {
  const script = scriptNamed(name, given.module)
  refuseNotebook(given.model)
  const flags = { ...given }
  delete flags.module
  if (script === undefined) return flags
  if (!isScriptName(script) || flags.model !== undefined) {
    throw new InvalidParametersError(
      `unexpected argument '${script}'; give one of FILE.py, an installed Python command, -m MODULE and --model`
    )
  }
  return { ...flags, model: script, scriptArgs }
}

async function train(context: Context, flags: TrainFlags, remote: RemoteRun): Promise<void> {
  if (flags.detach && flags.out !== undefined) {
    throw new InvalidParametersError(
      '--out cannot be combined with --detach; omit --detach, or download the results later with mesh fetch JOB --out DIR'
    )
  }
  checkEmbedded(flags, 'the job')
  if (flags.detach && flags.minAccuracy !== undefined) {
    context.output.warn('--min-accuracy has no effect with --detach, because this command ends before the accuracy is known')
  }
  const catchUp = (job: string, path: string) => readyToResume(context, job, path, flags.node, flags.embedded)
  const commandFor = (code: RunCode) => withPresentCode(context, code)
  const commandWith = (args: string[]) => withArguments(context, flags.scriptArgs ?? [], args)
  const preparing = { ...runContext(context), readyToResume: catchUp, commandFor, commandWith }
  const { spec: asked, folder, resumed } = await prepareRun(preparing, flags)
  const releaseCheckpoint = resumed === undefined ? undefined : holdCheckpoint(resumed)
  let begun = false
  // The action of the first Ctrl-C. Until the job has started there is nothing to save, so it simply aborts.
  let onFirst = (abort: () => void) => abort()
  try {
    await interruptible(
      context,
      abort => onFirst(abort),
      async signal => {
        const target = await chooseTarget(context, flags, asked, signal)
        try {
          const spec = await withChosenStrategy(context, target.service, asked, signal)
          if (spec.requirements !== undefined) context.output.line(describeRequirements(spec.requirements))
          const destination = destinationOf(spec, { cwd: context.cwd, isNamed: flags.scriptArgs !== undefined })
          const script = new ScriptView(context.output, flags.allTrainers)
          let submission = showSharing(target.service, context.output, spec, target.service.submit(spec, { signal }))
          if (target.embedded && spec.scriptArgs && context.output.live)
            submission = showDuringCheck(target.service, context.output, script, submission)
          else if (spec.scriptArgs) submission = announceCheck(context.output, submission)
          const accepted = await submission.catch(error => withEarlierCheckpoint(context, error, resumed))
          const { job, warnings, data, model = [], settings, revision } = accepted
          begun = true
          releaseCheckpoint?.()
          if (data !== undefined) context.output.lines(dataLines(data))
          context.output.lines(spec.scriptArgs ? model.filter(line => !isRoutine(line)) : model)
          for (const warning of warnings) context.output.warn(warning)
          context.output.record({ type: 'submitted', job, out: folder === undefined ? null : remote.show(folder.path), data })
          if (resumed !== undefined) context.output.line(`resuming from checkpoint ${remote.show(resumed)}`)
          if (folder === undefined)
            return context.output.line(`job ${job} has begun; follow it: ${context.mesh} logs ${job}${atNode(flags.node)}`)
          folder.begin({ job, spec, settings, revision }, context.date(), resumed && remote.show(resumed))
          context.output.line(`job ${job}, results in ${remote.show(folder.path)}`)
          const following = new AbortController()
          onFirst = () => {
            if (target.embedded === undefined) stopFollowing(context, `${job}${atNode(flags.node)}`, remote.show(folder.path), following)
            else stopJob(context, target, job, following)
          }
          const view = await followInto(context, target, job, folder, AbortSignal.any([signal, following.signal]), script, {
            mlflow: flags.mlflow,
            destination,
            omits: spec.scriptArgs && routineEvents(model)
          })
          await remote.finish()
          await conclude(context, flags, spec, view, folder, remote)
          const mayHint = view.state === 'done' && destination !== undefined && !context.output.json
          const hint = mayHint ? await ownResultsHint(folder, destination.project) : undefined
          if (hint !== undefined) context.output.line(hint)
        } finally {
          await target.embedded?.close()
        }
      }
    )
  } finally {
    releaseCheckpoint?.()
    if (begun) folder?.close()
    else folder?.abandon()
  }
}

export async function chooseTarget(context: Context, flags: TrainFlags, spec: JobSpec, signal: AbortSignal): Promise<Target> {
  if (!flags.embedded) {
    const found = await findNode({ base: context.stateBase, node: flags.node, embedded: flags.node !== undefined, signal })
    if (found !== undefined) {
      // A script's job says where it runs when its trainers start.
      if (spec.scriptArgs === undefined || found.client.isRemote) context.output.line(`submitting the job to ${localNode(found.name)}`)
      if (flags.engineModule !== undefined)
        context.output.warn(`--engine-module applies only to local trainers; pass it to ${context.mesh} join`)
      if (flags.python !== undefined) context.output.warn(`--python applies only to local trainers; pass it to ${context.mesh} join`)
      return { service: found.client }
    }
    if (flags.detach)
      throw new InvalidParametersError(`--detach needs a running node to keep the job alive; start one with ${context.mesh} join`)
  }
  const trainers = usableTrainers(spec)
  checkLocalTrainers(trainers)
  const options = {
    engines: flags.engineModule?.map(file => resolve(context.cwd, file)),
    trainers,
    threads: spec.threads,
    python: flags.python ?? (spec.engine === PYTORCH_ENGINE ? ownPython(context.env) : undefined),
    ...(pluginsOf(spec).length > 0 && { allowPlugins: true }),
    ...(spec.requirements !== undefined && { allowRequirements: true }),
    dataRoots: dataRoots(flags.dataRoot, context.cwd),
    signal
  }
  const embedded = await embed(context, options, 'mesh status, logs and stop will not find this run')
  return { service: embedded.node, embedded }
}

/** @throws InvalidParametersError if the job needs more trainers than an embedded node can have */
function checkLocalTrainers(trainers: JobSpec['trainers']): void {
  const least = typeof trainers === 'object' ? trainers.min : trainers
  if (least === 'all' || least <= MAX_SLOTS) return
  throw new InvalidParametersError(`--trainers ${least}: one machine has at most ${MAX_SLOTS} trainers; add machines with mesh join`)
}

/** Shows the job and records it in its run folder until it ends. */
async function followInto(
  context: Context,
  target: Target,
  job: string,
  folder: RunFolder,
  signal: AbortSignal,
  script: ScriptView,
  { omits, ...options }: { mlflow?: string; destination?: Destination; omits?(event: JobEvent): boolean }
): Promise<JobView> {
  const recorder = new RunRecorder(folder, target, job, {
    signal,
    ...options,
    warn: context.output.warn,
    note: noteOn(context.output),
    onDelivery: deliveryOn(context.output)
  })
  let evaluated = false
  let speed: { message: string; verdict: SpeedVerdict; at: number } | undefined
  const view = await showJob({
    source: target,
    job,
    output: context.output,
    script,
    next: async () => (target.embedded === undefined ? replaceNode(context, target.service, job, signal) : undefined),
    signal,
    reportsFailure: true,
    // A failed job advises fetching its files first. This command has them already and gives its own advice at the end.
    rewrite: event => (event.type === 'state' && event.message !== undefined ? { ...event, message: causeOf(event.message) } : event),
    // The last verdict also covers the time that the results need to get here.
    defers: event => (event.type === 'log' && event.verdict?.whole !== undefined) || omits?.(event) === true,
    onEvent(event) {
      if (event.type === 'log' && event.verdict?.whole) speed = { message: event.message, verdict: event.verdict, at: context.now() }
      recorder.record(event)
      evaluated ||= event.type === 'evaluation'
    }
  })
  const { step, loss, accuracy, score, dataWaitMs, resumes, spec: submitted } = await target.service.job(job, { signal })
  if (view.state === 'done' && step === resumes?.step)
    context.output.line(`no step was trained, because the run was complete at step ${step}; give it more epochs or steps to continue`)
  // The last metrics can be several steps older than a failure or a script's `break`, and a resumed run that was complete has none.
  if (view.state === 'failed' || view.step === 0 || loopOf(submitted).name === 'script') view.step = Math.max(view.step, step)
  Object.assign(view, { dataWaitMs, score, lr: submitted.lr, trainingLoss: evaluated ? undefined : loss })
  // The result is that of the exported model, which need not be the last one that was evaluated.
  if (view.state === 'done' && !loopOf(submitted).scoresModel && (submitted.keepBest ?? submitted.earlyStop) !== undefined)
    Object.assign(view, { accuracy, trainingLoss: undefined })
  await recorder.finish(view.state === 'done', target.embedded?.node)
  if (speed !== undefined) context.output.lines(verdictLines(speed.message, speed.verdict, context.now() - speed.at))
  return view
}

async function conclude(
  context: Context,
  flags: TrainFlags,
  spec: JobSpec,
  view: JobView,
  folder: RunFolder,
  remote: RemoteRun
): Promise<void> {
  const { output } = context
  const { job, state, step, message } = view
  const { checkpoint } = folder
  const out = remote.show(folder.path)
  const model = state === 'done' && folder.model !== undefined ? remote.show(folder.model) : null
  output.record({
    type: 'result',
    job,
    state,
    accuracy: view.accuracy ?? null,
    score: view.score,
    step,
    out,
    model,
    dataWaitMs: view.dataWaitMs
  })
  const resume = () => {
    output.lines(exportAdvice(context, spec.env))
    // Only the node knows the rate with which a Keras model was compiled.
    return resumeCommand(context, { spec: { ...spec, lr: view.lr ?? spec.lr }, state, message }, { path: folder.path, shown: out }, flags)
  }
  const results = describeProjectFiles(folder.projectFiles, out)
  if (state !== 'done') output.lines(results)
  if (state === 'failed') {
    if (folder.model !== undefined) output.line(`the script failed after its last epoch; its model is ${remote.show(folder.model)}`)
    const failure = `job ${job} failed: ${message ?? 'no reason was given'}`
    if (checkpoint !== undefined) throw new GradmeshError(withResumeAdvice(failure, checkpoint, await resume()))
    throw new GradmeshError(isDivergence(message) ? `${failure}; there is no checkpoint to resume from` : failure)
  }
  if (state !== 'done') {
    if (checkpoint !== undefined) output.line(`resume with: ${await resume()}`)
    if (context.exitCode !== INTERRUPTED) context.exitCode = 1
    return
  }
  output.lines(copyLines(view))
  if (view.accuracy !== undefined) output.line(`test accuracy ${percent(view.accuracy)}`)
  else if (view.score !== undefined) output.line(`${view.score.name} ${significant(view.score.value)}`)
  else if (view.trainingLoss !== undefined) output.line(`training loss ${significant(view.trainingLoss)}`)
  if (model !== null) output.line(`model ${model}`)
  for (const name of model === null ? ['output'] : ['pretrained', 'output'])
    if (existsSync(join(folder.path, name))) output.line(`${name} ${remote.show(join(folder.path, name))}`)
  output.lines(results)
  checkAccuracy(view, flags.minAccuracy, loopOf(spec))
}

/** Rethrows the error of a submission. A script that cannot continue its unfinished epoch gets the command that begins it again. */
function withEarlierCheckpoint(context: Context, error: unknown, resumed: string | undefined): never {
  if (!(error instanceof InvalidParametersError && error.message.includes(UNDO_CHANGE)) || resumed === undefined) throw error
  const earlier = checkpointBetweenEpochs(resumed)
  if (earlier === undefined) throw error
  const advice = `undo that change, or resume from the end of an earlier epoch with: ${repeatedFrom(context, 'train', earlier)}`
  throw new InvalidParametersError(
    error.message.replace(UNDO_CHANGE, () => advice),
    { cause: error }
  )
}

/** Handles Ctrl-C if the job runs on another node, where it continues. */
function stopFollowing({ output, mesh }: Context, job: string, out: string, following: AbortController): void {
  output.endLive()
  output.line(
    `no longer following; the job continues. Follow it: ${mesh} logs ${job}; stop it: ${mesh} stop ${job}; its results: ${mesh} fetch ${job} --out ${quote(out)}`
  )
  following.abort()
}

/** Handles Ctrl-C if the job runs in this process: stops it cleanly with a checkpoint. */
function stopJob(context: Context, { service }: Target, job: string, following: AbortController): void {
  context.exitCode = INTERRUPTED
  context.output.endLive()
  context.output.line('stopping with a checkpoint; Ctrl-C again stops at once')
  service.stop(job).catch(error => {
    context.output.error(error)
    following.abort()
  })
}
