// Writes the commands that continue a run, as a user would paste them into a shell in the same folder.
import { join, relative } from 'node:path'
import { maskArguments } from '../common/index.ts'
import { quote } from '../common/text/index.ts'
import { envFlags, projectFolder } from '../files/projects/options.ts'
import { shareFlags } from '../files/sharing/paths.ts'
import { findRunCode, type RunCode, type RunFlags } from '../library/commands.ts'
import type { JobStatus } from '../node/service-types.ts'
import { runsModule } from '../training/names/pytorch.ts'
import { pluginsOf, resumeFlags } from '../training/spec/index.ts'
import type { Context } from './context.ts'
import { atNode } from './options.ts'

/** The flags that the run folder does not store, or whose files the user may have corrected. */
const REPEATED = {
  dataRoot: '--data-root',
  engineModule: '--engine-module',
  python: '--python',
  mlflow: '--mlflow',
  requirements: '--requirements'
}

/**
 * Returns the command that resumes a job which has ended. After a failure it names the code, which the user is about to correct.
 *
 * @param run - the run's folder, and how the user knows it
 */
export async function resumeCommand(
  context: Context,
  { spec, state, message }: Pick<JobStatus, 'spec' | 'state' | 'message'>,
  run: { path: string; shown: string },
  flags: RunFlags & { node?: string | undefined }
): Promise<string> {
  const repeated = Object.entries(REPEATED).flatMap(([name, flag]) =>
    [flags[name as keyof typeof REPEATED] ?? []].flat().map(value => ` ${flag} ${quote(value)}`)
  )
  const parts = [
    `--resume ${quote(run.shown)}`,
    flags.embedded ? ' --embedded' : '',
    ...repeated,
    atNode(flags.node),
    envFlags(spec),
    shareFlags(flags.share),
    pluginsOf(spec).length > 0 ? ' --allow-plugins' : '',
    resumeFlags(message, spec)
  ]
  return trainCommand(context, parts.join(''), state === 'failed' ? await findRunCode(run.path, context.cwd) : undefined)
}

/** Returns the `mesh train` that is running, for the present version of a run's code. */
export function withPresentCode(context: Context, code: RunCode): string {
  return trainCommand(context, typedArguments(context, 'train').own.map(quote).join(' '), code)
}

/** Returns the `mesh train` that is running, with other arguments for its script. @param given - those that the user has typed */
export function withArguments(context: Context, given: readonly string[], args: readonly string[]): string {
  const { own, ofScript } = typedArguments(context, 'train')
  // Arguments that look like no flag may stand before the separator, or without one.
  const kept = [...own]
  for (const word of given.slice(0, given.length - ofScript.slice(1).length)) kept.splice(kept.lastIndexOf(word), 1)
  return `${context.mesh} ${['train', ...kept, '--', ...maskArguments(args)].map(quote).join(' ')}`
}

/** Returns the command that is running, but from another checkpoint and into a new folder. */
export function repeatedFrom(context: Context, command: 'train' | 'run', resume: string): string {
  const { own, ofScript } = typedArguments(context, command)
  const kept = own.filter((word, i) => !/^--(resume|out)(=|$)/.test(word) && !['--resume', '--out'].includes(own[i - 1]))
  return `${context.mesh} ${[command, '--resume', resume, ...kept, ...ofScript].map(quote).join(' ')}`
}

/** A value of `--env` may be a secret, so no printed command has one. Returns a line if the shell lacks some of them. */
export function exportAdvice({ env }: Context, variables: Record<string, string> = {}): string[] {
  const names = Object.keys(variables).filter(name => env[name] === undefined || (variables[name] !== '' && env[name] !== variables[name]))
  return names.length === 0 ? [] : [`before you resume, export ${names.join(' and ')}, because the values of --env are not stored`]
}

function typedArguments({ args }: Context, command: string): { own: string[]; ofScript: string[] } {
  const words = args.toSpliced(args.indexOf(command), 1)
  const end = words.includes('--') ? words.indexOf('--') : words.length
  const withoutSecret = (word: string, i: number) => word.replace(words[i - 1] === '--env' ? /^(\w+)=.*/s : /^(--env=\w+)=.*/s, '$1')
  return { own: words.slice(0, end).map(withoutSecret), ofScript: words.slice(end) }
}

function trainCommand({ mesh, cwd }: Context, flags: string, code: RunCode | undefined): string {
  if (code === undefined) return `${mesh} train ${flags}`
  const { folder, file, builder, scriptArgs } = code
  const path = shortPath(cwd, join(folder, file))
  if (scriptArgs === undefined) return `${mesh} train --model ${quote(`${path}:${builder}`)} ${flags}`
  const script = runsModule(file) ? file.split(' ').filter(word => word !== '-x') : [path]
  const project = projectFolder(cwd, runsModule(file) ? file : path) === folder ? [] : ['--project', shortPath(cwd, folder)]
  const rest = scriptArgs.length === 0 ? '' : ` -- ${scriptArgs.map(quote).join(' ')}`
  return `${mesh} train ${[...script, ...project].map(quote).join(' ')} ${flags}${rest}`
}

function shortPath(cwd: string, path: string): string {
  const short = relative(cwd, path)
  return /^(\.\.|-|$)/.test(short) ? path : short
}
