/** Gives a job's Python code its variables and requirements, and compares each node's packages with those of the submitting node. */
import { createHash, randomUUID } from 'node:crypto'
import { existsSync } from 'node:fs'
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { basename, dirname, join, resolve } from 'node:path'
import { checkFormatVersion, InvalidParametersError } from '../../common/index.ts'
import {
  AUTO_REQUIREMENTS,
  type EnvironmentSpec,
  type Log,
  REQUIREMENTS_FILE,
  RUN_REQUIREMENTS,
  unreadable,
  warnOnce
} from '../../files/projects/index.ts'
import { hubVariables } from '../../files/sharing/index.ts'
import { writeAtomically } from '../../system/disk/index.ts'
import type { FetchWheels } from './deferred.ts'
import { Installation, type Submitted } from './installation.ts'
import { describeInterpreter, describePackages, type JobPython, listPackages, type PackageList } from './interpreter.ts'
import { shellEnvironment } from './node-variables.ts'
import { describeDifferences, describeOtherImports, isMendable, type Packages } from './packages-core.ts'
import { alignWithProject, packRequirements } from './requirements.ts'
import { importsOf, type Program } from './script-imports.ts'

export type { FetchWheels, JobPython, Program }

/** The input with the values of `--env` and the shell's variables. A kind of job must list it among its `secretFiles`. */
export const VARIABLES_FILE = 'environment.json'
/** The input that lists the packages of the submitting node. */
const PACKAGES_FILE = 'packages.json'
/** Only the node whose own packages a job is to have has this file in the job's folder. It installs nothing, and needs no permission. */
const ORIGIN_FILE = '.has-the-packages'
const FORMAT_VERSION = 1
/** python/gradmesh_engine/files/submitted_code.py adds the folders in this variable to the path. */
const FOLDERS_VARIABLE = 'GRADMESH_IMPORT_FOLDERS'

/** The Python that a node was started with. */
export interface NodePython {
  python: string
  /** The folder that caches virtual environments. A node has it only if it allows requirements. */
  environments?: string | undefined
  /** The folder in which scripts get their private folders. */
  places?: string | undefined
  /** Gets wheels from other nodes. A worker does not receive it from its node, and adds its own. */
  fetchWheels?: FetchWheels | undefined
}

/** Where a job keeps the files of its environment. */
export interface EnvironmentFolder {
  /** The job's folder on this node. */
  folder: string
  /** The subfolder for the files that are not secret, such as `model`. @default none */
  subfolder?: string
}

/** Whether a job's requirements may be the packages that the submitting node has. Those of an earlier run may be. */
export function mayBeOwnPackages(requirements: unknown): boolean {
  return typeof requirements === 'string' && [AUTO_REQUIREMENTS, RUN_REQUIREMENTS, REQUIREMENTS_FILE].includes(basename(requirements))
}

/** Whether the job in a folder has been submitted here with this node's own packages. */
export function hasOwnPackages(folder: string): boolean {
  return existsSync(join(folder, ORIGIN_FILE))
}

/**
 * Returns the node's folder for virtual environments if the job needs one.
 *
 * @throws InvalidParametersError if the node does not allow that, and the job cannot do with the node's own packages
 */
export function environmentsFor({ requirements }: EnvironmentSpec, { environments }: NodePython): string | undefined {
  if (requirements === undefined) return undefined
  if (environments !== undefined || mayBeOwnPackages(requirements)) return environments
  throw notAllowed()
}

function notAllowed(): Error {
  return new InvalidParametersError(
    'this node does not install packages; run mesh allow requirements on each node, start the nodes with --allow-requirements, or omit --requirements'
  )
}

