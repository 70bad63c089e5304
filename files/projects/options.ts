// The options that say what travels with a job. Commands import this file, so it loads nothing heavy.
import { statSync } from 'node:fs'
import { dirname, relative, resolve } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { group, listOf, size, string, type Zod } from '../../common/options/index.ts'
import { MAX_SHARED_PATHS, resolveShared, type ShareSpec } from '../sharing/paths.ts'

/** The names under which a job stores its project and its requirements. */
export const PROJECT_FILE = 'project.safetensors'
export const REQUIREMENTS_FILE = 'requirements.safetensors'
/** The values of `--requirements` that stand for the packages of the submitter, and for those that a model was trained with. */
export const AUTO_REQUIREMENTS = 'auto'
export const RUN_REQUIREMENTS = 'run'

export const projectOptions = group('Python projects', {
  project: {
    type: string(),
    value: '<dir>',
    defaultHelp: "the working directory if the script is in it, and otherwise the script's folder",
    appliesTo: ['script'],
    help: 'the folder that travels with a script (docs/train/projects.md)'
  },
  share: {
    type: listOf(string(1, 4096)),
    value: '<path>',
    appliesTo: ['script'],
    help: 'copy a file, a folder, or a model in your Hugging Face cache to each node; may be repeated (docs/train/share.md)'
  },
  env: {
    type: listOf(string()),
    value: '<name[=value]>',
    appliesTo: ['module', 'keras', 'script'],
    help: "pass an environment variable to the job's Python code, without storing it in the job's record; may be repeated"
  },
  requirements: {
    type: string(),
    value: '<auto|file>',
    appliesTo: ['module', 'keras', 'script'],
    help: "give each node this node's Python packages, or those of a requirements file, pyproject.toml, uv.lock or a script's header"
  }
})

/** Python itself needs about 10 MB. */
const MIN_MEMORY_BYTES = 20e6

/** The options that limit a job's Python code. */
export const boundaryOptions = group('Python projects', {
  memory: {
    type: size(MIN_MEMORY_BYTES),
    value: '<size>',
    defaultHelp: 'no limit',
    to: 'spec',
    appliesTo: ['module', 'keras', 'script'],
    help: "the most host memory that the job's Python code may use for each device, such as 16GB; code that uses more is killed"
  }
})

export const MAX_SHELL_NAMES = 20_000

/** What a job knows of the variables of the shell that has submitted it. Its record and status have only the `values`. */
export interface ShellVariables {
  /** The variables that travel. A stored value is null unless it is a number or a short word. */
  values: Record<string, string | null>
  /** The names and the prefixes that the job's code has. A node's own variables with these do not reach it. */
  named?: string[] | undefined
  /** A digest of each variable that stays behind, under a key for its name. */
  others?: Record<string, number> | undefined
  /** The folders of `PYTHONPATH`, and for each module outside the project the folder that has it. */
  path?: string[] | undefined
  modules?: Record<string, string> | undefined
  /** The interpreter of its virtual environment, with whose packages the submitting node compares its own. */
  python?: string | undefined
}

/** Whether a value is a number or a short word, as settings are. */
export function isPlainValue(value: string): boolean {
  return /^([-+]?[\d.,]{0,12}(e[-+]?\d+)?|[A-Za-z_-]{1,12}\d{0,2})$/.test(value)
}

/** The fields of a specification that describe the environment of a job's Python code. */
export interface EnvironmentSpec extends ShareSpec {
  /** Further environment variables. The job's record and status have only their names, with empty values. */
  env?: Record<string, string>
  /** The variables of the submitting shell. Without them, the code finds those of each node. @internal */
  shell?: ShellVariables
  /**
   * `auto` for the packages of the submitting node, or the absolute path of a file with requirements. Only nodes that allow requirements
   * take part in the job.
   */
  requirements?: string
  /** The most bytes of host memory that the code may use for each device, with the processes that it starts. @default no limit */
  memory?: number
}

