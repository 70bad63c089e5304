/** Turns the values of `mesh sweep --vary` into flags of `mesh train`, using that command's own parsers. */
import type { Option } from 'commander'
import { InvalidParametersError, nearest } from '../common/index.ts'
import { appliesTo, type Declarations, dashed } from '../common/options/index.ts'
import { quote } from '../common/text/index.ts'
import { hasArgument, hasPlaceholder, mayTakeValue, withArgument } from '../experiments/script-arguments.ts'
import { type Point, trainOptions } from '../library/commands.ts'

/** The flags of `mesh train` that concern a single run. `mesh sweep` lacks them or defines its own. */
const SINGLE_RUN = ['json', 'module', 'node', 'name', 'out', 'resume', 'snapshot', 'detach', 'after', 'mlflow', 'min-accuracy']
/** The flags that say where and when jobs run, and not what they compute. */
const FIXED = [
  'config',
  'project',
  'embedded',
  'data-root',
  'engine-module',
  'python',
  'requirements',
  'priority',
  'slice',
  'time-limit',
  'wait',
  'share',
  'share-data',
  'allow-plugins'
]

/** Returns those options of `mesh train` that `mesh sweep` takes too. */
export function sharedOptions(train: readonly Option[]): Option[] {
  return train.filter(option => !SINGLE_RUN.includes(option.name()))
}

/**
 * Returns the flags of one trial. Its values act as if they had been typed at the end of the command line. A script gets those that
 * {@link goesToScript} names.
 *
 * @param code - the text of the script and of the files that it imports
 * @returns the parsed flags, and the varied ones as a user would type them
 * @throws InvalidParametersError if a flag cannot be varied or rejects its value
 */
export function withPoint<Flags extends { scriptArgs?: string[] }>(
  options: readonly Option[],
  given: Flags,
  point: Point,
  code?: string
): { flags: Flags; text: string } {
  const flags = { ...given } as Record<string, unknown>
  const words: string[] = []
  // Arguments with placeholders make sense only as a whole.
  const isTemplate = Object.keys(point).some(name => hasPlaceholder(given.scriptArgs ?? [], name))
  let scriptWords = isTemplate ? given.scriptArgs! : []
  for (const [name, value] of Object.entries(point)) {
    const args = flags['scriptArgs'] as string[] | undefined
    if (args !== undefined && goesToScript(given.scriptArgs!, code, name)) {
      flags['scriptArgs'] = withArgument(args, name, value)
      scriptWords = withArgument(scriptWords, name, value)
      continue
    }
    const { option, key } = optionOf(options, name)
    const attribute = option.attributeName()
    if (value === '') continue
    if (option.required) {
      const text = key === undefined ? value : `${key}=${value}`
      flags[attribute] = option.parseArg === undefined ? text : option.parseArg(text, flags[attribute])
      words.push(option.long!, quote(text))
    } else if (value === 'true') {
      flags[attribute] = true
      words.push(option.long!)
    } else if (value === 'false') delete flags[attribute]
    else throw new InvalidParametersError(`--vary ${name} takes true and false, not '${value.slice(0, 100)}'`)
  }
  return { flags: flags as Flags, text: [...words, ...(scriptWords.length > 0 ? ['--', ...scriptWords.map(quote)] : [])].join(' ') }
}

/**
 * Whether a varied name is one of the script's own arguments. Those come before a flag of `mesh train` with the same name.
 *
 * @throws InvalidParametersError if it may be either
 */
export function goesToScript(args: readonly string[], code: string | undefined, name: string): boolean {
  if (hasPlaceholder(args, name) || !isScriptFlag(name) || hasArgument(args, code, name)) return true
  if (!mayTakeValue(args, code, name)) return false
  throw new InvalidParametersError(`--vary ${name}: both mesh train and the script have a setting of that name; ${placeholderAdvice(name)}`)
}

export function placeholderAdvice(name: string): string {
  return `give it to the script with a placeholder, as in -- --${name} '{${name}}' or -- '${name}={${name}}'`
}

/** Whether a name such as `seed` or `strategy-option.h` is a flag of `mesh train` that applies to a script. */
function isScriptFlag(name: string): boolean {
  const declarations: Declarations = trainOptions
  return Object.entries(declarations).some(([key, option]) => dashed(key) === name.split('.')[0] && appliesTo(option, 'script'))
}

/** Finds the flag of a name such as `lr`, or `strategy-option.h` for a flag that takes `key=value`. */
function optionOf(options: readonly Option[], name: string): { option: Option; key?: string } {
  const [, flag, key] = /^([^.]*)(?:\.(.*))?$/.exec(name)!
  if (SINGLE_RUN.includes(flag) || FIXED.includes(flag))
    throw new InvalidParametersError(`--vary ${name}: --${flag} cannot differ between trials`)
  const names = options.flatMap(option => (option.negate ? [] : option.name()))
  const option = options.find(option => !option.negate && option.name() === flag)
  if (option === undefined) throw new InvalidParametersError(`--vary ${name}: mesh train has no flag --${flag}${nearest(flag, names)}`)
  if (key !== undefined && !/=|<labels>/.test(option.flags))
    throw new InvalidParametersError(`--vary ${name}: --${flag} does not take key=value; write --vary ${flag}=VALUES`)
  return { option, key }
}
