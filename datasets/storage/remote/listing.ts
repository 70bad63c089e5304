import { InvalidParametersError, NotFoundError } from '../../../common/index.ts'
import { printable } from '../../options.ts'
import { byName, Glob, isHidden, isPattern, prefixes } from '../glob.ts'
import { decodePart, isHttp, splitUrl } from '../location.ts'
import type { FileEntry, Listing } from '../types.ts'
import type { Call, FileInfo, FolderContents, ObjectStore } from './store.ts'

/** The names of a pattern are looked up in groups of this size, so that a long range of missing files fails early. */
const LOOKUP_GROUP = 1024

export async function statRemote(store: ObjectStore, url: string, call: Call): Promise<FileEntry | undefined> {
  const info = await store.stat(url, call)
  const name = splitUrl(url).pathname.split('/').at(-1) ?? ''
  return info && { url, name: isHttp(url) ? decodePart(name) : name, displayName: printable(url), ...info }
}

/** Lists `url` as a file, as a folder or as a pattern, whichever finds something first. */
export async function listRemote(store: ObjectStore, url: string, call: Call): Promise<Listing> {
  const displayName = printable(url)
  const { origin, pathname, query } = splitUrl(url)
  const parts = pathname.replace(/\/+$/, '').split('/')
  const folderOf = (count: number): string => origin + parts.slice(0, count).join('/') + query
  // Permissions can deny a lookup of a name that does not exist, so a refusal counts only if the other readings find nothing either.
  let refusal: unknown
  const unlessRefused = (error: unknown): undefined => {
    if (!(error instanceof InvalidParametersError)) throw error
    refusal ??= error
  }
  const file = await statRemote(store, url, call).catch(unlessRefused)
  if (file !== undefined)
    return { kind: 'file', base: folderOf(Math.max(1, pathname.split('/').length - 1)), displayName, files: [file], emptyFolders: [] }
  const contents = await store.walk(folderOf(parts.length), undefined, call).catch(unlessRefused)
  if (contents !== undefined) return { kind: 'folder', displayName, ...toListing(folderOf(parts.length), contents, undefined) }
  const fixed = parts.findIndex(isPattern)
  if (fixed === -1) {
    const advice = isHttp(url)
      ? 'check the URL; if the server has no index pages, name the files, as in part-{000..009}.tar'
      : 'check the URL'
    throw refusal ?? new NotFoundError(`there is no file or folder '${displayName}'; ${advice}`)
  }
  const base = folderOf(fixed)
  const pattern = parts.slice(fixed).join('/')
  const glob = new Glob(isHttp(url) ? decodePart(pattern) : pattern)
  const found = glob.hasWildcards ? await store.walk(base, glob, call) : await lookUpNames(store, base, glob, call)
  if (found === undefined && isHttp(url))
    throw new NotFoundError(`the server does not list the folder of '${displayName}'; name the files, as in part-{000..009}.tar`)
  const listing = toListing(base, found ?? { files: [], folders: [] }, glob)
  glob.checkFound(listing.files, displayName)
  return { kind: 'glob', displayName, ...listing }
}

/** Finds the names of a pattern without wildcards. This also works where folders cannot be listed. */
async function lookUpNames(store: ObjectStore, base: string, glob: Glob, call: Call): Promise<FolderContents> {
  const contents: FolderContents = { files: [], folders: [] }
  const names = [...glob.literals]
  const lookUp = async (name: string): Promise<boolean> => {
    const info = await store.stat(childUrl(base, name), call)
    if (info !== undefined) contents.files.push({ name, ...info })
    const folder = info === undefined ? await store.walk(childUrl(base, name), undefined, call) : undefined
    for (const file of folder?.files ?? []) contents.files.push({ ...file, name: `${name}/${file.name}` })
    return info !== undefined || folder !== undefined
  }
  for (let start = 0; start < names.length; start += LOOKUP_GROUP) {
    const found = await Promise.all(names.slice(start, start + LOOKUP_GROUP).map(lookUp))
    if (found.includes(false)) break
  }
  return contents
}

function toListing(base: string, contents: FolderContents, glob: Glob | undefined): Pick<Listing, 'base' | 'files' | 'emptyFolders'> {
  const selected = (name: string): boolean => !name.split('/').some(isHidden) && (glob?.matches(name) ?? true)
  const toEntry = ({ name, ...info }: FileInfo & { name: string }): FileEntry => {
    const url = childUrl(base, name)
    return { url, name, displayName: printable(url), ...info }
  }
  const files = contents.files.filter(file => selected(file.name)).map(toEntry)
  const empty = new Set(contents.folders.flatMap(prefixes).filter(selected))
  if (empty.size > 0) for (const { name } of files) for (const folder of prefixes(name)) empty.delete(folder)
  return { base, files: files.sort(byName), emptyFolders: [...empty].sort() }
}

/** Unlike `joinLocation`, this does not normalize the name, because an S3 key may contain `//`. */
function childUrl(base: string, name: string): string {
  const { origin, pathname, query } = splitUrl(base)
  return `${origin}${pathname}/${isHttp(base) ? name.split('/').map(encodeURIComponent).join('/') : name}${query}`
}
