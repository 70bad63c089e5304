/** Gives a script the values that a comparison or a sweep varies. */

/** A call that seeds the global generators. A generator of the script's own, as for a split of its data, does not decide the weights. */
const SEEDING = /\b(?:torch\.(?:random\.)?manual_seed|set_seed|seed_everything|set_random_seed)\(/

/** `${NAME}` belongs to a shell or to Hydra. */
const placeholderOf = (name: string): RegExp => new RegExp(String.raw`(?<!\$)\{${RegExp.escape(name)}\}`, 'g')

/** Returns whether a script has the argument `--NAME`: the user has given it, or the script's code declares it. */
export function hasArgument(args: readonly string[], code: string | undefined, name: string): boolean {
  const flag = `--${name}`
  return args.some(argument => `${argument}=`.startsWith(`${flag}=`)) || [`"${flag}"`, `'${flag}'`].some(text => code?.includes(text))
}

/** Returns whether a script seems to take a value in another way than as `--NAME`, such as from Hydra or a dataclass. */
export function mayTakeValue(args: readonly string[], code: string | undefined, name: string): boolean {
  const read = new RegExp(String.raw`(?<![\w.])(?:args|cfg|opts?|FLAGS)\.${RegExp.escape(name.replaceAll('-', '_'))}\b`)
  return args.some(argument => argument.startsWith(`${name}=`)) || read.test(code ?? '')
}

/** Returns whether a script may replace the seed that gradmesh sets. @param code - undefined for a program that is installed */
export function maySetOwnSeed(code: string | undefined): boolean {
  return code === undefined || SEEDING.test(code)
}

/** The remedy for seeds that do not reach a script. */
export const SEED_ADVICE =
  "give the script the seed with a placeholder, as in -- --seed '{seed}', or pass --same-weights to vary only the rest"

/** Returns whether the arguments have the placeholder `{NAME}`. */
export function hasPlaceholder(args: readonly string[], name: string): boolean {
  return args.some(argument => placeholderOf(name).test(argument))
}

/**
 * Returns a script's arguments with one more value. It replaces the placeholder `{NAME}` if there is one. Otherwise `--NAME VALUE` is
 * appended, or `--NAME` alone for `true`, or nothing for `false` and the empty text.
 */
export function withArgument(args: readonly string[], name: string, value: string): string[] {
  if (hasPlaceholder(args, name)) return args.map(argument => argument.replaceAll(placeholderOf(name), () => value))
  if (value === '' || value === 'false') return [...args]
  if (value === 'true') return [...args, `--${name}`]
  // argparse would take a value such as -1e-3 for another flag.
  return value.startsWith('-') ? [...args, `--${name}=${value}`] : [...args, `--${name}`, value]
}
