import { mkdtemp, rm, stat } from 'node:fs/promises'
import { basename, join, relative, resolve } from 'node:path'
import type { Command } from 'commander'
import { AbortedError, GradmeshError, InvalidParametersError } from '../../common/index.ts'
import { integer, type OptionValues, pick, string } from '../../common/options/index.ts'
import { counted, plain } from '../../common/text/index.ts'
import { projectFolder, projectOptions } from '../../files/projects/options.ts'
import { makeFolder } from '../../mesh/state/index.ts'
import { isScriptName, runsModule } from '../../training/names/pytorch.ts'
import { jobOptions } from '../../training/spec/index.ts'
import { type Context, runContext } from '../context.ts'
import { abortable } from '../interrupt.ts'
import { addFlags, subcommand } from '../options.ts'
import { defaultPython } from '../python.ts'
import { MODULE_FLAG, SCRIPT_HELP, scriptNamed } from '../script-argument.ts'
import { nodeLogger } from '../terminal/logger.ts'
import { MIN_STEPS, type Verdict, verify } from '../verify/verification.ts'

const DEFAULTS = { steps: 12, trainers: 2 }

/** The exit code if what was compared agrees, but a part of the comparison with the original had to be left out. */
const INCOMPLETE = 3

const verifyOptions = {
  python: {
    type: string(),
    value: '<path>',
    defaultHelp: "that of this command's environment, or python3",
    help: 'the Python interpreter that runs the script'
  },
  original: { type: string(), value: '<file>', help: 'also compare with the unported script, which runs under stock PyTorch' },
  steps: { type: integer(MIN_STEPS, 1000), value: '<n>', default: DEFAULTS.steps, help: 'the number of steps to compare' },
  trainers: { type: integer(2, 16), value: '<n>', default: DEFAULTS.trainers, help: 'the number of trainers in the run with failures' },
  ...pick(jobOptions, 'ranks'),
  ...pick(projectOptions, 'project', 'env')
}

type Flags = OptionValues<typeof verifyOptions>

export function verifyCommand(context: Context): Command {
  const command = subcommand(
    'verify',
    'check that a script trains the same in one process and on several trainers with a kill, a join and a resume (docs/train/verify.md)'
  )
    .usage('[options] <script> [-- args...]')
    .argument('<script>', SCRIPT_HELP)
    .argument('[args...]', "the script's own arguments, after --")
    .option(...MODULE_FLAG)
  return addFlags(command, verifyOptions).action(async (name: string, args: string[], flags: Flags & { module?: boolean }) => {
    const script = scriptNamed(name, flags.module)
    if (!isScriptName(script)) throw new InvalidParametersError(`unexpected argument '${script}'; give a script as FILE.py`)
    showVerdict(context, await abortable(context, signal => verifyScript(context, script, args, flags, signal)))
  })
}

async function verifyScript(context: Context, given: string, args: string[], flags: Flags, signal: AbortSignal): Promise<Verdict> {
  const { python = defaultPython(context), steps = DEFAULTS.steps, trainers = DEFAULTS.trainers, ranks, env = [] } = flags
  const { output, stateBase, cwd } = context
  const { checkScriptTravels, listProject } = await import('../../files/projects/index.ts')
  const [project, script] = [projectFolder(cwd, given, flags.project), resolve(cwd, given)]
  const entries = await listProject(project)
  if (!runsModule(script)) await checkScriptTravels(project, relative(project, script), entries)
  const { importsGradmesh } = await import('../../training/hosting.ts')
  // An unchanged script is its own original.
  const unchanged = (await importsGradmesh(project, runsModule(script) ? basename(script) : relative(project, script), entries))
    ? undefined
    : script
  const original = flags.original === undefined ? unchanged : await originalAt(cwd, flags.original)
  // The gradients of all steps are stored, for which a temporary folder in memory may be too small.
  makeFolder(stateBase, 0o700)
  const folder = await mkdtemp(join(stateBase, 'verify-'))
  try {
    // The node would warn of the trainer that is killed.
    const node = await context.startEmbedded({ trainers, python, signal, logger: nodeLogger(output, 'error') })
    const run = async (): Promise<Verdict> => {
      const gpuVariables = await firstGpuVariables(python)
      // A node with fewer GPUs than trainers has only CPU slots. Their scripts then share the first GPU.
      const shared = (await node.status()).devices.some(({ kind }) => kind === 'gpu') ? [] : Object.entries(gpuVariables)
      const variables = [...shared.map(([name, value]) => `${name}=${value}`), ...env]
      return await verify({
        ...{ node, folder, python, steps, trainers, signal, original, gpuVariables },
        flags: { model: script, project, scriptArgs: args, ranks, env: variables },
        context: { ...runContext(context), env: context.env },
        onProgress: text => output.line(text)
      })
    }
    return await run().finally(() => node.close())
  } catch (error) {
    throw signal.aborted ? new AbortedError('interrupted') : error
  } finally {
    await rm(folder, { recursive: true, force: true, maxRetries: 3 })
  }
}

