/** Keeps the paths that a script saves valid in the user's project, if they name another machine's private folder or an alias in one. */
import { isUtf8 } from 'node:buffer'
import { readlinkSync, rmSync, symlinkSync } from 'node:fs'
import { dirname, relative, resolve } from 'node:path'
import { buffer } from 'node:stream/consumers'
import type { Journal } from '../projects/index.ts'
import { entryOf } from '../projects/index.ts'
import { readPart } from '../projects/status.ts'
import { readStored, type Stored } from '../snapshots/stored.ts'
import type { Change } from './written-files.ts'

/** Larger texts are logs or data. */
const MAX_SEARCHED_BYTES = 2 ** 20

/** A path, and the one that it stands for. */
export type PathPair = [string, string]

export function linksAmong(paths: Iterable<string>): PathPair[] {
  const links = [...paths].filter(link => entryOf(link)?.type === 'link')
  return links.map(link => [link, resolve(dirname(link), readlinkSync(link))])
}

/** Returns the aliases in a private folder, outer ones first, also as they are spelled through the user's links. */
export function aliasesIn(journal: Journal, usersLinks: readonly PathPair[]): PathPair[] {
  return linksAmong(journal.aliases.keys()).flatMap(pair => {
    const leading = usersLinks.filter(([, folder]) => pair[0].startsWith(`${folder}/`))
    return [pair, ...leading.map(([link, folder]) => pair.map(path => replacePaths(path, [[folder, link]])) as PathPair)]
  })
}

/** Gives a text the list of the paths to replace in it. A link is changed at once. */
export async function withSavedPaths(change: Change, aliases: PathPair[], foreignRoot: string | undefined): Promise<Change> {
  const { entry, file, isText } = change
  if (entry.type === 'link') {
    const given = resolve(dirname(file), entry.target!)
    const real = replacePaths(given, aliases)
    if (real === given) return change
    const target = relative(dirname(file), real)
    rmSync(file)
    symlinkSync(target, file)
    return { ...change, entry: { ...entry, target }, status: { ...entry, target } }
  }
  const paths: PathPair[] = foreignRoot === undefined ? aliases : [...aliases, [foreignRoot, '']]
  if (paths.length === 0 || !isText || entry.appended || entry.bytes > MAX_SEARCHED_BYTES) return change
  // A file that cannot be read is reported when it is copied.
  const content = readPart(file, entry.bytes) ?? Buffer.of()
  // A format with control characters may store the lengths of its strings.
  const isPlain = isUtf8(content) && !/[^\P{Cc}\t\r\n]/u.test(String(content))
  return isPlain && paths.some(([path]) => content.includes(path)) ? { ...change, entry: { ...entry, paths } } : change
}

/** Returns the text of a version as the user's project gets it. */
export async function withUsersPaths(stored: Stored): Promise<string> {
  return replacePaths(String(await buffer(readStored(stored))), stored.entry.paths ?? [])
}

function replacePaths(text: string, pairs: readonly PathPair[]): string {
  const replace = (whole: string, [from, to]: PathPair): string =>
    whole.replaceAll(from, (_, at: number) => (/[\w.-]/.test(whole[at + from.length] ?? '') ? from : to))
  return pairs.reduce(replace, text)
}
