import { resolve } from 'node:path'
import { Command, Option } from 'commander'
import { quote } from '../common/text/index.ts'
import { isRemote } from '../datasets/storage/location.ts'
import type { Parser } from './parse.ts'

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

/** Resolves the values of `--data-root`, which are folders or URLs. */
export function dataRoots(roots: string[] | undefined, cwd: string): string[] | undefined {
  return roots?.map(root => (isRemote(root) ? root : resolve(cwd, root)))
}

/** Creates a subcommand with the `--json` flag. */
export function subcommand(name: string, description: string): Command {
  return new Command(name).description(description).option('--json', 'print one JSON object per line (docs/json.md)')
}

/** Returns the `--node` flag to append to a suggested command, if the user gave one. */
export function atNode(node: string | undefined): string {
  return node === undefined ? '' : ` --node ${quote(node)}`
}

/** Creates a subcommand that talks to a running node. */
export function nodeCommand(name: string, description: string): Command {
  return subcommand(name, description).option(
    '--node <name|folder>',
    'the local node to use, by name or state folder (default: the first running node, or the first that knows the given job)'
  )
}