async function originalAt(cwd: string, given: string): Promise<string> {
  const path = resolve(cwd, given)
  // The message below covers every reason for which the file cannot be found.
  if ((await stat(path).catch(() => undefined))?.isFile()) return path
  throw new InvalidParametersError(`--original ${given} is not a file; give the script as it was before its port`)
}

async function firstGpuVariables(python: string): Promise<Record<string, string>> {
  const [{ findGpus, onlyVisible }, { findRocmGpus }] = await Promise.all([
    import('../../mesh/index.ts'),
    import('../../training/hosting.ts')
  ])
  const gpu = (await findGpus()).devices[0] ?? (await findRocmGpus(python)).devices[0]
  if (gpu?.uuid === undefined) return {}
  return onlyVisible([{ id: gpu.id, uuid: gpu.uuid }])
}

function showOriginal(context: Context, { steps, notCompared, whole }: NonNullable<Verdict['original']>): void {
  const { output } = context
  if ((notCompared ?? whole.unfinished ?? whole.parted) !== null) context.exitCode = INCOMPLETE
  const lines = counted(whole.lines, 'printed line')
  if (whole.parted !== null) output.line(`not compared: ${whole.parted}`)
  if (whole.unfinished !== null) {
    output.line(`the first ${whole.steps} steps agree with the original in ${lines}`)
    output.warn(`not compared with the original: the number of steps and the files, because ${whole.unfinished}`)
  } else if (whole.steps > 0) {
    output.line(`both scripts end after ${counted(whole.steps, 'step')}, and agree in ${lines} and ${counted(whole.files, 'file name')}`)
  }
  if (notCompared !== null) output.warn(`not compared with the original: ${notCompared}`)
  else output.line(`the script agrees with the original in ${steps} steps: the gradients, the weights and the optimizers' settings`)
}

function showVerdict(context: Context, verdict: Verdict): void {
  const { output } = context
  const { difference, original, failure, steps, device, logged, files, skippedFiles, lostVariables } = verdict
  output.record({ type: 'verdict', agrees: difference === null && failure === null, ...verdict })
  if (difference !== null) {
    output.line(plain(`the runs differ at step ${difference.step}, ${difference.place}: ${difference.object} ${difference.how}`))
    output.line(plain(`likely cause: ${difference.cause}`))
    context.exitCode = 1
  }
  if (failure !== null) throw new GradmeshError(`the script works in one process, but not through the failures: ${failure}`)
  if (difference !== null) return
  for (const lost of lostVariables) output.warn(`on a trainer that joins or resumes, ${lost}; attach it if later steps depend on it`)
  if (skippedFiles.length > 0) output.line(plain(`not compared, because they differ between any two runs: ${skippedFiles.join(', ')}`))
  if (original === null) output.line('not compared: the script before its port, which may train something else; pass it with --original')
  else showOriginal(context, original)
  const compared = `the weights, the attached state, ${counted(logged.length, 'logged value')} and ${counted(files.length, 'file')}`
  output.line(`the runs agree in ${steps} steps on the ${device}: ${compared}`)
}
