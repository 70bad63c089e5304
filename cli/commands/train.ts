import { existsSync } from 'node:fs'
import { basename, join, resolve } from 'node:path'
import type { Command } from 'commander'
import { version } from '../../actors/training/node/version.ts'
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
import { percent, quote } from '../../common/text/index.ts'
import type { Context, LocalMesh } from '../context.ts'
import { findNode, otherNode } from '../control/discover.ts'
import { serveEmbedded } from '../control/embedded.ts'
import type { ControlServer } from '../control/server.ts'
import { showJob, type Through } from '../follow.ts'
import { interruptible } from '../interrupt.ts'
import { type JobFlags, jobSpec } from '../job-spec.ts'
import { updateOptions } from '../optimizer-options.ts'
import { atNode, flag, list, nodeCommand, text } from '../options.ts'
import { after, duration, integer, number, oneOf, option, trainers, where } from '../parse.ts'
import { readyToResume } from '../ready-to-resume.ts'
import { earlierRun, RunFolder, readConfig, runOf } from '../run-folder.ts'
import type { JobView } from '../terminal/job-view.ts'
import { nodeLogger } from '../terminal/logger.ts'

const INTERRUPTED = 130

interface TrainFlags extends JobFlags {
  out?: string
  resume?: string
  snapshot?: string
  detach?: boolean
  embedded?: boolean
  dataRoot?: string[]
  minAccuracy?: number
  node?: string
}

/** Where the job runs, and whether this process holds that place up. */
interface Place extends Through {
  embedded?: { node: LocalMesh; control?: ControlServer }
}

