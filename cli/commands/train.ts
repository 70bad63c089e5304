import { existsSync } from 'node:fs'
import { basename, join, parse, resolve } from 'node:path'
import type { Command } from 'commander'
import pLimit from 'p-limit'
import { version } from '../../actors/jobs/version.ts'
import {
  causeOf,
  DEFAULT_PRIORITY,
  isDivergence,
  type JobSpec,
  MAX_PRIORITY,
  resumeFlags,
  withResumeAdvice
} from '../../actors/training/service-types.ts'
import { GradmeshError, InvalidParametersError, MAX_SLOTS, MAX_TRAINERS } from '../../common/index.ts'
import { percent, quote, significant } from '../../common/text/index.ts'
import { parseUri } from '../../datasets/uri.ts'
import type { Context, LocalMesh } from '../context.ts'
import { findNode, otherNode } from '../control/discover.ts'
import { serveEmbedded } from '../control/embedded.ts'
import type { ControlServer } from '../control/server.ts'
import { addDataOptions, DATA_HELP } from '../data-options.ts'
import { type JobSource, showJob } from '../follow.ts'
import { INTERRUPTED, interruptible } from '../interrupt.ts'
import { type JobFlags, jobSpec } from '../job-spec.ts'
import { updateOptions } from '../optimizer-options.ts'
import { atNode, dataRoots, flag, list, nodeCommand, text } from '../options.ts'
import { after, duration, integer, number, oneOf, option, trainers, where } from '../parse.ts'
import { readyToResume } from '../ready-to-resume.ts'
import { type RemoteRun, withRemoteFiles } from '../remote-run.ts'
import { earlierRun, RunFolder, readConfig, runOf } from '../run-folder.ts'
import { dataLines } from '../terminal/data-summary.ts'
import type { JobView } from '../terminal/job-view.ts'
import { nodeLogger } from '../terminal/logger.ts'

interface TrainFlags extends JobFlags {
  out?: string
  resume?: string
  snapshot?: string
  detach?: boolean
  embedded?: boolean
  dataRoot?: string[]
  engineModule?: string[]
  minAccuracy?: number
  node?: string
}

/** The node that the job is submitted to. `embedded` is set if that node runs in this process. */
interface Target extends JobSource {
  embedded?: { node: LocalMesh; control?: ControlServer }
}