export interface PackOptions extends EnvironmentFolder {
  signal?: AbortSignal | undefined
  /** The job's warnings, which may grow. */
  warnings?: string[]
  /** What the job runs. Without it, a node installs each package only when that is imported. */
  program?: Program | undefined
  /** The devices that could run the job. */
  devices?: readonly { node: string }[] | undefined
  /** With either, the paths of the job's shell are not this machine's, or not the node's to use. */
  hasUpload?: boolean | undefined
  confined?: boolean | undefined
  isEmbedded?: boolean | undefined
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
  options: PackOptions
): Promise<{ names: string[]; python: JobPython }> {
  const { folder, subfolder = '', signal, warnings = [], program, devices = [] } = options
  await mkdir(join(folder, subfolder), { recursive: true })
  const names: string[] = []
  const add = async (name: string, content: string | AsyncIterable<Uint8Array>): Promise<void> => {
    await writeAtomically(join(folder, name), content, { mode: 0o600 })
    names.push(name)
  }
  // The record has the hash of this file. The salt keeps anyone from testing guesses against it.
  const variables = { version: FORMAT_VERSION, salt: randomUUID(), values: spec.env ?? {}, shell: spec.shell }
  if (hasVariables(spec)) await add(VARIABLES_FILE, JSON.stringify(variables))
  const ofUser = await otherPythonOfUser(spec, node, options)
  if (spec.requirements !== undefined) {
    const { project, archive } = program ?? {}
    const path = join(subfolder, REQUIREMENTS_FILE)
    const python = { python: ofUser ?? node.python, env: spec.env ?? {} }
    const packing = { signal, warnings, project, enclosesWheels: ofUser !== undefined }
    await add(path, await packRequirements(spec.requirements, python, packing).catch(unreadable)).catch(unreadable)
    if (archive !== undefined) await alignWithProject(join(folder, path), { archive })
    else if (project !== undefined && basename(spec.requirements) === REQUIREMENTS_FILE)
      await alignWithProject(join(folder, path), { project, shared: spec.share })
  }
  const warn = async (message: string) => void (warnings.includes(message) || warnings.push(message))
  const { base, installation } = await prepare(spec, node, { folder, subfolder, signal, warn })
  const submitted: Submitted = {}
  if (installation !== undefined) {
    const isOwn = spec.requirements === AUTO_REQUIREMENTS && ofUser === undefined
    submitted.isHeld = isOwn || (await installation.isHeld())
    // Trying the imports pays only if another node is waiting for the packages.
    const tries = submitted.isHeld && new Set(devices.map(device => device.node)).size > 1
    const packages = tries ? await listPackages(base, signal) : undefined
    Object.assign(submitted, program && (await importsOf(program, base, { packages, signal })))
    if (isOwn || (submitted.isHeld && node.environments === undefined)) await writeFile(join(folder, ORIGIN_FILE), '')
    else if (node.environments === undefined) throw notAllowed()
    else await installation.run(node.environments, submitted)
  }
  const python = installation?.python ?? base
  const list = await describePackages(python, program?.project, signal)
  const manifest = installation?.isMatched === false ? await installation.review(list.values) : undefined
  await add(join(subfolder, PACKAGES_FILE), JSON.stringify({ version: FORMAT_VERSION, ...list, ...submitted, manifest }))
  return { names, python: withImportFolders(python, list) }
}

/**
 * Returns the Python of the user's shell if the job's program would import other packages there than on this node.
 *
 * @throws InvalidParametersError in that case, unless the job has asked for the user's packages
 */
async function otherPythonOfUser(
  { shell, requirements, env = {} }: EnvironmentSpec,
  node: NodePython,
  { program, hasUpload, confined, isEmbedded, warnings, signal }: PackOptions
): Promise<string | undefined> {
  const python = shell?.python
  if (python === undefined || program === undefined || hasUpload || confined) return undefined
  const hasChosenPackages = requirements !== undefined && requirements !== AUTO_REQUIREMENTS
  if (hasChosenPackages || dirname(resolve(python)) === dirname(resolve(node.python))) return undefined
  const [wanted, found, named] = await Promise.allSettled([
    describeInterpreter({ python, env }, signal),
    describeInterpreter({ python: node.python, env }, signal),
    importsOf(program, { python, env }, { signal })
  ])
  if (wanted.status === 'rejected' || found.status === 'rejected' || named.status === 'rejected') {
    signal?.throwIfAborted()
    warnings?.push(`the job has the packages of ${node.python}, which the node cannot compare with those of your ${python}`)
    return undefined
  }
  const differences = describeOtherImports(wanted.value, found.value, named.value.imports)
  if (differences === undefined) return undefined
  if (requirements === AUTO_REQUIREMENTS) return python
  const remedy = isEmbedded
    ? `pass --python ${python}`
    : `start the node with mesh join --python ${python}, or run mesh allow requirements and pass --requirements auto`
  throw new InvalidParametersError(
    `the job would import other packages from ${node.python} than you have in ${python}: ${differences}; ` +
      `for yours, ${remedy}; for the others, pass --python ${node.python}`
  )
}

/** Lets a node import from the project's copy what the submitting node imports through an installation that only it has. */
function withImportFolders(python: JobPython, { importFolders = [] }: Partial<PackageList>): JobPython {
  return importFolders.length === 0 ? python : { ...python, env: { ...python.env, [FOLDERS_VARIABLE]: JSON.stringify(importFolders) } }
}

/**
 * Returns the Python that runs a job on this node, once its requirements are installed. They count as used while this process lives.
 *
 * @param options.onSlowInstall - learns when an installation has taken long and when it has ended, also while the script runs
 * @throws InvalidParametersError if they cannot be installed
 */
