// The argument with which train, verify, compare and sweep name a Python program.
import { existsSync, readFileSync, statSync } from 'node:fs'
import { basename, delimiter, dirname, join, resolve } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { quote } from '../common/text/index.ts'
import { checkModuleName } from '../files/projects/options.ts'
import { isScriptName, ownPython, scriptOfCommand, scriptOfModule } from '../training/names/pytorch.ts'

export const SCRIPT_HELP = "a Python script that uses Hugging Face's Trainer, Lightning or gradmesh.attach()"
export const ANY_SCRIPT_HELP = `${SCRIPT_HELP}, or with one trainer any other`
export const MODULE_FLAG = ['-m, --module', 'the script is the name of a module, as with python -m'] as const

/** A command's file is a few lines long, so a larger one is not read. */
const MAX_COMMAND_BYTES = 2 ** 20
/** For an interpreter with a long path, pip begins the file with two lines for the shell. */
const STARTS_PYTHON = /^#!(.*\n'''exec')?.*python/

/** Whether the argument is the name or the path of a Python program on the PATH, or in the folder of an interpreter. */
function isInstalledCommand(given: string, env: Record<string, string | undefined>): boolean {
  if (isScriptName(given)) return false
  const python = ownPython(env)
  const folders = [...(python === undefined ? [] : [dirname(python)]), ...(env['PATH']?.split(delimiter) ?? [])]
  if (basename(given) === given) return folders.some(folder => isPythonProgram(join(folder, given)))
  const folder = resolve(dirname(given))
  return (folders.some(known => resolve(known) === folder) || existsSync(join(folder, 'python'))) && isPythonProgram(given)
}

function isPythonProgram(path: string): boolean {
  try {
    const status = statSync(path)
    return status.isFile() && status.size <= MAX_COMMAND_BYTES && STARTS_PYTHON.test(readFileSync(path, 'latin1'))
  } catch {
    // Like a shell, this passes over what is missing or cannot be read.
    return false
  }
}

/** @throws InvalidParametersError if the name is that of a Jupyter notebook */
export function refuseNotebook(name: string | undefined): void {
  if (name === undefined || !/\.ipynb$/i.test(name)) return
  throw new InvalidParametersError(
    `${name} is a notebook, not a script; call gradmesh.spread() in one of its cells, or convert it: jupyter nbconvert --to script ${quote(name)}`
  )
}

/** Returns the name that a job has for the argument. @throws InvalidParametersError for a notebook, or `-m` without a module's name */
export function scriptNamed<Given extends string | undefined>(given: Given, isModule = false, env = process.env): Given | string {
  if (!isModule) refuseNotebook(given)
  if (!isModule) return given !== undefined && isInstalledCommand(given, env) ? scriptOfCommand(basename(given)) : given
  if (given === undefined) throw new InvalidParametersError('-m needs the name of a module, such as package.train')
  checkModuleName(given)
  return scriptOfModule(given)
}