export function trainCommand(context: Context): Command {
  const strategyOption = flag('--strategy-option <key=value>', 'an option of the strategy (docs/strategies.md); may be repeated', text)
  strategyOption.argParser((value, before?: JobFlags['strategyOption']) => option('--strategy-option', value, before))
  const whereOption = flag(
    '--where <labels>',
    'train only on nodes with these labels (mesh join --label), as gpu=h200,region=eu; or on device=cpu',
    text
  )
  whereOption.argParser((value, before?: JobFlags['where']) => where('--where', value, before))
  const afterOption = flag(
    '--after <job>',
    'begin when that job is done; JOB:failed when it has failed, JOB:any however it ended; may be repeated',
    text
  )
  afterOption.argParser((value, before?: JobFlags['after']) => after('--after', value, before))
  const command = nodeCommand(
    'train',
    'train a model: on the mesh of the node that runs here (the job outlives this command), else on trainers of its own'
  )
    .addOption(
      flag(
        '--model <name|file>',
        'a model of the zoo, as lenet (docs/models.md); or an ONNX, YAML, JSON or Caffe (.prototxt) file, which travels with the job',
        text
      )
    )
    .addOption(flag('--solver <file>', "a solver of Caffe's: its net, rates, iterations, tests and snapshots (docs/caffe.md)", text))
    .addOption(flag('--weights <file>', 'values to begin with: a .caffemodel for a net of Caffe’s', text))
    .addOption(
      flag(
        '--data <uri>',
        'digits, shapes32, fables, text:FILE, fashion-mnist, idx:DIR, cifar:DIR, images:DIR, npy:DIR or lmdb:DIR (default: what a net of Caffe’s names)',
        text
      )
    )
    .addOption(flag('--loss <name>', 'softmax-ce, soft-ce, bce, mse, l1, huber, or output:NAME of the model (default: softmax-ce)', text))
    .addOption(list('--freeze <glob>', 'parameters that stay as they are, by name with * and ?; may be repeated', text))
    .addOption(
      flag(
        '--strategy <name>',
        'how trainers share what they learn (docs/strategies.md); gossip waits for nobody (default: allreduce)',
        text
      )
    )
    .addOption(strategyOption)
    .addOption(
      flag(
        '--codec <name>',
        'of updates on their way: fp16, bf16, int8, top-k:0.01, threshold:0.001, adaptive-threshold, sign, qsgd, powersgd:2',
        text
      )
    )
    .addOption(flag('--aggregate <name>', 'instead of the mean: median, trimmed-mean, centered-clipping or krum', text))
    .addOption(
      flag('--backup-workers <b>', 'a step of allreduce does not wait for the last b trainers (default: 0)', integer(0, MAX_TRAINERS - 1))
    )
    .addOption(
      flag('--stages <k>', 'cut the backward pass, so that gradients of the last layers travel meanwhile (default: 1)', integer(1, 16))
    )
    .addOption(
      flag(
        '--trainers <n|min..max|all>',
        'trainers to use; with two numbers as many as there is room for (default: all, from 1 on)',
        trainers
      )
    )
    .addOption(
      flag(
        '--priority <n>',
        `from 0 to ${MAX_PRIORITY}; higher goes first (default: ${DEFAULT_PRIORITY}; docs/jobs.md)`,
        integer(0, MAX_PRIORITY)
      )
    )
    .addOption(
      flag('--slice <time>', 'how long it keeps its devices against jobs of its priority (default: 1m)', duration(1000, 86_400_000))
    )
    .addOption(whereOption)
    .addOption(afterOption)
    .addOption(flag('--epochs <n>', 'passes over the data (default: 3)', integer(1, 1_000_000)))
    .addOption(flag('--steps <n>', 'steps to train, in place of --epochs or before they are over', integer(1)))
    .addOption(flag('--batch <n>', 'samples a step of each trainer (default: 32)', integer(1, 1_000_000)))
    .addOption(
      flag('--global-batch <n>', 'samples a step of all trainers together, split anew when the group changes', integer(1, 100_000_000))
    )
    .addOption(flag('--accumulate <k>', 'batches a step, one after the other, whose gradients are summed (default: 1)', integer(1, 65_536)))
    .addOption(flag('--lr <rate>', 'learning rate (default: 0.01)', number({ above: 0, to: 1e6 })))
    .option('--scale-lr', 'scale the rate with the size of the group, where its trainers step together')
    .option('--no-scale-lr', 'leave the rate as it is, in a run that is resumed')
    .addOption(flag('--seed <n>', 'of every random choice of the job (default: 1)', integer(0)))
    .addOption(
      flag('--on-split <what>', 'when too few nodes are left to agree: wait or continue (default: wait)', oneOf('wait', 'continue'))
    )
    .option('--wait', 'wait for devices, or labels, that the mesh does not have yet')
    .addOption(flag('--checkpoint-every <steps>', 'of the trainer that writes them (default: at the end of each epoch)', integer(1)))
    .addOption(flag('--evaluate-every <steps>', 'score the test data so often (default: at the end of each epoch)', integer(1)))
    .addOption(flag('--log-every <steps>', 'steps between two reports of a trainer (default: 10)', integer(1, 1_000_000)))
    .addOption(flag('--name <text>', 'a name for people', text))
    .option('--out <dir>', "the run's folder (default: runs/MODEL-DATA-TIME)")
    .option('--resume <dir>', 'resume a run from its newest checkpoint, or start a new run from DIR/checkpoints/STEP; other flags override')
    .option('--snapshot <file>', 'go on from a .solverstate of Caffe’s and the weights that it names')
    .option('--detach', 'hand the job in and end; only with a running node')
    .option('--embedded', 'use trainers of its own although a node runs here')
    .addOption(list('--data-root <dir>', 'folder that --data may name paths in, without a running node; may be repeated', text))
    .addOption(flag('--min-accuracy <a>', 'exit 1 when the test accuracy at the end is lower', number({ from: 0, to: 1 })))
    .action(flags => train(context, flags))
  for (const option of updateOptions()) command.addOption(option)
  return command
}