export async function openEnvironment(
  spec: EnvironmentSpec,
  node: NodePython,
  {
    log,
    self = 'this node',
    ...options
  }: EnvironmentFolder & { log?: Log; self?: string; signal?: AbortSignal | undefined; onSlowInstall?(isInstalling: boolean): void }
): Promise<JobPython> {
  const warn = async (message: string) => log && (await warnOnce(markerOf(options.folder, message), log, `on ${self}, ${message}`))
  const { base, installation } = await prepare(spec, node, { ...options, log, warn })
  const files = join(options.folder, options.subfolder ?? '')
  const path = join(files, PACKAGES_FILE)
  const list = existsSync(path) ? await readStored(path) : {}
  if (installation === undefined || hasOwnPackages(options.folder)) return withImportFolders(base, list)
  if (node.environments === undefined) throw notAllowed()
  await installation.run(node.environments, list)
  installation.keepInUse()
  return withImportFolders(installation.python, list)
}

function hasVariables({ env, shell }: EnvironmentSpec): boolean {
  return env !== undefined || shell !== undefined
}

/** Returns the node's own Python with the job's variables, and the installation of any requirements, which has yet to run. */
async function prepare(
  spec: EnvironmentSpec,
  node: NodePython,
  { folder, subfolder = '', ...options }: EnvironmentFolder & Omit<Installation['options'], 'fetchWheels'>
): Promise<{ base: JobPython; installation?: Installation }> {
  const { values, shell } = hasVariables(spec) ? await readStored(join(folder, VARIABLES_FILE)) : { values: {} }
  const env = { ...(shell && shellEnvironment(shell)), ...values }
  const base = { python: node.python, env: { ...hubVariables(folder), ...env }, folder, memory: spec.memory }
  if (spec.requirements === undefined) return { base }
  const archive = join(folder, subfolder, REQUIREMENTS_FILE)
  return { base, installation: await Installation.open(base, archive, { ...options, fetchWheels: node.fetchWheels }) }
}

/**
 * Warns if this node's packages differ from those of the submitting node. It never rejects, so a worker need not wait for it.
 *
 * @returns the path of that node's list of packages, if they differ
 */
export async function warnOfOtherPackages(
  python: JobPython,
  { self, submitter }: { self: string; submitter: string },
  { folder, subfolder = '', log }: EnvironmentFolder & { log: Log }
): Promise<string | undefined> {
  const path = join(folder, subfolder, PACKAGES_FILE)
  // An installation that matches the list has already named what still differs.
  if (self === submitter || !existsSync(path) || Installation.isMatched(join(folder, subfolder, REQUIREMENTS_FILE))) return undefined
  try {
    const { values, ofProject = [] } = await readStored(path)
    // The project's own packages have travelled with it.
    const others = (packages: Packages) => Object.fromEntries(Object.entries(packages).filter(([name]) => !ofProject.includes(name)))
    const wanted = others(values)
    const found = others(await listPackages(python))
    const differences = describeDifferences(wanted, found)
    if (differences === undefined) return undefined
    const advice = isMendable(wanted, found) ? [adviceFor(self, submitter)] : []
    const message = `${self} has other Python packages than ${submitter}, which submitted the job: ${differences}`
    await warnOnce(`${path}.warned`, (level, lines) => log(level, [...lines, ...advice]), message)
    return path
  } catch (error) {
    log('warn', [`the Python packages of ${self} cannot be compared: ${(error as Error).message}`])
    return undefined
  }
}

function adviceFor(self: string, submitter: string): string {
  return `to give ${self} the packages of ${submitter}, run mesh allow requirements on ${self}, and submit the job with --requirements auto`
}

function markerOf(folder: string, message: string): string {
  return join(folder, `.code-${createHash('sha256').update(message).digest('hex').slice(0, 16)}.warned`)
}

/** Warns once for each node that a script has imported other code there than on the main trainer. It never rejects. */
export async function warnOfOtherCode(
  differences: string,
  { folder, log, comparesGradients }: { folder: string; log: Log; comparesGradients: boolean }
): Promise<void> {
  const consequence = comparesGradients
    ? 'validations leave that node out until it has the same code'
    : 'this kind of job cannot check its gradients, so install the same code there'
  const message = `${differences}, compared with the main trainer; ${consequence}`
  const advice = 'to copy the code, run mesh allow requirements on that node, and submit the job with --requirements auto'
  // The warning about packages has advised on other versions.
  const helps = /has other code|a local copy/.test(differences) && !Installation.isMatched(join(folder, 'model', REQUIREMENTS_FILE))
  await warnOnce(markerOf(folder, differences), (level, lines) => log(level, helps ? [...lines, advice] : lines), message)
}

/** Reads the variables or the list of packages. The list of a job with requirements has further fields. */
async function readStored(path: string): Promise<PackageList & Submitted & Pick<EnvironmentSpec, 'shell'>> {
  const { version, ...stored } = JSON.parse(await readFile(path, 'utf8'))
  checkFormatVersion(path, version, FORMAT_VERSION)
  return stored
}
