/** Gives a script the values that a comparison or a sweep varies. */

/** Returns whether the arguments have the placeholder `{NAME}`. */
export function hasPlaceholder(args: readonly string[], name: string): boolean {
  return args.some(argument => argument.includes(`{${name}}`))
}

/**
 * Returns a script's arguments with one more value. It replaces the placeholder `{NAME}` if there is one. Otherwise `--NAME VALUE` is
 * appended, or `--NAME` alone for `true`, or nothing for `false` and the empty text.
 */
export function withArgument(args: readonly string[], name: string, value: string): string[] {
  if (hasPlaceholder(args, name)) return args.map(argument => argument.replaceAll(`{${name}}`, () => value))
  if (value === '' || value === 'false') return [...args]
  if (value === 'true') return [...args, `--${name}`]
  // argparse would take a value such as -1e-3 for another flag.
  return value.startsWith('-') ? [...args, `--${name}=${value}`] : [...args, `--${name}`, value]
}
