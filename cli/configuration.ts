/**
 * Fills in a command's flags from the environment and from a configuration file. The flag `--foo-bar` is the variable `GRADMESH_FOO_BAR`
 * and the key `foo-bar`. Everything is derived from the command's own options, so a new flag needs no change here: it takes several values
 * if its description says "may be repeated", and its placeholder, such as `<file>`, says whether it is a path.
 */
import { readFile, stat } from 'node:fs/promises'
import { homedir } from 'node:os'
import { dirname, resolve } from 'node:path'
import type { Command, Option } from 'commander'
import { decodeText, InvalidParametersError, nearest } from '../common/index.ts'
import { isRemote } from '../datasets/locations.ts'
import { dataUri } from '../library/commands.ts'
import type { World } from './context.ts'

const MAX_FILE_BYTES = 1024 * 1024
/** GRADMESH_PYTHON selects the interpreter of the benchmarks. Setting it must not make a node run the code of PyTorch jobs. */
const RENAMED_VARIABLES: Record<string, string> = { python: 'GRADMESH_JOIN_PYTHON' }

/** The values that are paths, by the placeholder of their flag. */
const PATH_PATTERNS: Record<string, RegExp | undefined> = {
  file: /^/,
  dir: /^/,
  // A program's name without a slash is looked up on the PATH.
  path: /\//,
  // A name such as `top-k:0.01` or `mlp?dropout=0.1` has no dot or slash before its options.
  'name|file': /^[^?:]*[./]/
}

/** The value of one variable or key, before it is parsed. */
interface Setting {
  /** The flag's name without dashes. A switch such as `--no-mdns` has two names, `mdns` and `no-mdns`. */
  name: string
  option: Option
  texts: string[]
  /** Identifies the variable or the line in error messages. */
  origin: string
  /** The base of relative paths. */
  folder: string
}

/**
 * Sets the flags that the command line does not give. The environment takes precedence over the file that `--config` names.
 *
 * @param alternatives - flags that exclude each other; a source that gives one of them overrides all of them in later sources
 * @throws InvalidParametersError for a file, key or value that is invalid, even if the value is overridden
 */
export async function applyConfiguration(command: Command, world: Pick<World, 'env' | 'cwd'>, alternatives: string[] = []): Promise<void> {
  apply(command, fromEnvironment(optionsByName(command), world), 'env', alternatives)
  await applyConfigurationFile(command, world.cwd, alternatives)
}

/** Like {@link applyConfiguration}, but ignores the environment. */
export async function applyConfigurationFile(command: Command, cwd: string, alternatives: string[] = []): Promise<void> {
  const file: string | undefined = command.getOptionValue('config')
  if (file !== undefined) apply(command, await fromFile(command, resolve(cwd, file)), 'config', alternatives)
}

function apply(command: Command, settings: Setting[], source: 'env' | 'config', alternatives: string[]): void {
  const isGiven = (key: string) => ![undefined, 'default', source].includes(command.getOptionValueSource(key))
  for (const setting of settings) {
    const key = setting.option.attributeName()
    const value = parse(setting)
    if (!(alternatives.includes(key) ? alternatives : [key]).some(isGiven)) command.setOptionValueWithSource(key, value, source)
  }
}

function optionsByName(command: Command): Map<string, Option> {
  return new Map(
    command.options.flatMap(option => {
      const name = option.name()
      return (option.negate ? [name, name.slice('no-'.length)] : [name]).map(name => [name, option] as const)
    })
  )
}

function isRepeatable(option: Option): boolean {
  return option.description.includes('may be repeated')
}

function fromEnvironment(options: Map<string, Option>, { env, cwd }: Pick<World, 'env' | 'cwd'>): Setting[] {
  return [...options].flatMap(([name, option]) => {
    const origin = RENAMED_VARIABLES[name] ?? `GRADMESH_${name.toUpperCase().replaceAll('-', '_')}`
    const parts = isRepeatable(option) ? (env[origin] ?? '').split(',') : [env[origin] ?? '']
    // Templates, such as those of Compose, set a variable to the empty string if it has no value.
    const texts = parts.map(text => text.trim()).filter(text => text !== '')
    return texts.length === 0 ? [] : [{ name, option, texts, origin, folder: cwd }]
  })
}