export function trainCommand(context: Context): Command {
  const command = nodeCommand(
    'train',
    'train a model; if a node runs on this machine, the job runs on its mesh and outlives this command, otherwise it runs on local trainers'
  )
    .addOption(
      flag(
        '--model <name|file>',
        'a built-in model such as lenet (docs/models.md), or an ONNX, YAML, JSON or Caffe (.prototxt) file, which is sent with the job',
        text
      )
    )
    .addOption(
      flag('--solver <file>', 'a Caffe solver, which sets the net, learning rate, iterations, tests and snapshots (docs/caffe.md)', text)
    )
    .addOption(flag('--engine <name>', 'run the model with an engine that the nodes loaded with --engine-module (docs/engines.md)', text))
    .addOption(list('--engine-module <file>', 'with local trainers, load an engine from this module; may be repeated', text))
    .addOption(flag('--weights <file>', 'initial weights for a Caffe net, as a .caffemodel file', text))
    .addOption(flag('--data <uri>', `${DATA_HELP}; a Caffe net's default is its own data source`, text))
  addDataOptions(command)
    .addOption(
      flag(
        '--loss <name>',
        'the loss: softmax-ce, soft-ce, bce, mse, l1, huber, or output:NAME for a model output (default: softmax-ce, or mse for regression targets)',
        text
      )
    )
    .addOption(list('--freeze <glob>', 'do not train parameters whose names match this pattern, with * and ?; may be repeated', text))
    .addOption(
      flag('--strategy <name>', 'how trainers synchronize, such as allreduce or gossip (default: allreduce; docs/strategies.md)', text)
    )
    .addOption(flag('--strategy-option <key=value>', 'set an option of the strategy (docs/strategies.md); may be repeated', option))
    .addOption(
      flag(
        '--codec <name>',
        'compress updates before sending them: fp16, bf16, int8, top-k:0.01, threshold:0.001, adaptive-threshold, sign, qsgd or powersgd:2',
        text
      )
    )
    .addOption(
      flag(
        '--aggregate <name>',
        'combine updates with a robust rule instead of the mean: median, trimmed-mean, centered-clipping or krum',
        text
      )
    )
    .addOption(
      flag('--backup-workers <b>', 'finish each allreduce step without the slowest b trainers (default: 0)', integer(0, MAX_TRAINERS - 1))
    )
    .addOption(
      flag(
        '--stages <k>',
        'split the gradients into k buckets, to overlap communication with the backward pass (default: 1)',
        integer(1, 16)
      )
    )
    .addOption(
      flag('--trainers <n|min..max|all>', 'number of trainers; a range uses as many as are available (default: all, at least 1)', trainers)
    )
    .addOption(
      flag(
        '--priority <n>',
        `scheduling priority from 0 to ${MAX_PRIORITY}; higher runs first (default: ${DEFAULT_PRIORITY}; docs/jobs.md)`,
        integer(0, MAX_PRIORITY)
      )
    )
    .addOption(
      flag(
        '--slice <time>',
        'time slice: how long the job keeps its devices while jobs of equal priority wait (default: 1m)',
        duration(1000, 86_400_000)
      )
    )
    .addOption(
      flag(
        '--where <labels>',
        'train only on nodes with these labels (see mesh join --label), such as gpu=h200,region=eu; device=cpu selects CPUs',
        where
      )
    )
    .addOption(
      flag(
        '--after <job>',
        'start after this job succeeds; use JOB:failed to start after it fails, or JOB:any for either; may be repeated',
        after
      )
    )
    .addOption(flag('--epochs <n>', 'number of passes over the data (default: 3)', integer(1, 1_000_000)))
    .addOption(flag('--steps <n>', 'number of steps to train; with --epochs, the first limit reached ends the job', integer(1)))
    .addOption(flag('--batch <n>', 'batch size per trainer (default: 32)', integer(1, 1_000_000)))
    .addOption(flag('--global-batch <n>', 'total batch size, which stays constant as trainers join and leave', integer(1, 100_000_000)))
    .addOption(flag('--accumulate <k>', 'accumulate gradients over k batches per step (default: 1)', integer(1, 65_536)))
    .addOption(flag('--lr <rate>', 'learning rate (default: 0.01)', number({ above: 0, to: 1e6 })))
    .option('--scale-lr', 'scale the learning rate with the number of trainers (synchronous strategies only)')
    .option('--no-scale-lr', 'turn off --scale-lr when resuming a run')
    .addOption(flag('--seed <n>', 'random seed (default: 1)', integer(0)))
    .addOption(
      flag(
        '--on-split <what>',
        'what to do if the job loses its quorum, as in a network partition: wait or continue (default: wait)',
        oneOf('wait', 'continue')
      )
    )
    .option('--wait', 'wait for devices or labels that the mesh does not have yet, instead of failing')
    .addOption(
      flag(
        '--checkpoint-every <steps>',
        'checkpoint interval, in steps of the trainer that writes them (default: after each epoch)',
        integer(1)
      )
    )
    .addOption(flag('--evaluate-every <steps>', 'evaluate on the test set at this interval (default: after each epoch)', integer(1)))
    .addOption(flag('--log-every <steps>', 'report metrics at this interval (default: 10)', integer(1, 1_000_000)))
    .addOption(flag('--name <text>', 'a display name for the job', text))
    .option('--out <dir>', 'the run folder or URL, for metrics, checkpoints and the model (default: runs/MODEL-DATA-TIME)')
    .option(
      '--resume <dir>',
      'resume a run from its newest checkpoint, or start a new run from DIR/checkpoints/STEP; other flags override its settings'
    )
    .option('--snapshot <file>', 'resume from a Caffe .solverstate file and the weights that it refers to')
    .option('--share-data', 'serve the files of --data from this node to trainers on other nodes (docs/storage.md)')
    .option('--detach', 'submit the job and exit (requires a running node)')
    .option('--embedded', 'use local trainers even if a node runs on this machine')
    .addOption(
      list('--data-root <dir>', 'with local trainers, allow --data to read only from this folder or URL prefix; may be repeated', text)
    )
    .addOption(
      flag('--min-accuracy <a>', 'exit with 1 if the final test accuracy is below this value, from 0 to 1', number({ from: 0, to: 1 }))
    )
    .action((flags: TrainFlags) => withRemoteFiles(context, flags, (local, remote) => train(context, local, remote)))
  for (const option of updateOptions()) command.addOption(option)
  return command
}

