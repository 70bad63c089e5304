import { spawnSync } from 'node:child_process'
import { readFileSync, writeSync } from 'node:fs'
import { createRequire } from 'node:module'
import { delimiter, dirname, join, resolve } from 'node:path'
import { isatty } from 'node:tty'
import { Command, Option } from 'commander'
import { InvalidParametersError, MAX_TRAINERS, maskArguments } from '../../common/index.ts'
import { boolean, dashed, duration, group, integer, type OptionValues, pick, string, valuesFor } from '../../common/options/index.ts'
import { boundaryOptions, environmentSpec, projectOptions } from '../../files/projects/options.ts'
import { ownPython } from '../../training/names/pytorch.ts'
import { jobOptions } from '../../training/spec/index.ts'
import { PLAIN_JOB } from '../../training/torchrun/plain.ts'
import { scriptOptions } from '../../training/torchrun/types.ts'
import type { Context } from '../context.ts'
import { addFlags, checkEmbedded } from '../options.ts'
import { isRelaunched, relaunch } from '../relaunch.mjs'
import { refuseNotebook } from '../script-argument.ts'
import { runScript, specOf } from './run.ts'

/** The flags that apply only with `--detach`. */
const detachedOptions = group('With --detach', {
  ...pick(projectOptions, 'project', 'share'),
  ...pick(scriptOptions, 'restartArg', 'maxRestarts', 'acceptDifferences'),
  ...pick(jobOptions, 'timeLimit', 'after', 'onSplit')
})

const pythonOptions = {
  detach: { type: boolean, help: 'run the script on a node and exit; if that node dies, the script starts again on another' },
  trainers: {
    type: integer(1, MAX_TRAINERS),
    value: '<n>',
    defaultHelp: 'as many as pay',
    help: 'wait for this many devices, counting the script as one, and divide every call equally, whatever the gain'
  },
  localBatchNorm: {
    type: boolean,
    help: 'let each device normalize its own rows, as under DDP, which saves two exchanges for each layer but changes the result'
  },
  python: { type: string(), value: '<path>', defaultHelp: 'that of the active environment', help: 'the interpreter that runs the script' },
  embedded: { type: boolean, help: "use only this machine's devices, even if a node is running" },
  idle: {
    type: duration(1000, 86_400_000),
    value: '<time>',
    defaultHelp: '3m',
    help: 'give up the devices after this long without a call that needs them'
  },
  ...pick(projectOptions, 'env', 'requirements'),
  ...boundaryOptions,
  ...pick(jobOptions, 'priority', 'slice', 'where', 'exclude', 'wait', 'name')
} as const

type PythonFlags = OptionValues<typeof pythonOptions & typeof detachedOptions> & { node?: string; link?: boolean; scriptJob?: string }

/** The interpreter's own options that take a value. Those that would keep it from reading PYTHONPATH are refused. */
const TAKES_VALUE = /^-[WX]$/
const IGNORES_PATH = /^-[bBdiOPqsuv]*[EIS]/
/** python/gradmesh/_command.py reads from this descriptor what to run, because it still has all that the shell has passed on. */
const DESCRIPTOR_VARIABLE = 'GRADMESH_EXEC_FD'

export function pythonCommand(context: Context): Command {
  const command = new Command('python')
    .description("run any PyTorch program, and let the mesh's devices compute rows of its model's calls (docs/train/mesh-python.md)")
    .usage('[options] (<script> | -m <module>) [args...]')
    .argument('[args...]', 'all that would follow python on its command line')
    .option(
      '--node <name|folder|url>',
      'the node to use, by name, state folder or URL (default: the first local node, or that of mesh login)'
    )
    .addOption(new Option('--link').hideHelp())
    .addOption(new Option('--script-job <job/device>').hideHelp())
  return addFlags(command, { ...pythonOptions, ...detachedOptions }).action(async (args: string[], flags: PythonFlags) => {
    checkEmbedded(flags, 'the job')
    if (flags.detach) return await runDetached(context, args, flags)
    const unused = Object.keys(detachedOptions).find(name => Object.hasOwn(flags, name))
    if (unused !== undefined) throw new InvalidParametersError(`--${dashed(unused)} applies only with --detach; add that, or omit the flag`)
    const spec = {
      ...valuesFor(pythonOptions, 'spec', flags),
      ...environmentSpec(flags, context),
      script: maskArguments(args).join(' ').slice(0, 256)
    }
    if (flags.link) return await (await import('../spread-link.ts')).runLink(context, spec, flags)
    checkArguments(args)
    // The script does not wait for its link, so a wrong name would otherwise only cost it the mesh.
    if (flags.node !== undefined)
      await (await import('../control/discover.ts')).requireNode({ base: context.stateBase, node: flags.node, mesh: context.mesh })
    becomePython(context, args, flags)
  })
}

/** Puts `--` before the first word that belongs to Python, so that the script gets its own flags whatever their names. */
export function separatePythonArguments(args: string[], command: Command): string[] {
  for (let at = 1; at < args.length && args[at] !== '--'; at++) {
    if (!args[at]!.startsWith('--') && args[at] !== '-h') return args.toSpliced(at, 0, '--')
    if (command.options.find(({ long }) => long === args[at])?.required) at++
  }
  return args
}