async function fromFile(command: Command, path: string): Promise<Setting[]> {
  const options = optionsByName(command)
  options.delete('config')
  // The package is CommonJS, so a bundle gives it only a default export.
  const { isAlias, isMap, isScalar, isSeq, LineCounter, parseDocument } = (await import('yaml')).default
  const lineCounter = new LineCounter()
  // The messages quote no line of the file, because it may hold an invite or be the key file by mistake.
  const document = parseDocument(await readText(path), { lineCounter, prettyErrors: false })
  const place = (offset = 0) => `${path}:${lineCounter.linePos(offset).line}`
  const problem = document.errors[0] ?? document.warnings[0]
  if (problem !== undefined) {
    const reason = problem.code === 'MULTIPLE_DOCS' ? 'it has several documents' : problem.message.split('\n')[0].slice(0, 200)
    throw new InvalidParametersError(`${place(problem.pos[0])}: the configuration file is not valid YAML: ${reason}`)
  }
  const { contents } = document
  if (contents === null || (isScalar(contents) && contents.value === null)) return []
  if (!isMap(contents))
    throw new InvalidParametersError(
      `${path} is not a configuration file: it must have lines such as '${options.has('gpus') ? 'gpus: 4' : 'epochs: 5'}'`
    )

  return contents.items.map(({ key, value }) => {
    const name = String(key)
    const line = place(key?.range[0])
    const option = options.get(name)
    if (option === undefined) {
      const advice =
        nearest(name, options.keys()) ||
        `; the keys are the flags of mesh ${command.name()} --help --all without their dashes, except config`
      throw new InvalidParametersError(`${line}: unknown key '${name.slice(0, 40)}'${advice}`)
    }
    const origin = `${line}: ${name}`
    const resolved = (node: unknown) => (isAlias(node) ? node.resolve(document) : node)
    const textOf = (item: unknown): string => {
      const node = resolved(item)
      if (isMap(node) || isSeq(node)) throw new InvalidParametersError(`${origin} takes a plain value here, not a list or a mapping`)
      if (!isScalar(node) || node.value === null) throw new InvalidParametersError(`${origin} has no value; give one, or remove the key`)
      // The text is used as it was written, so that a label such as 1.10 does not become the number 1.1.
      return node.source ?? String(node.value)
    }
    const node = resolved(value)
    let texts: string[]
    if (isSeq(node) && isRepeatable(option)) texts = node.items.map(textOf)
    else if (isSeq(node) && option.description.includes('comma-separated')) texts = [node.items.map(textOf).join(',')]
    else if (isMap(node) && /<(\w+=\w+|labels)>/.test(option.flags))
      texts = node.items.map(pair => `${textOf(pair.key)}=${textOf(pair.value)}`)
    else texts = [textOf(node)]
    return { name, option, texts, origin, folder: dirname(path) }
  })
}

async function readText(path: string): Promise<string> {
  try {
    if ((await stat(path)).size > MAX_FILE_BYTES) throw new Error('it is larger than 1 MiB')
    return decodeText(await readFile(path), { fatal: true })
  } catch (error) {
    const { code = '', message } = error as NodeJS.ErrnoException
    const reasons: Record<string, string> = {
      ENOENT: 'it does not exist',
      EISDIR: 'it is a folder',
      ERR_ENCODING_INVALID_ENCODED_DATA: 'it is not UTF-8 text'
    }
    throw new InvalidParametersError(
      `cannot read the configuration file ${path}: ${reasons[code] ?? message}; check --config or GRADMESH_CONFIG`,
      { cause: error }
    )
  }
}

function parse({ name, option, texts, origin, folder }: Setting): unknown {
  // A flag whose value is optional, such as --python, is also a switch.
  if (!option.required) {
    const on = /^(1|true|yes|on)$/i.test(texts[0])
    if (on || /^(0|false|no|off)$/i.test(texts[0])) return option.negate && name === option.name() ? !on : on
    if (!option.optional) throw new InvalidParametersError(`${origin} takes true, false, 1 or 0, not '${texts[0].slice(0, 100)}'`)
  }
  let value: unknown
  try {
    for (const text of texts.map(text => withAbsolutePath(option, text, folder))) value = option.parseArg?.(text, value) ?? text
  } catch (error) {
    if (!(error instanceof InvalidParametersError)) throw error
    const flag = `--${name} `
    const message = error.message.startsWith(flag) ? `${origin} ${error.message.slice(flag.length)}` : `${origin}: ${error.message}`
    throw new InvalidParametersError(message, { cause: error })
  }
  return value
}

/** Resolves the value of a flag that takes a path. It expands `~/`, because no shell has done so. */
function withAbsolutePath(option: Option, text: string, folder: string): string {
  const [, placeholder = ''] = /[<[](.*)[>\]]/.exec(option.flags) ?? []
  const expanded = text.startsWith('~/') ? resolve(homedir(), text.slice(2)) : text
  if (placeholder === 'uri') return dataUri(expanded, {}, folder)
  return PATH_PATTERNS[placeholder]?.test(text) && !isRemote(text) ? resolve(folder, expanded) : text
}
