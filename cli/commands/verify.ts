import { mkdtemp, rm } from 'node:fs/promises'
import { join, relative, resolve } from 'node:path'
import type { Command } from 'commander'
import { projectFolder, projectOptions } from '../../actors/projects/options.ts'
import { isScriptName, runsModule } from '../../actors/training/engines/pytorch/names.ts'
import { jobOptions, type NodeService } from '../../actors/training/service-types.ts'
import { AbortedError, GradmeshError, InvalidParametersError } from '../../common/index.ts'
import { integer, type OptionValues, pick, string } from '../../common/options/index.ts'
import { counted, plain } from '../../common/text/index.ts'
import { makeFolder } from '../../mesh/state/index.ts'
import { type Context, runContext } from '../context.ts'
import { abortable } from '../interrupt.ts'
import { addFlags, subcommand } from '../options.ts'
import { defaultPython } from '../python.ts'
import { MODULE_FLAG, SCRIPT_HELP, scriptNamed } from '../script-argument.ts'
import { nodeLogger } from '../terminal/logger.ts'
import { MIN_STEPS, type Verdict, verify } from '../verify/verification.ts'

const DEFAULTS = { steps: 12, trainers: 2 }

const verifyOptions = {
  python: {
    type: string(),
    value: '<path>',
    defaultHelp: "that of this command's environment, or python3",
    help: 'the Python interpreter that runs the script'
  },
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
  const { checkScriptTravels, listProject } = await import('../../actors/projects/index.ts')
  const [project, script] = [projectFolder(cwd, given, flags.project), resolve(cwd, given)]
  if (!runsModule(script)) await checkScriptTravels(project, relative(project, script), await listProject(project))
  // The gradients of all steps are stored, for which a temporary folder in memory may be too small.
  makeFolder(stateBase, 0o700)
  const folder = await mkdtemp(join(stateBase, 'verify-'))
  try {
    // The node would warn of the trainer that is killed.
    const node = await context.startEmbedded({ trainers, python, signal, logger: nodeLogger(output, 'error') })
    const run = async (): Promise<Verdict> => {
      const variables = [...(await sharedGpuVariables(node, python)), ...env]
      return await verify({
        ...{ node, folder, python, steps, trainers, signal },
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

/** A node with fewer GPUs than trainers has only CPU slots. Their scripts then share the first GPU. */
async function sharedGpuVariables(node: NodeService, python: string): Promise<string[]> {
  if ((await node.status()).devices.some(({ kind }) => kind === 'gpu')) return []
  const [{ findGpus, onlyVisible }, { findRocmGpus }] = await Promise.all([
    import('../../mesh/index.ts'),
    import('../../actors/training/hosting.ts')
  ])
  const gpu = (await findGpus()).devices[0] ?? (await findRocmGpus(python)).devices[0]
  if (gpu?.uuid === undefined) return []
  return Object.entries(onlyVisible([{ id: gpu.id, uuid: gpu.uuid }])).map(([name, value]) => `${name}=${value}`)
}

function showVerdict(context: Context, verdict: Verdict): void {
  const { output } = context
  const { difference, failure, steps, device, logged, files, skippedFiles, lostVariables } = verdict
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
  const compared = `the weights, the attached state, ${counted(logged.length, 'logged value')} and ${counted(files.length, 'file')}`
  output.line(`the runs agree in ${steps} steps on the ${device}: ${compared}`)
}