async function train(context: Context, flags: TrainFlags, remote: RemoteRun): Promise<void> {
  if (flags.detach && flags.out !== undefined) {
    throw new InvalidParametersError(
      '--out cannot be combined with --detach; omit --detach, or download the results later with mesh fetch JOB --out DIR'
    )
  }
  if (flags.embedded && (flags.detach || flags.node !== undefined)) {
    throw new InvalidParametersError('--embedded runs the job inside this command, so it cannot be combined with --detach or --node')
  }
  if (flags.detach && flags.minAccuracy !== undefined) {
    context.output.warn('--min-accuracy has no effect with --detach, because this command ends before the accuracy is known')
  }
  const { spec, folder, resumed } = await prepare(context, flags)
  let begun = false
  // The action of the first Ctrl-C. Until the job has started there is nothing to save, so it simply aborts.
  let onFirst = (abort: () => void) => abort()
  try {
    await interruptible(
      context,
      abort => onFirst(abort),
      async signal => {
        const target = await chooseTarget(context, flags, spec, signal)
        try {
          const { job, warnings, data } = await target.service.submit(spec, { signal })
          begun = true
          if (data !== undefined) for (const line of dataLines(data)) context.output.line(line)
          for (const warning of warnings) context.output.warn(warning)
          context.output.record({ type: 'submitted', job, out: folder === undefined ? null : remote.show(folder.path), data })
          if (resumed !== undefined) context.output.line(`resuming from checkpoint ${remote.show(resumed)}`)
          if (folder === undefined) {
            context.output.line(`job ${job} has begun; follow it: ${context.mesh} logs ${job}${atNode(flags.node)}`)
            return
          }
          folder.writeConfig({
            job,
            spec,
            version,
            node: process.version,
            started: context.date().toISOString(),
            resumed: resumed === undefined ? null : remote.show(resumed)
          })
          context.output.line(`job ${job}, results in ${remote.show(folder.path)}`)
          const following = new AbortController()
          onFirst = () => {
            if (target.embedded === undefined) stopFollowing(context, `${job}${atNode(flags.node)}`, following)
            else stopJob(context, target, job, following)
          }
          const view = await followInto(context, target, job, folder, AbortSignal.any([signal, following.signal]))
          await remote.finish()
          conclude(context, flags, spec, view, folder, remote)
        } finally {
          await closeTarget(target)
        }
      }
    )
  } finally {
    if (begun) folder?.close()
    else folder?.abandon()
  }
}

