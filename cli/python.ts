/** Chooses the Python interpreter of a command that was given no path. */
import { readFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { ownPython, PYTORCH_ENGINE, RESULT_FILE } from '../training/names/pytorch.ts'
import type { World } from './context.ts'

/** The value of `--python [path]`. It is true without a path, and false if a setting turns it off. */
export type PythonFlag = string | boolean | undefined

/** Returns the interpreter for a command that must run Python: that of its own environment, or else the one on the PATH. */
export function defaultPython({ env }: Pick<World, 'env'>): string {
  return ownPython(env) ?? 'python3'
}

/** Returns the interpreter of a node that takes other people's jobs. It has none unless its operator has asked for one. */
export function pythonOfNode(world: Pick<World, 'env'>, flag: PythonFlag): string | undefined {
  return flag === true ? defaultPython(world) : flag || undefined
}

/** Returns the command's own interpreter if `model` is a PyTorch run or its weights. Other models do not pay for the start of Python. */
export async function ownPythonForRun({ env }: Pick<World, 'env'>, model: string): Promise<string | undefined> {
  const folder = basename(model) === RESULT_FILE ? dirname(model) : model
  // The code that opens the model reports a folder that is missing or damaged.
  const config = await readFile(join(folder, 'config.json'), 'utf8')
    .then(JSON.parse)
    .catch(() => undefined)
  return config?.spec?.engine === PYTORCH_ENGINE ? ownPython(env) : undefined
}
