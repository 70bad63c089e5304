import { Command, Option } from 'commander'
import { InvalidParametersError } from '../common/index.ts'
import { type Declarations, dashed, optionsFor, type Parser } from '../common/options/index.ts'
import { quote } from '../common/text/index.ts'

/** Creates a flag whose parser receives the flag's name, for use in error messages, and the value so far if the flag is repeated. */
export function flag<T>(flags: string, description: string, parser: Parser<T>, fallback?: T): Option {
  const option = new Option(flags, description)
  option.argParser((text, before: T | undefined) => parser(option.long as string, text, before))
  if (fallback !== undefined) option.default(fallback, String(fallback))
  return option
}

/** Creates a flag that may be repeated. Each value is parsed separately. */
export function list(flags: string, description: string, parser: Parser<string>): Option {
  return flag<string[]>(flags, description, (name, text, before = []) => [...before, parser(name, text)])
}

/** Accepts any string. */
export const text: Parser<string> = (_, value) => value

/** Adds the flags of declared options. The common ones come first in the help, and the others under the headings of their groups. */
export function addFlags<C extends Command>(command: C, options: Declarations): C {
  for (const [name, { type, value, help, common, group, ...defaults }] of Object.entries(options)) {
    const fallback = defaults.defaultHelp ?? defaults.default ?? defaults.implied
    const withDefault = help.replace(/( \((docs\/[^)]*)\))?$/, (_, link, page) => ` (default: ${fallback}${link ? `; ${page}` : ''})`)
    const description = value === undefined || fallback === undefined ? help : withDefault
    const long = `--${dashed(name)}`
    const option = value === undefined ? new Option(long, description) : flag(`${long} ${value}`, description, type)
    command.addOption(common || group === undefined ? option : option.helpGroup(`${group}:`))
  }
  return command
}

/** Adds the `--no-` form of each switch that a resumed run inherits. */
export function addNegations(command: Command, options: Declarations): Command {
  for (const { name, value, onResume } of optionsFor(options, 'spec')) {
    if (value === undefined && onResume === undefined) command.addOption(new Option(`--no-${dashed(name)}`).hideHelp())
  }
  return command
}

/** A command with shorthands that add a {@link flag} or a {@link list}. */
export class Subcommand extends Command {
  flag<T>(flags: string, description: string, parser: Parser<T>, fallback?: T): this {
    return this.addOption(flag(flags, description, parser, fallback))
  }

  list(flags: string, description: string, parser: Parser<string>): this {
    return this.addOption(list(flags, description, parser))
  }
}

/** Creates a subcommand with the `--json` flag. */
export function subcommand(name: string, description: string): Subcommand {
  return new Subcommand(name).description(description).option('--json', 'print one JSON object per line (docs/reference/json.md)')
}

/** Returns the `--node` flag to append to a suggested command, if the user gave one. */
export function atNode(node: string | undefined): string {
  return node === undefined ? '' : ` --node ${quote(node)}`
}

/** @throws InvalidParametersError if `--embedded` is combined with a flag that needs a running node */
export function checkEmbedded({ embedded, detach, node }: { embedded?: boolean; detach?: boolean; node?: string }, what: string): void {
  if (!embedded || (!detach && node === undefined)) return
  throw new InvalidParametersError(`--embedded runs ${what} inside this command, so it cannot be combined with --detach or --node`)
}

/** Creates a subcommand that talks to a running node. */
export function nodeCommand(name: string, description: string): Subcommand {
  return subcommand(name, description).option(
    '--node <name|folder|url>',
    'the node to use, by name, state folder or URL (default: the first local node, or the first that knows the given job, or that of mesh login)'
  )
}