/** Returns the schemas of the fields of an {@link EnvironmentSpec}. */
export function environmentShape(z: Zod) {
  const value = z.string().refine(text => !text.includes('\0'), 'it must not contain a null character')
  const name = z.string().regex(/^[A-Za-z_]\w{0,127}$/)
  const shell = z.strictObject({
    values: z.record(name, value.nullable()),
    named: z.array(name).max(MAX_SHELL_NAMES).optional(),
    others: z.record(z.string().max(16), z.int()).optional(),
    path: z.array(value).optional(),
    modules: z.record(z.string(), value).optional(),
    python: value.optional()
  })
  return {
    env: z.record(name, value).optional(),
    shell: shell.optional(),
    requirements: z.string().min(1).max(4096).optional(),
    share: z.array(value.min(1).max(4096)).min(1).max(MAX_SHARED_PATHS).optional(),
    shareOf: z.string().min(1).max(64).optional()
  }
}

/** Returns the folder that travels with a script. @param given - the value of `--project` */
export function projectFolder(cwd: string, script: string, given?: string): string {
  if (given !== undefined) return resolve(cwd, given)
  const path = resolve(cwd, script)
  return relative(cwd, path).startsWith('../') ? dirname(path) : cwd
}

/** Resolves `--env`, `--requirements` and `--share`. @throws InvalidParametersError if a variable has no value, or a path no file */
export function environmentSpec(
  { env, requirements, share }: { env?: string[]; requirements?: string; share?: string[] },
  world: { cwd: string; env: NodeJS.ProcessEnv }
): EnvironmentSpec {
  const spec: EnvironmentSpec = {}
  if (env?.length) spec.env = Object.fromEntries(env.map(text => variableOf(text, world.env)))
  if (requirements !== undefined) spec.requirements = resolveRequirements(requirements, world.cwd, [AUTO_REQUIREMENTS])
  if (share?.length) spec.share = [share].flat().map(given => resolveShared(given, world))
  return spec
}

/** Returns the absolute path of the file in `--requirements`, or the word in it if there is no file of that name. */
export function resolveRequirements(given: string, cwd: string, words = [AUTO_REQUIREMENTS, RUN_REQUIREMENTS]): string {
  const path = resolve(cwd, given)
  return words.includes(given) && !statSync(path, { throwIfNoEntry: false })?.isFile() ? given : path
}

/** Returns the line that a command prints before the submitting node installs or lists the requirements. */
export function describeRequirements(requirements: string): string {
  return requirements === AUTO_REQUIREMENTS
    ? 'listing the Python packages for the other nodes'
    : `preparing an environment for ${requirements}`
}

function variableOf(text: string, env: NodeJS.ProcessEnv): [string, string] {
  const [, name, given] = /^([A-Za-z_]\w*)(?:=(.*))?$/s.exec(text) ?? []
  if (name === undefined) throw new InvalidParametersError('--env takes NAME or NAME=VALUE, with letters, digits and underscores in NAME')
  const value = given ?? env[name]
  if (value === undefined)
    throw new InvalidParametersError(`--env ${name}: that variable is not set; export it, or pass --env ${name}=VALUE`)
  return [name, value]
}

/** Returns a specification as it may be stored, which is without the values that might be secret. */
export function withoutSecrets<Spec extends EnvironmentSpec>(spec: Spec): Spec {
  const { env, shell } = spec
  const settings = Object.entries(shell?.values ?? {}).map(([name, value]) => [name, value !== null && isPlainValue(value) ? value : null])
  return {
    ...spec,
    ...(env && { env: Object.fromEntries(Object.keys(env).map(name => [name, ''])) }),
    ...(shell && { shell: { values: Object.fromEntries(settings) } })
  }
}

/** Returns the flags that pass the variables of a job again, each after a space. */
export function envFlags({ env = {} }: EnvironmentSpec): string {
  return Object.keys(env)
    .map(name => ` --env ${name}`)
    .join('')
}

/** A module is not looked for, because it may be installed on the nodes. */
export function checkModuleName(name: string): void {
  if (/^[\p{L}_][\p{L}\p{N}_]*(\.[\p{L}_][\p{L}\p{N}_]*)*$/u.test(name) && !name.endsWith('.py')) return
  throw new InvalidParametersError(`-m takes the name of a module, such as package.train, not '${name}'`)
}
