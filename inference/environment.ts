/** Gives the module of a PyTorch run the packages of `--requirements`, on the submitting node and in the workers. */
import { existsSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import { type Log, REQUIREMENTS_FILE, RUN_REQUIREMENTS } from '../files/projects/index.ts'
import type { Submission } from '../jobs/index.ts'
import { type NodePython, openEnvironment, packEnvironment, REQUIREMENTS_FEATURE } from '../jobs/python/index.ts'
import type { BasicWorker } from '../jobs/worker-process/index.ts'
import type { PytorchRun } from './pytorch-model.ts'

const SUBFOLDER = 'model'

interface Spec {
  model: string
  requirements?: string | undefined
}

/** How a model's Python process is started. It has no interpreter if the node has none. */
export interface ModelPython {
  python: string | undefined
  env?: Record<string, string> | undefined
}

/** A node's interpreter for PyTorch models, if it has one, and how it installs packages. */
export type ModelNode = Pick<ModelPython, 'python'> & Pick<NodePython, 'environments' | 'fetchWheels'>

export function requiredFeatures({ requirements }: Spec): string[] {
  return requirements === undefined ? [] : [REQUIREMENTS_FEATURE]
}

/** Returns the file that `--requirements` makes a node read, apart from the model's own. */
export function requirementsFile({ requirements }: Spec): string | undefined {
  return requirements === RUN_REQUIREMENTS ? undefined : requirements
}

/** @throws InvalidParametersError if there are requirements for a model that is no PyTorch run */
export function checkTakesRequirements({ model, requirements }: Spec, run: PytorchRun | undefined): void {
  if (requirements !== undefined && run === undefined)
    throw new InvalidParametersError(`--requirements applies only to a PyTorch run, and not to ${model}; remove it`)
}

/**
 * Writes the requirements into a job's folder and installs them.
 *
 * @param run - it is undefined for a model that does not run in Python
 * @returns the model's Python on this node, and the names of the files
 * @throws InvalidParametersError
 */
export async function packModelEnvironment(
  spec: Spec,
  run: PytorchRun | undefined,
  node: ModelNode,
  submission: Pick<Submission, 'folder' | 'signal' | 'warnings'>
): Promise<ModelPython & { names: string[] }> {
  const { python } = node
  checkTakesRequirements(spec, run)
  if (spec.requirements === undefined || run === undefined || python === undefined) return { python, names: [] }
  const requirements = requirementsFile(spec) ?? requirementsOf(run)
  if (requirements === undefined) {
    throw new InvalidParametersError(
      "the run was trained without --requirements, so it has not kept its packages; pass --requirements auto for this node's"
    )
  }
  const packed = await packEnvironment({ requirements }, { ...node, python }, { ...submission, subfolder: SUBFOLDER })
  return { python: packed.python.python, env: packed.python.env, names: packed.names }
}

/** Returns a function that rethrows an error, with advice if the run has kept a package that is missing. */
export function withPackageAdvice({ requirements }: Pick<Spec, 'requirements'>, run: PytorchRun | undefined): (error: Error) => never {
  return error => {
    const isMissing = /ModuleNotFoundError|ImportError|needs the package/.test(error.message)
    if (isMissing && requirements === undefined && run !== undefined && requirementsOf(run) !== undefined)
      error.message = error.message.replace(/$/m, '; to use the packages that the run was trained with, pass --requirements run')
    throw error
  }
}

/** Returns a worker's Python once its packages are installed, or undefined if the worker has failed to install them. */
export async function openModelEnvironment(
  { requirements }: Spec,
  { python, environments, folder }: ModelNode & { folder: string },
  worker: BasicWorker,
  self: string
): Promise<ModelPython | undefined> {
  if (requirements === undefined || python === undefined) return { python }
  const log: Log = (level, lines) => {
    const events = lines.map(message => ({ type: 'log' as const, level, message, node: self }))
    worker.notify({ type: 'events', events }).catch(error => worker.fail(error.message, 'restart'))
  }
  const node = { python, environments, fetchWheels: worker.fetchWheels }
  return await openEnvironment({ requirements }, node, { folder, subfolder: SUBFOLDER, log, self }).then(
    ({ python, env }) => ({ python, env }),
    error => worker.failToInstall(error)
  )
}

function requirementsOf({ code }: PytorchRun): string | undefined {
  const path = join(dirname(code), REQUIREMENTS_FILE)
  return existsSync(path) ? path : undefined
}