function checkArguments(args: string[]): void {
  if (args.length === 0)
    throw new InvalidParametersError('name a script or a module, as in mesh python train.py or mesh python -m package.train')
  let at = 0
  for (; args[at]?.startsWith('-') && !/^-[mc]|^-$/.test(args[at]!); at += TAKES_VALUE.test(args[at]!) ? 2 : 1) {
    if (IGNORES_PATH.test(args[at]!)) throw new InvalidParametersError(`Python would not load gradmesh with ${args[at]}; omit that option`)
  }
  if (!args[at]?.startsWith('-')) refuseNotebook(args[at])
}

/** Submits the job of `mesh run` for one process, which then does on its node what this command does in a terminal. */
async function runDetached(context: Context, given: string[], flags: PythonFlags): Promise<void> {
  checkArguments(given)
  if (flags.python !== undefined)
    throw new InvalidParametersError(
      `with --detach, the script runs in its node's Python; omit --python, or pass it to ${context.mesh} join`
    )
  // A job's output is never buffered.
  const words = given[0] === '-u' ? given.slice(1) : given
  const isModule = words[0] === '-m'
  const [script = '', ...args] = words.slice(Number(isModule))
  if (!isModule && !script.endsWith('.py'))
    throw new InvalidParametersError(`--detach takes a script that ends in .py, or -m and a module, not '${script.slice(0, 100)}'`)
  const { trainers, localBatchNorm, idle, exclude } = flags
  const spec = specOf(context, script, args, { ...flags, ...(isModule && { module: true }) })
  const spread = trainers === 1 ? undefined : { trainers, localBatchNorm, idle }
  await runScript(context, { ...spec, ...PLAIN_JOB, exclude, spread }, flags)
}

/** Returns the first of the likely interpreters that has PyTorch. The one that `python` means comes first in an active environment. */
function chooseInterpreter({ env, cwd }: Context, given: string | undefined): string {
  const isActive = env['VIRTUAL_ENV'] || (env['CONDA_PREFIX'] && env['CONDA_DEFAULT_ENV'] !== 'base')
  const likely = [...(isActive ? ['python'] : []), ownPython(env) ?? 'python', 'python', 'python3']
  const candidates = given === undefined ? [...new Set(likely)] : [given.includes('/') ? resolve(cwd, given) : given]
  let working: string | undefined
  for (const python of candidates) {
    const code = 'import importlib.util, sys; print(sys.executable); sys.exit(0 if importlib.util.find_spec("torch") else 3)'
    const { status, stdout } = spawnSync(python, ['-c', code], { cwd, env, encoding: 'utf8', stdio: ['ignore', 'pipe', 'ignore'] })
    const path = stdout?.trimEnd().split('\n').at(-1)
    if (status === 0 && path) return path
    if (status === 3) working ??= path
  }
  if (working) return working
  throw new InvalidParametersError(`${given ?? 'python'} cannot be started; name an interpreter with --python PATH`)
}

/** Replaces this process with the script's, which then starts this command again as its link. */
function becomePython(context: Context, args: string[], flags: PythonFlags): void {
  const python = chooseInterpreter(context, flags.python)
  const engine = join(dirname(createRequire(import.meta.url).resolve('gradmesh/package.json')), 'python/gradmesh_engine')
  const own = separatePythonArguments(context.args, pythonCommand(context))
  const launcher = context.commandLine!.slice(0, -context.args.length)
  const descriptor = context.env[DESCRIPTOR_VARIABLE]
  const pythonPath = context.env['PYTHONPATH']
  const settings = {
    link: [...launcher, ...own.slice(0, own.indexOf('--')), '--link', '--python', python, '--', ...args],
    trainers: flags.trainers,
    localBatchNorm: flags.localBatchNorm === true,
    pythonPath,
    hasOwnTunables: context.env['GLIBC_TUNABLES'] !== undefined,
    hasLauncher: descriptor === undefined && (isRelaunched() || process.execve === undefined),
    // Node.js has reset what nohup has set.
    ignoresHangups: descriptor === undefined && ![0, 1, 2].some(fd => isatty(fd))
  }
  const variables = {
    PYTHONPATH: [join(engine, 'startup'), pythonPath].filter(Boolean).join(delimiter),
    // With huge pages, as the trainers have them, a step on a CPU takes far fewer page faults.
    GLIBC_TUNABLES: context.env['GLIBC_TUNABLES'] ?? 'glibc.malloc.hugetlb=1',
    GRADMESH_SPREAD: JSON.stringify(settings)
  }
  const added = flags.trainers === 1 ? {} : variables
  if (descriptor !== undefined) writeSync(Number(descriptor), JSON.stringify({ command: [python, ...args], env: added }))
  else if (process.execve === undefined) relaunch(python, args, added)
  else process.execve(python, [python, ...args], { ...originalEnvironment(), ...added })
}

/** Returns the variables with which this process has started, without those that the launcher has set. */
function originalEnvironment(): Record<string, string> {
  const entries = readFileSync('/proc/self/environ', 'utf8').split('\0')
  return Object.fromEntries(entries.map(entry => /^([^=]+)=(.*)$/s.exec(entry)?.slice(1)).filter(pair => pair !== undefined))
}
