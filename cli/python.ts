/** Chooses the Python interpreter of a command that was given no path. */
import { readFile } from 'node:fs/promises'
import { basename, dirname, join, resolve } from 'node:path'
import { ownPython, PYTORCH_ENGINE, RESULT_FILE } from '../training/names/pytorch.ts'

type Shell = { env: NodeJS.ProcessEnv }

/** The value of `--python [path]`. It is true without a path, and false if a setting turns it off. */
export type PythonFlag = string | boolean | undefined

/** Returns the interpreter for a command that must run Python: that of its own environment, or else the one on the PATH. */
export function defaultPython({ env }: Shell): string {
  return ownPython(env) ?? 'python3'
}

/** Returns the interpreter whose packages the user expects a script to have: the named one, the active environment's, or the command's own. */
export function usersPython({ env, cwd }: Shell & { cwd: string }, given?: string): string | undefined {
  if (given !== undefined) return given.includes('/') ? resolve(cwd, given) : given
  const active = env['VIRTUAL_ENV'] || (env['CONDA_DEFAULT_ENV'] !== 'base' && env['CONDA_PREFIX'])
  return active ? join(active, 'bin/python') : ownPython(env)
}

/** Returns the interpreter of a node that takes other people's jobs. It has none unless its operator has asked for one. */
export function pythonOfNode(world: Shell, flag: PythonFlag): string | undefined {
  return flag === true ? defaultPython(world) : flag || undefined
}

/** Returns the command's own interpreter if `model` is a PyTorch run or its weights. Other models do not pay for the start of Python. */
export async function ownPythonForRun({ env }: Shell, model: string): Promise<string | undefined> {
  const folder = basename(model) === RESULT_FILE ? dirname(model) : model
  // The code that opens the model reports a folder that is missing or damaged.
  const config = await readFile(join(folder, 'config.json'), 'utf8')
    .then(JSON.parse)
    .catch(() => undefined)
  return config?.spec?.engine === PYTORCH_ENGINE ? ownPython(env) : undefined
}
