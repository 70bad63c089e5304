/** Gives a job's Python code its variables and requirements, and compares each node's packages with those of the submitting node. */
import { createHash, randomUUID } from 'node:crypto'
import { existsSync } from 'node:fs'
import { mkdir, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { checkFormatVersion, InvalidParametersError } from '../../common/index.ts'
import { type EnvironmentSpec, type Log, REQUIREMENTS_FILE, unreadable, warnOnce } from '../../files/projects/index.ts'
import { hubVariables } from '../../files/sharing/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import { type JobPython, listPackages, withRequirements } from './interpreter.ts'
import { describeDifferences } from './packages-core.ts'
import { packRequirements } from './requirements.ts'

export type { JobPython }

/** The feature of a node that was started with `--allow-requirements`. */
export const REQUIREMENTS_FEATURE = 'requirements'
/** The input with the values of `--env`. A kind of job must list it among its `secretFiles`. */
export const VARIABLES_FILE = 'environment.json'
/** The input that lists the packages of the submitting node. */
const PACKAGES_FILE = 'packages.json'
const FORMAT_VERSION = 1

/** The Python that a node was started with. */
export interface NodePython {
  python: string
  /** The folder that caches virtual environments. A node has it only if it allows requirements. */
  environments?: string | undefined
  /** The folder in which scripts get their private folders. */
  places?: string | undefined
}

/** Where a job keeps the files of its environment. */
export interface EnvironmentFolder {
  /** The job's folder on this node. */
  folder: string
  /** The subfolder for the files that are not secret, such as `model`. @default none */
  subfolder?: string
}

/** Returns the node's folder for virtual environments if the job needs one. @throws InvalidParametersError if the node does not allow it */
export function environmentsFor({ requirements }: EnvironmentSpec, { environments }: NodePython): string | undefined {
  if (requirements === undefined) return undefined
  if (environments !== undefined) return environments
  throw new InvalidParametersError(
    'this node does not install packages; start the nodes with --allow-requirements, or install the packages yourself and omit --requirements'
  )
}

/**
 * Writes the files of a job's environment on the submitting node. It installs the requirements there, so that a mistake is found at once.
 *
 * @returns the names of the files in the job's folder, and the Python that runs the job on this node
 * @throws InvalidParametersError or TooLargeError
 */
export async function packEnvironment(
  spec: EnvironmentSpec,
  node: NodePython,
  { folder, subfolder = '', signal }: EnvironmentFolder & { signal?: AbortSignal | undefined }
): Promise<{ names: string[]; python: JobPython }> {
  await mkdir(join(folder, subfolder), { recursive: true })
  const names: string[] = []
  const add = async (name: string, content: string | AsyncIterable<Uint8Array>): Promise<void> => {
    await writeAtomically(join(folder, name), content, { mode: 0o600 })
    names.push(name)
  }
  // The record has the hash of this file. The salt keeps anyone from testing guesses against it.
  if (spec.env !== undefined) await add(VARIABLES_FILE, JSON.stringify({ version: FORMAT_VERSION, salt: randomUUID(), values: spec.env }))
  if (spec.requirements !== undefined) {
    await add(join(subfolder, REQUIREMENTS_FILE), await packRequirements(spec.requirements).catch(unreadable)).catch(unreadable)
  }
  const python = await openEnvironment(spec, node, { folder, subfolder, signal })
  await add(join(subfolder, PACKAGES_FILE), JSON.stringify({ version: FORMAT_VERSION, values: await listPackages(python, signal) }))
  return { names, python }
}

/**
 * Returns the Python that runs a job on this node, once its requirements are installed.
 *
 * @throws InvalidParametersError if they cannot be installed
 */
export async function openEnvironment(
  spec: EnvironmentSpec,
  node: NodePython,
  { folder, subfolder = '', ...options }: EnvironmentFolder & { log?: Log; signal?: AbortSignal | undefined }
): Promise<JobPython> {
  const env = spec.env === undefined ? {} : await readValues(join(folder, VARIABLES_FILE))
  const base = { python: node.python, env: { ...hubVariables(folder), ...env }, folder, memory: spec.memory }
  const cache = environmentsFor(spec, node)
  return cache === undefined ? base : await withRequirements(base, join(folder, subfolder, REQUIREMENTS_FILE), cache, options)
}

/** Warns if this node's packages differ from those of the submitting node. It never rejects, so a worker need not wait for it. */
export async function warnOfOtherPackages(
  python: JobPython,
  { self, submitter }: { self: string; submitter: string },
  { folder, subfolder = '', log }: EnvironmentFolder & { log: Log }
): Promise<void> {
  const path = join(folder, subfolder, PACKAGES_FILE)
  // A job of release 0.2.0 has no list.
  if (self === submitter || !existsSync(path)) return
  try {
    const differences = describeDifferences(await readValues(path), await listPackages(python))
    if (differences === undefined) return
    await warnOnce(`${path}.warned`, log, `${self} has other Python packages than ${submitter}, which submitted the job: ${differences}`)
  } catch (error) {
    log('warn', [`the Python packages of ${self} cannot be compared: ${(error as Error).message}`])
  }
}

/** Warns once for each node that a script has imported other code there than on the main trainer. It never rejects. */
export async function warnOfOtherCode(
  differences: string,
  { folder, log, comparesGradients }: { folder: string; log: Log; comparesGradients: boolean }
): Promise<void> {
  const consequence = comparesGradients
    ? 'validations leave that node out until it has the same code'
    : 'this kind of job cannot check its gradients, so install the same code there (the result may differ)'
  const message = `${differences}, compared with the main trainer; ${consequence}`
  const marker = join(folder, `.code-${createHash('sha256').update(differences).digest('hex').slice(0, 16)}.warned`)
  await warnOnce(marker, log, message)
}

async function readValues(path: string): Promise<Record<string, string>> {
  const { version, values } = JSON.parse(await readFile(path, 'utf8'))
  checkFormatVersion(path, version, FORMAT_VERSION)
  return values
}
