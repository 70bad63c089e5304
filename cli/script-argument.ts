// The argument with which train, verify, compare and sweep name a Python program.
import { checkModuleName } from '../actors/projects/options.ts'
import { scriptOfModule } from '../actors/training/engines/pytorch/names.ts'
import { InvalidParametersError } from '../common/index.ts'

export const SCRIPT_HELP = "a Python script that uses Hugging Face's Trainer, Lightning or gradmesh.attach()"
export const MODULE_FLAG = ['-m, --module', 'the script is the name of a module, as with python -m'] as const

/** Returns the name that a job has for the argument. @throws InvalidParametersError if `-m` comes without the name of a module */
export function scriptNamed<Given extends string | undefined>(given: Given, isModule = false): Given | string {
  if (!isModule) return given
  if (given === undefined) throw new InvalidParametersError('-m needs the name of a module, such as package.train')
  checkModuleName(given)
  return scriptOfModule(given)
}
