/**
 * Chooses the variables of the user's shell that travel with a job, so that its code finds them as it would under plain Python.
 *
 * Only those that the project names may leave the machine, and no secret. The job gets digests of the others, with which
 * python/gradmesh_engine/files/variables.py stops a script that reads one. docs/train/environment.md has the rules for users.
 */
import { createHash } from 'node:crypto'
import { readdir, readFile, stat } from 'node:fs/promises'
import { delimiter, dirname, join, relative, resolve } from 'node:path'
import { contains, secretsIn } from '../../common/index.ts'
import { isPlainValue, MAX_SHELL_NAMES, type ShellVariables } from './options.ts'
import { listProject } from './project.ts'

/** These describe a machine or a session, or a job sets them itself. */
const OF_MACHINE = [
  /^(_|HOME|PATH|PWD|OLDPWD|SHELL|SHLVL|USER|LOGNAME|HOSTNAME|TMPDIR|TERM|COLUMNS|LINES|DISPLAY|VIRTUAL_ENV|LANG|LANGUAGE|TZ|CC|CXX)$/,
  /^(SSH|XDG|LC|LD|CONDA|PIP|UV|GRADMESH|SLURM|NCCL|GLOO|UCX|TORCHELASTIC|PET)_|_(proxy|PROXY)$/,
  /^((LOCAL_|GROUP_|NODE_|ROLE_)?(RANK|WORLD_SIZE)|NNODES|NPROC_PER_NODE|MASTER_(ADDR|PORT)|TF_CONFIG|\w+_(VISIBLE_DEVICES|NUM_THREADS))$/,
  /^(CUDA|ROCM|JAVA|TORCH|HF|HF_HUB|HF_DATASETS|TRANSFORMERS)_(HOME|PATH|CACHE)$/,
  /^PYTHON(PATH|HOME|USERBASE|HASHSEED|UNBUFFERED|IOENCODING|BREAKPOINT)$/
]
const NAME = /^[A-Za-z_]\w{0,127}$/
const SOURCE_FILE = /(\.(py|sh|bash|ya?ml|toml|json|ini|cfg|gin)|(^|\/)[^./]+)$/
const MAX_SOURCE_BYTES = 1e6
/** Captures the name in `$NAME`, `${NAME}` and Hydra's `${oc.env:NAME}`. */
const EXPANDED = /(?:\$\{?|env:)([A-Za-z_]\w*)/g
/** Captures a string that is a name, or the start of one as in `f"TRAIN_{key}"`. */
const QUOTED = /["']([A-Za-z_]\w*)(?=["'{%])/g
/** Captures the modules of an import statement. */
const IMPORTED = /^[ \t]*(?:import ([\w., ]+)|from (\w+))/gm
/** Captures the name of a module or a package. gradmesh itself comes from each node. */
const MODULE_FILE = /^(?!__pycache__$|gradmesh(?:_engine)?$)([A-Za-z_]\w*)(?:\.py|(?:\.[\w-]+)?\.so)?$/

export function describesMachine(name: string): boolean {
  return OF_MACHINE.some(pattern => pattern.test(name))
}

/** Whether a list has a variable's name, or a prefix of it such as `TRAIN_`. */
export function isNamedIn(names: ReadonlySet<string>, name: string): boolean {
  return names.has(name) || [...name.matchAll(/(?<=.)_/g)].some(({ index }) => names.has(name.slice(0, index + 1)))
}

/** Returns 16 bits, which tell two values apart but cannot confirm the guess of a secret. */
export function digestOfVariable(name: string, value: string): number {
  return createHash('sha256').update(`${name}=${value}`).digest().readUInt16BE()
}

/** Returns a key that stands for a variable's name without showing it. */
export function keyOfVariable(name: string): string {
  return createHash('sha256').update(name).digest('hex').slice(0, 12)
}

/** A job's code: a script's project, or a model's file with the modules next to it. */
export interface Code {
  project?: string | undefined
  file?: string | undefined
  args?: readonly string[] | undefined
  share?: readonly string[] | undefined
}

/**
 * Returns what a job needs to know of a shell's variables.
 *
 * @param known - further names that count, such as those that the resumed run has had
 */
export async function captureShell(
  code: Code,
  { cwd, env }: { cwd: string; env: NodeJS.ProcessEnv },
  known: readonly string[] = []
): Promise<ShellVariables> {
  const { names, words, packages } = await mentionsOf(code)
  for (const name of known) names.add(name)
  // Code may compute the name of a setting from that of a field. A library has settings of its own, such as `WANDB_MODE`.
  const isSettingOfCode = (name: string, value: string): boolean =>
    (isPlainValue(value) && words.has(name.toUpperCase())) ||
    (!value.startsWith('/') && name.includes('_') && packages.has(name.split('_')[0]!))
  const values: Record<string, string> = {}
  const others: Record<string, number> = {}
  for (const [name, value] of Object.entries(env)) {
    if (value === undefined || !NAME.test(name) || describesMachine(name)) continue
    if (secretsIn(name, value).length === 0 && (isNamedIn(names, name) || isSettingOfCode(name, value))) values[name] = value
    else others[keyOfVariable(name)] = digestOfVariable(name, value)
  }
  const named = [...names].filter(name => NAME.test(name) && name === name.toUpperCase() && !describesMachine(name))
  return { values, others, named: named.slice(0, MAX_SHELL_NAMES), ...(await importPathOf(env['PYTHONPATH'], cwd, code.project)) }
}

/** Returns the names that code uses as those of variables, and in upper case its words and the packages that it imports. */
export async function mentionsOf(code: Code): Promise<Record<'names' | 'words' | 'packages', Set<string>>> {
  const found = { names: new Set<string>(), words: new Set<string>(), packages: new Set<string>() }
  for (const [, name] of (code.args ?? []).join('\n').matchAll(EXPANDED)) found.names.add(name!)
  for (const file of await sourcesOf(code)) {
    // The submission reports a file that cannot be read.
    const text = await readFile(file, 'utf8').catch(() => '')
    if (text.includes('\0')) continue
    for (const [, name] of text.matchAll(EXPANDED)) found.names.add(name!)
    if (!file.endsWith('.py')) continue
    for (const [, name] of text.matchAll(QUOTED)) found.names.add(name!)
    for (const [, list, one] of text.matchAll(IMPORTED))
      for (const module of (list ?? one!).split(',')) found.packages.add(module.trim().split(/\W/)[0]!.toUpperCase())
    for (const [word] of text.toUpperCase().matchAll(/\w+/g)) found.words.add(word)
  }
  return found
}

/** The submission reports code that is missing or too large. That of a resumed run may be gone. */
async function sourcesOf({ project, file, share }: Code): Promise<string[]> {
  if (project !== undefined) {
    const entries = await listProject(project, { shared: share }).catch(() => [])
    const sources = entries.filter(({ path, type, bytes }) => type === 'file' && bytes <= MAX_SOURCE_BYTES && SOURCE_FILE.test(path))
    return sources.map(({ path }) => join(project, path))
  }
  if (!file?.endsWith('.py')) return []
  return (await readdir(dirname(file)).catch(() => [])).filter(name => name.endsWith('.py')).map(name => join(dirname(file), name))
}

/** Returns the folders of `PYTHONPATH`, those in the project relative to it, and the modules in the others. */
async function importPathOf(given: string | undefined, cwd: string, project?: string): Promise<Pick<ShellVariables, 'path' | 'modules'>> {
  const path: string[] = []
  const modules: Record<string, string> = {}
  for (const folder of given ? given.split(delimiter).map(entry => resolve(cwd, entry)) : []) {
    if ((await stat(folder).catch(() => undefined)) === undefined) continue
    const travels = project !== undefined && contains(project, folder) && !folder.includes('-packages')
    path.push(travels ? relative(project, folder) || '.' : folder)
    if (travels) continue
    // An archive is no folder, and Python skips one that it may not read.
    for (const entry of await readdir(folder).catch(() => [])) {
      const name = MODULE_FILE.exec(entry)?.[1]
      if (name !== undefined && !Object.hasOwn(modules, name)) modules[name] = folder
    }
  }
  return { path, modules }
}