/** Validates the job and claims its run folder, so that bad input is rejected before anything starts. */
async function prepare(context: Context, flags: TrainFlags): Promise<{ spec: JobSpec; folder?: RunFolder; resumed?: string }> {
  if (flags.resume !== undefined) {
    if (flags.snapshot !== undefined)
      throw new InvalidParametersError('--resume takes a run and --snapshot takes a Caffe snapshot: give one of the two')
    const named = resolve(context.cwd, flags.resume)
    const path = runOf(named)
    // A run from a chosen checkpoint gets a folder of its own, so that it does not mix with the later checkpoints of the earlier run.
    const inPlace = path === named
    if (inPlace) await checkInPlace(context, flags, path)
    const { config, checkpoint } = earlierRun(named)
    // Prefer the run's own copy of the model to the original file.
    const model = flags.solver === undefined ? (flags.model ?? (await copyOf(config.spec.model, path))) : undefined
    // A solver that is given on resume starts the next stage of training, so its settings override those of the run.
    const earlier = { ...config.spec, ...(await settingsFromFile(context, flags.solver, flags.data ?? config.spec.data)) }
    const weights = flags.weights ?? (earlier.weights === undefined ? undefined : copyOfWeights(path))
    const spec = await checked(context, { ...jobSpec({ ...flags, model, weights }, context.cwd, earlier), resume: checkpoint })
    return { spec, folder: inPlace ? RunFolder.resume(path) : newFolder(context, flags, spec), resumed: checkpoint }
  }
  // Another engine has its own model formats.
  const file = flags.engine === undefined ? (flags.solver ?? flags.model) : undefined
  const asked = jobSpec(flags, context.cwd, await settingsFromFile(context, file, flags.data))
  const spec = await checked(context, flags.snapshot === undefined ? asked : { ...asked, resume: snapshotFile(context, flags.snapshot) })
  return { spec, folder: newFolder(context, flags, spec) }
}

/** @throws InvalidParametersError when the run in `path` cannot be resumed in its own folder */
async function checkInPlace(context: Context, flags: TrainFlags, path: string): Promise<void> {
  if (flags.out !== undefined && resolve(context.cwd, flags.out) !== path) {
    throw new InvalidParametersError('--resume writes to the folder of the resumed run; omit --out')
  }
  if (flags.detach) throw new InvalidParametersError('--resume must follow the job to update the run folder; omit --detach')
  await readyToResume(context, readConfig(path).job, path, flags.node)
}

/** The folder of a new run. A detached run has none. */
function newFolder(context: Context, flags: TrainFlags, spec: JobSpec): RunFolder | undefined {
  if (flags.detach) return undefined
  if (flags.out !== undefined) return RunFolder.create(resolve(context.cwd, flags.out))
  return RunFolder.createNext(resolve(context.cwd, defaultOut(spec, context.date())))
}