async function train(context: Context, flags: TrainFlags): Promise<void> {
  if (flags.detach && flags.out !== undefined) {
    throw new InvalidParametersError('--out is filled by the one who follows: without --detach, or later by mesh fetch JOB --out DIR')
  }
  if (flags.embedded && (flags.detach || flags.node !== undefined)) {
    throw new InvalidParametersError('--embedded trains in this very process: it goes with neither --detach nor --node')
  }
  if (flags.detach && flags.minAccuracy !== undefined) {
    context.output.warn('--min-accuracy has no effect with --detach, because this command ends before the accuracy is known')
  }
  const { spec, folder, resumed } = await prepare(context, flags)
  let begun = false
  // What the first Ctrl-C does; until the job has begun there is nothing to save.
  let onFirst = (abort: () => void) => abort()
  try {
    await interruptible(
      context,
      abort => onFirst(abort),
      async signal => {
        const place = await choosePlace(context, flags, spec, signal)
        try {
          const { job, warnings } = await place.service.submit(spec, { signal })
          begun = true
          for (const warning of warnings) context.output.warn(warning)
          context.output.record({ type: 'submitted', job, out: folder?.path ?? null })
          if (folder === undefined) {
            context.output.line(`job ${job} has begun; follow it: ${context.mesh} logs ${job}${atNode(flags.node)}`)
            return
          }
          folder.writeConfig({ job, spec, version, node: process.version, started: context.date().toISOString(), resumed: resumed ?? null })
          context.output.line(`job ${job}, results in ${folder.path}`)
          const following = new AbortController()
          onFirst = () => {
            if (place.embedded === undefined) stopFollowing(context, `${job}${atNode(flags.node)}`, following)
            else stopJob(context, place, job, following)
          }
          const view = await followInto(context, place, job, folder, AbortSignal.any([signal, following.signal]))
          conclude(context, flags, spec, view, folder)
        } finally {
          await closePlace(place)
        }
      }
    )
  } finally {
    if (begun) folder?.close()
    else folder?.abandon()
  }
}

/** Everything that can be refused before anything is started. */
async function prepare(context: Context, flags: TrainFlags): Promise<{ spec: JobSpec; folder?: RunFolder; resumed?: string }> {
  if (flags.resume !== undefined) {
    if (flags.snapshot !== undefined)
      throw new InvalidParametersError('--resume goes on from a run, --snapshot from a file: give one of the two')
    const named = resolve(context.cwd, flags.resume)
    const path = runOf(named)
    // A run from a chosen checkpoint gets a folder of its own, so that it does not mix with the later checkpoints of the earlier run.
    const inPlace = path === named
    if (inPlace) await checkInPlace(context, flags, path)
    const { config, checkpoint } = earlierRun(named)
    // The run's own copy of the model goes before the file that it was made of.
    const model = flags.solver === undefined ? (flags.model ?? (await copyOf(config.spec.model, path))) : undefined
    // A solver that is named anew is the next stage: what it says goes before the run's own.
    const earlier = { ...config.spec, ...(await said(context, flags.solver, flags.data ?? config.spec.data)) }
    const weights = flags.weights ?? (earlier.weights === undefined ? undefined : copyOfWeights(path))
    const spec = await checked(context, { ...jobSpec({ ...flags, model, weights }, context.cwd, earlier), resume: checkpoint })
    return { spec, folder: inPlace ? RunFolder.resume(path) : newFolder(context, flags, spec), resumed: checkpoint }
  }
  const asked = jobSpec(flags, context.cwd, await said(context, flags.solver ?? flags.model, flags.data))
  const spec = await checked(context, flags.snapshot === undefined ? asked : { ...asked, resume: snapshotFile(context, flags.snapshot) })
  return { spec, folder: newFolder(context, flags, spec) }
}

/** @throws InvalidParametersError when the run in `path` cannot be resumed in its own folder */
async function checkInPlace(context: Context, flags: TrainFlags, path: string): Promise<void> {
  if (flags.out !== undefined && resolve(context.cwd, flags.out) !== path) {
    throw new InvalidParametersError('--resume goes on in the folder it names; leave --out away')
  }
  if (flags.detach) throw new InvalidParametersError('--resume fills the folder it names; leave --detach away')
  await readyToResume(context, readConfig(path).job, path, flags.node)
}

/** The folder of a new run. A detached run has none. */
function newFolder(context: Context, flags: TrainFlags, spec: JobSpec): RunFolder | undefined {
  if (flags.detach) return undefined
  if (flags.out !== undefined) return RunFolder.create(resolve(context.cwd, flags.out))
  return RunFolder.createNext(resolve(context.cwd, defaultOut(spec, context.date())))
}

/** @throws InvalidParametersError when it is no file of the kind */
function snapshotFile(context: Context, file: string): string {
  const path = resolve(context.cwd, file)
  if (!path.endsWith('.solverstate')) throw new InvalidParametersError(`--snapshot takes a .solverstate, not ${file}`)
  if (!existsSync(path)) throw new InvalidParametersError(`--snapshot ${file}: there is no such file`)
  return path
}

