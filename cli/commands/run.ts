import { existsSync, statSync } from 'node:fs'
import { basename, delimiter, dirname, isAbsolute, join, relative, resolve } from 'node:path'
import type { Command } from 'commander'
import { GradmeshError, InvalidParametersError } from '../../common/index.ts'
import { type OptionValues, pick, string, valuesFor } from '../../common/options/index.ts'
import { bytes, counted } from '../../common/text/index.ts'
import { describeProjectFiles, destinationOf, ScriptResults } from '../../files/index.ts'
import { captureShell } from '../../files/projects/index.ts'
import { describeRequirements, environmentSpec, projectFolder, projectOptions } from '../../files/projects/options.ts'
import { localOptions, PRINTED_FOLDER, resultOptions, saveScriptOutput } from '../../library/commands.ts'
import type { NodeService } from '../../node/service-types.ts'
import { jobOptions } from '../../training/spec/index.ts'
import { checkOutputFolder, fetchSaved } from '../../training/torchrun/results.ts'
import {
  CHECKPOINT_VARIABLE,
  FILES_NOT_SAVED,
  NOT_REPLICABLE,
  SCRIPT_KIND,
  type ScriptSpec,
  scriptOptions
} from '../../training/torchrun/types.ts'
import { type Context, type LocalMesh, runContext } from '../context.ts'
import { replaceNode, showJob } from '../follow.ts'
import { withNode } from '../inference-run.ts'
import { INTERRUPTED, interruptible } from '../interrupt.ts'
import { addFlags, atNode, checkEmbedded, nodeCommand } from '../options.ts'
import { exportAdvice, repeatedFrom } from '../resume-command.ts'
import { refuseNotebook } from '../script-argument.ts'
import { ALL_TRAINERS_FLAG, deliveryOn, noteOn, ScriptView } from '../terminal/script-view.ts'
import { showSharing } from '../terminal/sharing.ts'
import { addTorchrunFlags, applyTorchrunFlags } from '../torchrun-flags.ts'

const { module: moduleOption, noPython: _, ...ownOptions } = scriptOptions
const runOptions = {
  ...ownOptions,
  ...projectOptions,
  out: {
    type: string(),
    value: '<dir>',
    defaultHelp: 'runs/SCRIPT-JOB',
    help: `where to put the final content of ${CHECKPOINT_VARIABLE}, and a copy of the script's other files`
  },
  ...pick(resultOptions, 'detach'),
  ...pick(jobOptions, 'priority', 'slice', 'timeLimit', 'where', 'after', 'wait', 'onSplit', 'name'),
  ...pick(localOptions, 'embedded', 'python')
}

type Flags = OptionValues<typeof runOptions & typeof scriptOptions> & { node?: string; allTrainers?: boolean }

export function runCommand(context: Context): Command {
  const command = nodeCommand(
    'run',
    'run a script that was written for torchrun, and restart it when nodes come and go (docs/train/scripts.md)'
  )
    .usage('[options] <script> [-- args...]')
    .argument('<script>', 'a Python file, a shell script, an installed command, or with -m a module')
    .argument('[args...]', "the script's own arguments, after --")
    .option('-m, --module', moduleOption.help)
    .option(...ALL_TRAINERS_FLAG)
  addFlags(command, runOptions)
  addTorchrunFlags(command)
  return command.action(async (script: string, args: string[], flags: Flags) => {
    applyTorchrunFlags(command, context.output.warn)
    if (!flags.module) refuseNotebook(script)
    await runScript(context, specOf(context, script, args, flags), flags)
  })
}

/** Whether a program is to be found on the nodes, and not in the project. */
function isInstalled({ cwd, env }: Context, given: string): boolean {
  if (/\.(py|sh)$/.test(given)) return false
  if (!given.includes('/')) return !existsSync(join(cwd, given)) || !statSync(join(cwd, given)).isFile()
  const isOnPath = env['PATH']?.split(delimiter).includes(dirname(given)) === true
  return isAbsolute(given) && (isOnPath || existsSync(join(dirname(given), 'python')))
}

export function specOf(context: Context, given: string, args: string[], flags: Flags): ScriptSpec {
  const { cwd, env } = context
  const isName = flags.module || isInstalled(context, given)
  const project = projectFolder(cwd, isName ? '.' : given, flags.project)
  return {
    kind: SCRIPT_KIND,
    ...valuesFor({ ...runOptions, ...scriptOptions }, 'spec', flags),
    ...(flags.resume !== undefined && { resume: resolve(cwd, flags.resume) }),
    project,
    script: isName ? given : relative(project, resolve(cwd, given)),
    args,
    ...environmentSpec(flags, { cwd, env })
  }
}

