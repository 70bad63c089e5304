import { resolve } from 'node:path'
import type { Command } from 'commander'
import {
  causeOf,
  DEFAULT_PRIORITY,
  isDivergence,
  type JobSpec,
  MAX_PRIORITY,
  pluginsOf,
  resumeFlags,
  withResumeAdvice
} from '../../actors/training/service-types.ts'
import { GradmeshError, InvalidParametersError, MAX_SLOTS, MAX_TRAINERS } from '../../common/index.ts'
import { percent, quote, significant } from '../../common/text/index.ts'
import type { JobSource } from '../../library/follow.ts'
import { prepareRun, type RunFlags } from '../../library/prepare-run.ts'
import type { RunFolder } from '../../library/run-folder.ts'
import { RunRecorder } from '../../library/run-recorder.ts'
import { withChosenStrategy } from '../auto-strategy.ts'
import type { Context, LocalMesh } from '../context.ts'
import { findNode, otherNode } from '../control/discover.ts'
import { serveEmbedded } from '../control/embedded.ts'
import type { ControlServer } from '../control/server.ts'
import { addDataOptions, DATA_HELP } from '../data-options.ts'
import { showJob } from '../follow.ts'
import { INTERRUPTED, interruptible } from '../interrupt.ts'
import { updateOptions } from '../optimizer-options.ts'
import { atNode, dataRoots, flag, list, nodeCommand, text } from '../options.ts'
import { after, duration, integer, number, oneOf, option, trainers, where } from '../parse.ts'
import { readyToResume } from '../ready-to-resume.ts'
import { type RemoteRun, withRemoteFiles } from '../remote-run.ts'
import { dataLines } from '../terminal/data-summary.ts'
import { copyLines, type JobView } from '../terminal/job-view.ts'
import { nodeLogger } from '../terminal/logger.ts'