/**
 * What the file of a model, or a solver, says of how it is trained; the user hears what of it is done otherwise.
 *
 * @param data - what it is trained on; undefined leaves that to the file
 */
async function said(context: Context, file: string | undefined, data: string | undefined): Promise<Partial<JobSpec>> {
  if (file === undefined) return {}
  const { modelData, modelNotes, modelSettings, sourceOf } = await import('../../actors/training/index.ts')
  const model = sourceOf(file) === undefined ? file : resolve(context.cwd, file)
  const settings = await modelSettings(model)
  const own = data === undefined ? await modelData(model) : undefined
  const trained = data ?? own
  for (const note of await modelNotes(model, trained === undefined ? {} : { data: trained })) context.output.warn(note)
  return own === undefined ? settings : { ...settings, data: own }
}

/** The job with its model's file by an absolute path, once that file is found to be sound. */
async function checked(context: Context, spec: JobSpec): Promise<JobSpec> {
  const { checkModel, sourceOf } = await import('../../actors/training/index.ts')
  const model = sourceOf(spec.model) === undefined ? spec.model : resolve(context.cwd, spec.model)
  await checkModel({ ...spec, model })
  return { ...spec, model }
}

/** The copy of a model's file that a run's folder holds. */
async function copyOf(model: string, run: string): Promise<string | undefined> {
  const { modelFileName } = await import('../../actors/training/index.ts')
  const copy = join(run, 'model', modelFileName(model))
  return existsSync(copy) ? copy : undefined
}

/** The copy of the values that a run began with. */
function copyOfWeights(run: string): string | undefined {
  const copy = join(run, 'model', 'weights.caffemodel')
  return existsSync(copy) ? copy : undefined
}

/** `runs/lenet-digits-20260131-235959`. */
function defaultOut(spec: JobSpec, date: Date): string {
  const data = spec.data.replace(/[^A-Za-z0-9-].*$/s, '')
  const time = date
    .toISOString()
    .replace(/[-:]|\..*$/g, '')
    .replace('T', '-')
  return join(
    'runs',
    `${basename(spec.model)
      .replace(/[^\w.-]/g, '_')
      .slice(0, 64)}-${data}-${time}`
  )
}

async function choosePlace(context: Context, flags: TrainFlags, spec: JobSpec, signal: AbortSignal): Promise<Place> {
  if (!flags.embedded) {
    const found = await findNode({ base: context.stateBase, node: flags.node, embedded: flags.node !== undefined, signal })
    if (found !== undefined) {
      context.output.line(`handing the job to node ${found.name}`)
      return { service: found.client }
    }
    if (flags.detach)
      throw new InvalidParametersError(`--detach needs a running node that keeps the job; start one with ${context.mesh} join`)
  }
  const { trainers } = spec
  checkRoom(trainers)
  const dataRoots = flags.dataRoot?.map(root => resolve(context.cwd, root))
  const node = await context.startEmbedded({ trainers, dataRoots, logger: nodeLogger(context.output, 'warn'), signal })
  for (const warning of node.warnings) context.output.warn(warning)
  // A home that cannot be written, or whose path is too long for a socket, is no reason not to train.
  const control = await serveEmbedded(context.stateBase, node).catch(error => {
    context.output.warn(`mesh status, logs and stop will not find this run: ${error.message}`)
    return undefined
  })
  return { service: node, embedded: { node, control } }
}

/** @throws InvalidParametersError for more trainers than a mesh of this process alone can have */
function checkRoom(trainers: JobSpec['trainers']): void {
  const least = typeof trainers === 'object' ? trainers.min : trainers
  if (least === 'all' || least <= MAX_SLOTS) return
  throw new InvalidParametersError(`--trainers ${least}: one machine has at most ${MAX_SLOTS}; join others to it, see mesh join --help`)
}

async function closePlace({ embedded }: Place): Promise<void> {
  await embedded?.control?.close()
  await embedded?.node.close()
}

