/** Tells the settings in a file such as `.env` from its secrets. The file never travels, but a machine can learn whether it has the same settings. */
import { readFileSync, statSync } from 'node:fs'
import { relative, resolve } from 'node:path'
import { parseEnv } from 'node:util'
import { secretsIn, secretsInArguments } from '../../common/index.ts'
import type { Journal } from './journal.ts'
import { withoutListed } from './left-behind.ts'
import { ifReachable, named } from './listing.ts'
import type { PrivateFolder } from './private-folder.ts'
import { describesMachine, digestOfVariable, isNamedIn, mentionsOf } from './shell-variables.ts'

const MAX_BYTES = 1e6
/** A shorter value under a name such as `LABEL_KEY` is a setting. */
const MIN_SECRET_LENGTH = 20

/** A variable in a file, whose path is absolute or counts from the project, with the digest of its value. */
export interface FileSetting {
  path: string
  name: string
  digest: number
}

/** Returns the variables in some files of a project that its code names. Secrets only open doors, so they are left out. */
export async function settingsIn(project: string, paths: readonly string[], share?: readonly string[]): Promise<FileSetting[]> {
  const settings = paths.flatMap(path =>
    Object.entries(variablesIn(resolve(project, path))).flatMap(([name, value = '']): FileSetting[] =>
      describesMachine(name) || isSecret(name, value) ? [] : [{ path, name, digest: digestOfVariable(name, value) }]
    )
  )
  if (settings.length === 0) return []
  const { names, words } = await mentionsOf({ project, share })
  // Code that could not be read may name any.
  return settings.filter(({ name }) => words.size === 0 || isNamedIn(names, name) || words.has(name.toUpperCase()))
}

/** Returns the paths of the files such as `.env` that a script has read or missed in its private folder, or elsewhere on its machine. */
export function envFilesSought({ root, cwd }: Pick<PrivateFolder, 'root' | 'cwd'>, journal: Journal): string[] {
  const ofUser = [...journal.settings.keys()].filter(file => !journal.rewritten.has(file) && !journal.outside.has(file))
  const hasTravelled = (file: string): boolean => journal.given.has(file) && !journal.borrowed.has(file)
  return ofUser.flatMap(file => (hasTravelled(file) ? [] : file.startsWith(`${root}/`) ? relative(cwd, file) : file))
}

/** Returns the user's settings that a script has looked for in vain, or has found with other values. */
export async function settingsMissed(folder: PrivateFolder, journal: Journal, all: readonly FileSetting[]): Promise<FileSetting[]> {
  const sought = (await withoutListed(folder.cwd, envFilesSought(folder, journal))).map(path => resolve(folder.project, path))
  return settingsMissingIn(folder.cwd, all).filter(({ path }) => sought.includes(resolve(folder.project, path)))
}

/** Says that a script lacks some settings of the user's, and how to send them. */
export function describeSettings(settings: readonly FileSetting[], home: string): string {
  const files = [...new Set(settings.map(({ path }) => path))]
  const names = [...new Set(settings.map(({ name }) => name))]
  const flags = names.map(name => `--env ${name}=VALUE`).join(' ')
  return `the script takes ${named(names)} from ${named(files)} on ${home}, and such a file never travels; pass ${flags}`
}

/** Returns the settings that a folder lacks, or has with other values. */
export function settingsMissingIn(folder: string, settings: readonly FileSetting[]): FileSetting[] {
  return settings.filter(({ path, name, digest }) => {
    const value = variablesIn(resolve(folder, path))[name]
    return value === undefined || digestOfVariable(name, value) !== digest
  })
}

function isSecret(name: string, value: string): boolean {
  return secretsInArguments([`${name}=${value}`]).length > 0 || (value.length >= MIN_SECRET_LENGTH && secretsIn(name, value).length > 0)
}

/** A virtual environment may have the same name, and a password manager may put a pipe there. */
function variablesIn(file: string): NodeJS.Dict<string> {
  const status = ifReachable(() => statSync(file))
  return status?.isFile() && status.size <= MAX_BYTES ? parseEnv(ifReachable(() => readFileSync(file, 'utf8')) ?? '') : {}
}