/** Submits a script's job with the variables of the shell, and follows it unless it is detached. */
export async function runScript(
  context: Context,
  given: ScriptSpec,
  flags: Pick<Flags, 'out' | 'detach' | 'embedded' | 'node' | 'python' | 'requirements' | 'allTrainers'>
): Promise<void> {
  const { output, mesh, cwd } = context
  const python = runContext(context).pythonOf(flags.python)
  const spec = { ...given, shell: given.shell ?? { ...(await captureShell(given, context)), ...(python !== undefined && { python }) } }
  if (flags.detach && flags.out !== undefined) {
    throw new InvalidParametersError('--out cannot be combined with --detach; download the results later with mesh fetch JOB --out DIR')
  }
  checkEmbedded(flags, 'the job')
  if (flags.out !== undefined) await checkOutputFolder(resolve(cwd, flags.out))
  // Until the job has been submitted, Ctrl-C simply aborts.
  let onFirst = (abort: () => void) => abort()
  const trainers = typeof spec.nprocPerNode === 'number' ? spec.nprocPerNode : 'all'
  const submitAndFollow = async (service: NodeService, embedded: LocalMesh | undefined, signal: AbortSignal): Promise<void> => {
    if (spec.requirements !== undefined) output.line(describeRequirements(spec.requirements))
    const destination = destinationOf(spec, { cwd, isNamed: true })
    const { job, warnings, model = [] } = await showSharing(service, output, spec, service.submit(spec as never, { signal }))
    output.lines(model)
    for (const warning of warnings) output.warn(warning)
    const out = resolve(cwd, flags.out ?? `runs/${basename(spec.script, '.py')}-${job}`)
    const named = `${job}${atNode(flags.node)}`
    output.record({ type: 'submitted', job, out: flags.detach ? null : out })
    if (flags.detach) return output.line(`job ${job} has begun; follow it: ${mesh} logs ${named}`)
    output.line(`job ${job}`)
    onFirst = abort => {
      output.endLive()
      if (embedded !== undefined) {
        context.exitCode = INTERRUPTED
        output.line('stopping the script; Ctrl-C again stops at once')
        return void service.stop(job).catch(abort)
      }
      output.line(`no longer following; the job continues. Follow it: ${mesh} logs ${named}; stop it: ${mesh} stop ${named}`)
      abort()
    }
    const source = { service }
    const results = new ScriptResults(source, job, out, {
      destination,
      warn: output.warn,
      note: noteOn(output),
      onDelivery: deliveryOn(output),
      signal
    })
    results.follow()
    const next = async () => (embedded === undefined ? replaceNode(context, source.service, job, signal) : undefined)
    const script = new ScriptView(output, flags.allTrainers)
    const { state, message = 'no reason was given' } = await showJob({
      source,
      job,
      output,
      script,
      next,
      signal,
      reportsFailure: true
    })
    // An embedded node deletes its files when it closes.
    const keepFiles = () =>
      embedded && output.warn(`the script's own files are kept in ${embedded.keepFiles(job)}, in saved and .work/files/root`)
    const hasSaved = await showSaved(context, source.service, job, out, signal, results).catch(error => {
      keepFiles()
      throw error
    })
    if ([NOT_REPLICABLE, FILES_NOT_SAVED].some(start => message.startsWith(start))) keepFiles()
    if (state !== 'done' && hasSaved && !spec.isPlain)
      output.lines([...exportAdvice(context, spec.env), `resume with: ${repeatedFrom(context, 'run', out)}`])
    if (state === 'failed') throw new GradmeshError(`job ${job} failed: ${message.replace(/; to get what it has saved, run: .*$/, '')}`)
    if (state !== 'done') context.exitCode ||= 1
  }
  await interruptible(
    context,
    abort => onFirst(abort),
    signal => withNode(context, { ...flags, trainers }, signal, (service, embedded) => submitAndFollow(service, embedded, signal))
  )
}

/** Downloads what a script has saved, and prints where it is. It returns false if the script has saved nothing. */
export async function showSaved(
  { output }: Context,
  service: NodeService,
  job: string,
  out: string,
  signal: AbortSignal,
  results: ScriptResults
): Promise<boolean> {
  // The folder itself is the script's, and `--resume` gives it back to the script.
  const printed = `${out}.${PRINTED_FOLDER}`
  if ((await saveScriptOutput(service, job, printed, { signal, warn: output.warn })) > 0)
    output.line(`the script's output is in ${printed}`)
  const saved = await fetchSaved(service, job, out, { signal })
  const inProject = await results.fetch()
  const hasSaved = saved !== undefined || inProject.written.length > 0
  const { state, finished } = await service.job(job, { signal })
  if (finished !== undefined) await service.markFetched(job, { signal })
  output.record({ type: 'saved', job, state, out: hasSaved ? out : null, files: saved?.files ?? 0, bytes: saved?.bytes ?? 0 })
  if (!hasSaved) output.line(`the script has saved nothing in ${CHECKPOINT_VARIABLE} or in its project`)
  if (saved !== undefined) output.line(`wrote ${counted(saved.files, 'file')} (${bytes(saved.bytes)}) to ${out}`)
  output.lines(describeProjectFiles(inProject, out))
  if (finished === undefined) output.line(`job ${job} has not ended, so it may save more`)
  return hasSaved
}