/** Follows the job to its end; the folder is filled on the way, so that a checkpoint outlives the node that made it. */
async function followInto(context: Context, place: Place, job: string, folder: RunFolder, signal: AbortSignal): Promise<JobView> {
  const options = { signal, warn: (message: string) => context.output.warn(message) }
  let syncing: Promise<unknown> = Promise.resolve()
  const sync = () => {
    syncing = syncing
      .then(() => folder.sync(place.service, job, options))
      .catch(error => {
        if (!signal.aborted) context.output.warn(`the job's files could not be fetched now: ${(error as Error).message}`)
      })
  }
  let gap = false
  const view = await showJob({
    through: place,
    job,
    output: context.output,
    next: async () => (place.embedded === undefined ? otherNode(context, job) : undefined),
    signal,
    // A failed job advises fetching its files first. This command has them already and gives its own advice at the end.
    rewrite: event => (event.type === 'state' && event.message !== undefined ? { ...event, message: causeOf(event.message) } : event),
    onEvent(event) {
      try {
        folder.append(event)
      } catch (error) {
        // A full disk is no reason to end the training.
        if (!gap) context.output.warn(`metrics are missing from now on: ${(error as Error).message}`)
        gap = true
      }
      if (event.type === 'checkpoint') sync()
    }
  })
  await syncing
  try {
    await folder.finish(place.service, job, view.state === 'done', options)
  } catch (error) {
    if (place.embedded === undefined || signal.aborted) throw error
    // This process's node takes its own folder along: what was trained for hours must not go with it because a disk is full.
    const kept = place.embedded.node.keepFiles(job)
    throw new GradmeshError(`${folder.path} does not take the job's files: ${(error as Error).message}; they lie in ${kept}`, {
      cause: error
    })
  }
  return view
}

function conclude(context: Context, flags: TrainFlags, spec: JobSpec, view: JobView, folder: RunFolder): void {
  const { output } = context
  const { job, state, step, message } = view
  const { path: out, checkpoint } = folder
  const model = state === 'done' ? join(out, 'model.onnx') : null
  output.record({ type: 'result', job, state, accuracy: view.accuracy ?? null, step, out, model })
  const resume = resumeCommand(context, flags, out)
  if (state === 'failed') {
    const failure = `job ${job} failed: ${message ?? 'no reason was given'}`
    if (checkpoint !== undefined)
      throw new GradmeshError(withResumeAdvice(failure, checkpoint, `${resume}${resumeFlags(message, spec.lr)}`))
    throw new GradmeshError(isDivergence(message) ? `${failure}; there is no checkpoint to resume from` : failure)
  }
  if (state !== 'done') {
    if (checkpoint !== undefined) output.line(`go on with: ${resume}`)
    if (context.exitCode !== INTERRUPTED) context.exitCode = 1
    return
  }
  if (view.accuracy !== undefined) output.line(`test accuracy ${percent(view.accuracy)}`)
  output.line(`model ${model}`)
  if (flags.minAccuracy !== undefined && !((view.accuracy ?? 0) >= flags.minAccuracy)) {
    throw new GradmeshError(`the test accuracy ${percent(view.accuracy ?? 0)} is under --min-accuracy ${percent(flags.minAccuracy)}`)
  }
}

/** The command that resumes the run in `out` in the same place. The run folder does not store these flags. */
function resumeCommand({ mesh }: Context, { embedded, dataRoot = [], node }: TrainFlags, out: string): string {
  const roots = dataRoot.map(root => ` --data-root ${quote(root)}`).join('')
  return `${mesh} train --resume ${quote(out)}${embedded ? ' --embedded' : ''}${roots}${atNode(node)}`
}

/** Ctrl-C while another process holds the job: it goes on. */
function stopFollowing({ output, mesh }: Context, job: string, following: AbortController): void {
  output.endLive()
  output.line(
    `no longer following; the job goes on. Follow it: ${mesh} logs ${job}; stop it: ${mesh} stop ${job}; its results: ${mesh} fetch ${job} --out DIR`
  )
  following.abort()
}

/** Ctrl-C while this process holds the job: a checkpoint, an orderly end, the way to go on. */
function stopJob(context: Context, { service }: Place, job: string, following: AbortController): void {
  context.exitCode = INTERRUPTED
  context.output.endLive()
  context.output.line('stopping with a checkpoint; Ctrl-C again stops at once')
  service.stop(job).catch(error => {
    context.output.error(error)
    following.abort()
  })
}
