// Generates the site's reference of the commands from the command tree, so that the page always agrees with `mesh --help`.
import type { Command, Option } from 'commander'
import type { Context } from '../cli/context.ts'
import { allCommands, program } from '../cli/program.ts'
import { wrap } from '../common/text/index.ts'

/** The short page that the site replaces with the reference. */
export const CLI_PAGE = 'docs/reference/cli.md'

const COLUMNS = 140
/** These options are described once, at the top of the page. */
const COMMON_OPTIONS = ['--json', '--node']

/** Returns the reference as Markdown. */
export function cliReference(): string {
  // The context is used only when a command runs.
  const commands = [...allCommands(program({} as Context))].filter(isRunnable)
  const common = COMMON_OPTIONS.flatMap(long => commands.flatMap(command => command.options).find(option => option.long === long) ?? [])
  const blocks = [
    '# Command-line reference',
    'This page lists every `mesh` command. `mesh COMMAND --help --all` prints the same information, and `mesh --version` prints the version.',
    commands.flatMap(command => bullet(`[\`${nameOf(command)}\`](#${nameOf(command).replaceAll(' ', '-')})`, command.description())),
    '## Common options',
    'The usage line of each command shows which of these options it accepts.',
    common.flatMap(option => bullet(`\`${option.flags}\``, option.description)),
    '## Exit codes',
    'A command exits with 0 on success, 1 on failure, 2 if its input is invalid, and 130 if it is interrupted.',
    ...commands.flatMap(section)
  ]
  return `${blocks.map(block => [block].flat().join('\n')).join('\n\n')}\n`
}

/** A command with subcommands runs by itself too if it has options of its own, as `mesh token` does. */
export function isRunnable({ commands, options, parent }: Command): boolean {
  return commands.length === 0 || (parent !== null && options.some(option => !COMMON_OPTIONS.includes(option.long ?? '')))
}

/** Returns the Markdown blocks that describe one command. */
function section(command: Command): (string | string[])[] {
  const help = command.createHelp()
  const own = help.visibleOptions(command).filter(option => ![...COMMON_OPTIONS, '--help'].includes(option.long ?? ''))
  const args = command.registeredArguments.map(argument => ({
    term: argument.required ? `<${argument.name()}>` : `[${argument.name()}]`,
    description: help.argumentDescription(argument)
  }))
  const usage = [
    nameOf(command),
    ...args.map(({ term }) => term),
    ...own.filter(option => option.mandatory).map(option => option.flags),
    ...(own.some(option => !option.mandatory) ? ['[options]'] : []),
    ...command.options.filter(option => COMMON_OPTIONS.includes(option.long ?? '')).map(option => `[${option.flags}]`)
  ]
  const groups = Map.groupBy(own, option => option.helpGroupHeading)
  const bullets = (options: Option[] = []) => options.flatMap(option => bullet(`\`${option.flags}\``, help.optionDescription(option)))
  const first = [...args.flatMap(({ term, description }) => bullet(`\`${term}\``, description)), ...bullets(groups.get(undefined))]
  const description = command.description().replace(/^./, letter => letter.toUpperCase())
  return [
    `## ${nameOf(command)}`,
    wrap(`${markdown(description)}.`, COLUMNS),
    ['```text', usage.join(' '), '```'],
    ...(first.length === 0 ? [] : [first]),
    ...[...groups].flatMap(([heading, options]) => (heading === undefined ? [] : [heading, bullets(options)]))
  ]
}

export function nameOf(command: Command): string {
  return command.parent === null ? command.name() : `${nameOf(command.parent)} ${command.name()}`
}

function bullet(term: string, description: string): string[] {
  return wrap(`${term}: ${markdown(description)}`, COLUMNS - 2).map((line, i) => `${i === 0 ? '-' : ' '} ${line}`)
}

/** Formats help text as Markdown: flags and wildcards become code, and the names of pages become links. */
function markdown(text: string): string {
  return text.replace(/--[a-z][a-z\d-]*|\*/g, '`$&`').replace(/docs\/(\w+\/([\w-]+\.md))/g, '[$2](../$1)')
}