export interface TrainFlags extends RunFlags {
  embedded?: boolean
  dataRoot?: string[]
  engineModule?: string[]
  python?: string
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
        'a built-in model such as lenet (docs/models.md), an ONNX, YAML, JSON or Caffe (.prototxt) file, or a PyTorch module as FILE.py:FUNCTION',
        text
      )
    )
    .addOption(
      flag('--solver <file>', 'a Caffe solver, which sets the net, learning rate, iterations, tests and snapshots (docs/caffe.md)', text)
    )
    .addOption(flag('--engine <name>', 'run the model with an engine that the nodes loaded with --engine-module (docs/engines.md)', text))
    .addOption(flag('--python <path>', 'with local trainers, the Python interpreter that runs a PyTorch model (docs/pytorch.md)', text))
    .addOption(list('--engine-module <file>', 'with local trainers, load an engine from this module; may be repeated', text))
    .addOption(
      flag('--weights <file>', "initial weights: a .safetensors file, which is matched by name, or a Caffe net's .caffemodel", text)
    )
    .addOption(flag('--data <uri>', `${DATA_HELP}; a Caffe net's default is its own data source`, text))
  addDataOptions(command)
    .addOption(
      flag(
        '--loss <name>',
        'the loss: softmax-ce, soft-ce, bce, mse, l1, huber, or output:NAME for a model output (default: softmax-ce, or mse for regression targets)',
        text
      )
    )
    .addOption(
      flag('--label-smoothing <share>', 'spread this share of each label over all classes (default: 0)', number({ from: 0, to: 1 }))
    )
    .option('--replace-head', "replace the model's last layer with one for the classes of the data (docs/fine-tuning.md)")
    .addOption(flag('--lora <rank>', 'train only low-rank adapters of this rank, and merge them into the exported model', integer(1, 4096)))
    .addOption(flag('--lora-alpha <alpha>', 'scale the adapters by alpha / rank (default: the rank)', number({ above: 0, to: 1e6 })))
    .addOption(
      list('--lora-target <glob>', 'adapt only weights whose names match this pattern; may be repeated (default: all layers)', text)
    )
    .addOption(list('--freeze <glob>', 'do not train parameters whose names match this pattern, with * and ?; may be repeated', text))
    .addOption(
      flag(
        '--strategy <name|file>',
        'how trainers synchronize: a name such as gossip, auto to choose by measuring, or a plug-in (default: allreduce; docs/strategies.md)',
        text
      )
    )
    .addOption(flag('--strategy-option <key=value>', 'set an option of the strategy (docs/strategies.md); may be repeated', option))
    .addOption(
      flag(
        '--codec <name|file>',
        'compress updates before sending them: fp16, bf16, int8, top-k:0.01, threshold:0.001, adaptive-threshold, sign, qsgd, powersgd:2 or a plug-in',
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
    .addOption(
      flag(
        '--batch <n>',
        'batch size per trainer (default: 32); with --balance, the most samples that a trainer computes at once',
        integer(1, 1_000_000)
      )
    )
    .addOption(flag('--global-batch <n>', 'total batch size, which stays constant as trainers join and leave', integer(1, 100_000_000)))
    .option('--balance', 'split --global-batch in proportion to the measured speed of the trainers (docs/balance.md)')
    .option('--no-balance', 'turn off --balance when resuming a run')
    .addOption(flag('--accumulate <k>', 'accumulate gradients over k batches per step (default: 1)', integer(1, 65_536)))
    .addOption(
      flag('--precision <type>', 'compute in fp32, or in mixed precision with fp16 or bf16 (default: fp32)', oneOf('fp32', 'fp16', 'bf16'))
    )
    .option('--deterministic', 'use only algorithms that give the same result in every run')
    .option('--no-deterministic', 'turn off --deterministic when resuming a run')
    .option('--sync-batch-norm', 'compute batch normalization statistics over the batches of all trainers')
    .option('--no-sync-batch-norm', 'turn off --sync-batch-norm when resuming a run')
    .addOption(
      flag('--threads <n>', 'CPU threads per trainer (default: as set by mesh join, or 1 without a running node)', integer(1, 1024))
    )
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
    .addOption(
      flag(
        '--step-timeout <time>',
        'restart a trainer that takes longer than this to read or compute a batch, such as 90s or 10m (default: off)',
        (name, text) => (text === 'off' ? 0 : duration(1000, 7 * 86_400_000)(name, text))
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
    .addOption(flag('--keep-best <metric>', 'export the model with the best test metric, not the last one', oneOf('loss', 'accuracy')))
    .addOption(
      flag('--early-stop <evaluations>', 'end after this many evaluations without improvement, and export the best model', integer(1))
    )
    .addOption(flag('--log-every <steps>', 'report metrics at this interval (default: 10)', integer(1, 1_000_000)))
    .addOption(flag('--name <text>', 'a display name for the job', text))
    .option('--out <dir>', 'the run folder or URL, for metrics, checkpoints and the model (default: runs/MODEL-DATA-TIME)')
    .option(
      '--resume <dir>',
      'resume a run from its newest checkpoint, or start a new run from DIR/checkpoints/STEP; other flags override its settings'
    )
    .option('--restart-epoch', 'with --resume, begin the unfinished epoch again, so that the data or the seed may change')
    .option('--allow-plugins', 'run the plug-ins that a resumed run or a model file names (docs/plugins.md)')
    .option('--snapshot <file>', 'resume from a Caffe .solverstate file and the weights that it refers to')
    .option('--mlflow <url>', 'log the parameters, metrics and model to this MLflow tracking server (docs/tracking.md)')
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
  const {
    spec: asked,
    folder,
    resumed
  } = await prepareRun(
    {
      cwd: context.cwd,
      date: () => context.date(),
      warn: message => context.output.warn(message),
      readyToResume: (job, path) => readyToResume(context, job, path, flags.node)
    },
    flags
  )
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
          const { job, warnings, data, model = [] } = await target.service.submit(spec, { signal })
          begun = true
          if (data !== undefined) for (const line of dataLines(data)) context.output.line(line)
          for (const line of model) context.output.line(line)
          for (const warning of warnings) context.output.warn(warning)
          context.output.record({ type: 'submitted', job, out: folder === undefined ? null : remote.show(folder.path), data })
          if (resumed !== undefined) context.output.line(`resuming from checkpoint ${remote.show(resumed)}`)
          if (folder === undefined) {
            context.output.line(`job ${job} has begun; follow it: ${context.mesh} logs ${job}${atNode(flags.node)}`)
            return
          }
          folder.begin(job, spec, context.date(), resumed && remote.show(resumed))
          context.output.line(`job ${job}, results in ${remote.show(folder.path)}`)
          const following = new AbortController()
          onFirst = () => {
            if (target.embedded === undefined) stopFollowing(context, `${job}${atNode(flags.node)}`, following)
            else stopJob(context, target, job, following)
          }
          const view = await followInto(context, target, job, folder, AbortSignal.any([signal, following.signal]), flags.mlflow)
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

export async function chooseTarget(context: Context, flags: TrainFlags, spec: JobSpec, signal: AbortSignal): Promise<Target> {
  if (!flags.embedded) {
    const found = await findNode({ base: context.stateBase, node: flags.node, embedded: flags.node !== undefined, signal })
    if (found !== undefined) {
      context.output.line(`submitting the job to node ${found.name}`)
      if (flags.engineModule !== undefined)
        context.output.warn(`--engine-module applies only to local trainers; pass it to ${context.mesh} join`)
      if (flags.python !== undefined) context.output.warn(`--python applies only to local trainers; pass it to ${context.mesh} join`)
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
    threads: spec.threads,
    python: flags.python,
    ...(pluginsOf(spec).length > 0 && { allowPlugins: true }),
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

export async function closeTarget({ embedded }: Target): Promise<void> {
  await embedded?.control?.close()
  await embedded?.node.close()
}

/** Shows the job and records it in its run folder until it ends. */
async function followInto(
  context: Context,
  target: Target,
  job: string,
  folder: RunFolder,
  signal: AbortSignal,
  mlflow?: string
): Promise<JobView> {
  const recorder = new RunRecorder(folder, target, job, { signal, mlflow, warn: message => context.output.warn(message) })
  let evaluated = false
  const view = await showJob({
    source: target,
    job,
    output: context.output,
    next: async () => (target.embedded === undefined ? otherNode(context, job) : undefined),
    signal,
    reportsFailure: true,
    // A failed job advises fetching its files first. This command has them already and gives its own advice at the end.
    rewrite: event => (event.type === 'state' && event.message !== undefined ? { ...event, message: causeOf(event.message) } : event),
    onEvent(event) {
      recorder.record(event)
      evaluated ||= event.type === 'evaluation'
    }
  })
  const { step, loss, accuracy, dataWaitMs, spec: submitted } = await target.service.job(job, { signal })
  // The last metrics can be several steps older than a failure, and a resumed run that was already complete has none.
  if (view.state === 'failed' || view.step === 0) view.step = Math.max(view.step, step)
  Object.assign(view, { dataWaitMs, trainingLoss: evaluated ? undefined : loss })
  // The result is that of the exported model, which need not be the last one that was evaluated.
  if (view.state === 'done' && (submitted.keepBest ?? submitted.earlyStop) !== undefined)
    Object.assign(view, { accuracy, trainingLoss: undefined })
  await recorder.finish(view.state === 'done', target.embedded?.node)
  return view
}

function conclude(context: Context, flags: TrainFlags, spec: JobSpec, view: JobView, folder: RunFolder, remote: RemoteRun): void {
  const { output } = context
  const { job, state, step, message } = view
  const { checkpoint } = folder
  const out = remote.show(folder.path)
  const model = state === 'done' ? folder.model && remote.show(folder.model) : null
  output.record({ type: 'result', job, state, accuracy: view.accuracy ?? null, step, out, model, dataWaitMs: view.dataWaitMs })
  const resume = `${resumeCommand(context, flags, out)}${pluginsOf(spec).length > 0 ? ' --allow-plugins' : ''}`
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
  for (const line of copyLines(view)) output.line(line)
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
  { embedded, dataRoot = [], engineModule = [], node, shareData, mlflow, python }: TrainFlags,
  out: string
): string {
  const roots = dataRoot.map(root => ` --data-root ${quote(root)}`).join('')
  const engines = engineModule.map(file => ` --engine-module ${quote(file)}`).join('')
  const interpreter = python === undefined ? '' : ` --python ${quote(python)}`
  const tracker = mlflow === undefined ? '' : ` --mlflow ${quote(mlflow)}`
  return `${mesh} train --resume ${quote(out)}${embedded ? ' --embedded' : ''}${shareData ? ' --share-data' : ''}${roots}${engines}${interpreter}${tracker}${atNode(node)}`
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