/** @throws InvalidParametersError if `file` is not an existing .solverstate file */
function snapshotFile(context: Context, file: string): string {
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
async function settingsFromFile(context: Context, file: string | undefined, data: string | undefined): Promise<Partial<JobSpec>> {
  if (file === undefined) return {}
  const { modelData, modelNotes, modelSettings, sourceOf } = await import('../../actors/training/index.ts')
  const model = sourceOf(file) === undefined ? file : resolve(context.cwd, file)
  const settings = await modelSettings(model)
  const own = data === undefined ? await modelData(model) : undefined
  const trained = data ?? own
  for (const note of await modelNotes(model, trained === undefined ? {} : { data: trained })) context.output.warn(note)
  return own === undefined ? settings : { ...settings, data: own }
}

/** Validates the job's model, and returns the job with an absolute path to its model file. */
async function checked(context: Context, spec: JobSpec): Promise<JobSpec> {
  const { checkModel, sourceOf } = await import('../../actors/training/index.ts')
  const path = resolve(context.cwd, spec.model)
  const isFile = spec.engine === undefined ? sourceOf(spec.model) !== undefined : existsSync(path)
  const model = isFile ? path : spec.model
  await checkModel({ ...spec, model })
  return { ...spec, model }
}

/** Returns the path of the run folder's copy of the model file, if it has one. */
async function copyOf(model: string, run: string): Promise<string | undefined> {
  const { modelFileName } = await import('../../actors/training/index.ts')
  const copy = join(run, 'model', modelFileName(model))
  return existsSync(copy) ? copy : undefined
}

/** Returns the path of the run folder's copy of the initial weights, if it has one. */
function copyOfWeights(run: string): string | undefined {
  const copy = join(run, 'model', 'weights.caffemodel')
  return existsSync(copy) ? copy : undefined
}

/** Returns a path such as `runs/lenet-digits-20260131-235959`. */
function defaultOut(spec: JobSpec, date: Date): string {
  const { prefix, location } = parseUri(spec.data)
  const data = prefix ?? parse(location).name.replace(/[^A-Za-z0-9-]/g, '')
  const time = date
    .toISOString()
    .replace(/[-:]|\..*$/g, '')
    .replace('T', '-')
  return join(
    'runs',
    `${basename(spec.model)
      .replace(/[^\w.-]/g, '_')
      .slice(0, 64)}-${data.slice(0, 64) || 'data'}-${time}`
  )
}

async function chooseTarget(context: Context, flags: TrainFlags, spec: JobSpec, signal: AbortSignal): Promise<Target> {
  if (!flags.embedded) {
    const found = await findNode({ base: context.stateBase, node: flags.node, embedded: flags.node !== undefined, signal })
    if (found !== undefined) {
      context.output.line(`submitting the job to node ${found.name}`)
      if (flags.engineModule !== undefined)
        context.output.warn(`--engine-module applies only to local trainers; pass it to ${context.mesh} join`)
      return { service: found.client }
    }
    if (flags.detach)
      throw new InvalidParametersError(`--detach needs a running node to keep the job alive; start one with ${context.mesh} join`)
  }
  const { trainers } = spec
  checkLocalTrainers(trainers)
  const engines = flags.engineModule?.map(file => resolve(context.cwd, file))
  const node = await context.startEmbedded({
    engines,
    trainers,
    dataRoots: dataRoots(flags.dataRoot, context.cwd),
    logger: nodeLogger(context.output, 'warn'),
    signal
  })
  for (const warning of node.warnings) context.output.warn(warning)
  // Training does not need the control socket, which fails if the home folder is read-only or its path is too long.
  const control = await serveEmbedded(context.stateBase, node).catch(error => {
    context.output.warn(`mesh status, logs and stop will not find this run: ${error.message}`)
    return undefined
  })
  return { service: node, embedded: { node, control } }
}

/** @throws InvalidParametersError if the job needs more trainers than an embedded node can have */
function checkLocalTrainers(trainers: JobSpec['trainers']): void {
  const least = typeof trainers === 'object' ? trainers.min : trainers
  if (least === 'all' || least <= MAX_SLOTS) return
  throw new InvalidParametersError(`--trainers ${least}: one machine has at most ${MAX_SLOTS} trainers; add machines with mesh join`)
}

async function closeTarget({ embedded }: Target): Promise<void> {
  await embedded?.control?.close()
  await embedded?.node.close()
}

/** Follows the job until it ends. Checkpoints are downloaded as they appear, so that they outlive the node that wrote them. */
async function followInto(context: Context, target: Target, job: string, folder: RunFolder, signal: AbortSignal): Promise<JobView> {
  const options = { signal, warn: (message: string) => context.output.warn(message) }
  const syncs = pLimit(1)
  const sync = () =>
    folder.sync(target.service, job, options).catch(error => {
      if (!signal.aborted) context.output.warn(`the job's files could not be fetched now: ${(error as Error).message}`)
    })
  let gap = false
  let evaluated = false
  const view = await showJob({
    source: target,
    job,
    output: context.output,
    next: async () => (target.embedded === undefined ? otherNode(context, job) : undefined),
    signal,
    // A failed job advises fetching its files first. This command has them already and gives its own advice at the end.
    rewrite: event => (event.type === 'state' && event.message !== undefined ? { ...event, message: causeOf(event.message) } : event),
    onEvent(event) {
      try {
        folder.append(event)
      } catch (error) {
        // A full disk must not stop training.
        if (!gap) context.output.warn(`metrics are missing from now on: ${(error as Error).message}`)
        gap = true
      }
      if (event.type === 'checkpoint') void syncs(sync)
      evaluated ||= event.type === 'evaluation'
    }
  })
  const { step, loss, dataWaitMs } = await target.service.job(job, { signal })
  // The last metrics can be several steps older than a failure, and a resumed run that was already complete has none.
  if (view.state === 'failed' || view.step === 0) view.step = Math.max(view.step, step)
  Object.assign(view, { dataWaitMs, trainingLoss: evaluated ? undefined : loss })
  try {
    await syncs(() => folder.finish(target.service, job, view.state === 'done', options))
  } catch (error) {
    if (target.embedded === undefined || signal.aborted) throw error
    // The embedded node deletes its folder when it closes. Keep the job's files, so that a full disk does not cost hours of training.
    const kept = target.embedded.node.keepFiles(job)
    throw new GradmeshError(`cannot save the job's files to ${folder.path}: ${(error as Error).message}; they are kept in ${kept}`, {
      cause: error
    })
  }
  return view
}

function conclude(context: Context, flags: TrainFlags, spec: JobSpec, view: JobView, folder: RunFolder, remote: RemoteRun): void {
  const { output } = context
  const { job, state, step, message } = view
  const { checkpoint } = folder
  const out = remote.show(folder.path)
  const model = state === 'done' ? folder.model && remote.show(folder.model) : null
  output.record({ type: 'result', job, state, accuracy: view.accuracy ?? null, step, out, model, dataWaitMs: view.dataWaitMs })
  const resume = resumeCommand(context, flags, out)
  if (state === 'failed') {
    const failure = `job ${job} failed: ${message ?? 'no reason was given'}`
    if (checkpoint !== undefined)
      throw new GradmeshError(withResumeAdvice(failure, checkpoint, `${resume}${resumeFlags(message, spec.lr)}`))
    throw new GradmeshError(isDivergence(message) ? `${failure}; there is no checkpoint to resume from` : failure)
  }
  if (state !== 'done') {
    if (checkpoint !== undefined) output.line(`resume with: ${resume}`)
    if (context.exitCode !== INTERRUPTED) context.exitCode = 1
    return
  }
  if (view.accuracy !== undefined) output.line(`test accuracy ${percent(view.accuracy)}`)
  else if (view.trainingLoss !== undefined) output.line(`training loss ${significant(view.trainingLoss)}`)
  output.line(`model ${model}`)
  if (flags.minAccuracy !== undefined && !((view.accuracy ?? 0) >= flags.minAccuracy)) {
    throw new GradmeshError(`the test accuracy ${percent(view.accuracy ?? 0)} is below --min-accuracy ${percent(flags.minAccuracy)}`)
  }
}

/** The command that resumes the run in `out` in the same place. The run folder does not store these flags. */
function resumeCommand(
  { mesh }: Context,
  { embedded, dataRoot = [], engineModule = [], node, shareData }: TrainFlags,
  out: string
): string {
  const roots = dataRoot.map(root => ` --data-root ${quote(root)}`).join('')
  const engines = engineModule.map(file => ` --engine-module ${quote(file)}`).join('')
  return `${mesh} train --resume ${quote(out)}${embedded ? ' --embedded' : ''}${shareData ? ' --share-data' : ''}${roots}${engines}${atNode(node)}`
}

/** Handles Ctrl-C if the job runs on another node, where it continues. */
function stopFollowing({ output, mesh }: Context, job: string, following: AbortController): void {
  output.endLive()
  output.line(
    `no longer following; the job continues. Follow it: ${mesh} logs ${job}; stop it: ${mesh} stop ${job}; its results: ${mesh} fetch ${job} --out DIR`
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
