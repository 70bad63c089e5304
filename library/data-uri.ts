import { existsSync } from 'node:fs'
import { dirname, resolve } from 'node:path'
import { type OptionValues, valuesFor } from '../common/options/index.ts'
import { BUILT_IN_NAMES, isRemote, joinUri, parseUri, toPath, type UriParts, withOptions } from '../datasets/locations.ts'
import { readingOptions } from '../training/spec/index.ts'

export type DataFlags = OptionValues<typeof readingOptions>
export const DATA_FLAGS = Object.keys(readingOptions) as (keyof DataFlags)[]

/** The options whose values are paths. */
export const PATH_OPTIONS = ['test-data', 'tokenizer', 'root', 'test-root']

/**
 * Returns the dataset URI with the flags as its options. Paths become absolute, because the node that opens it has another working
 * directory. A path that does not exist here is left unchanged, since it may be relative to one of the node's data roots.
 */
export function dataUri(data: string, flags: DataFlags, cwd: string): string {
  const { ignoreLabel, dataOption = [] } = flags
  const named = { ...valuesFor(readingOptions, 'data', flags), 'ignore-label': ignoreLabel }
  const textOf = (value: unknown): string => (value === true ? '1' : String(value))
  const options: UriParts['options'] = [
    ...Object.entries(named).flatMap(([name, values]) => [values ?? []].flat().map((value): [string, string] => [name, textOf(value)])),
    ...dataOption.map((option): [string, string] => [option.split('=', 1)[0]!, option.includes('=') ? option.replace(/^.*?=/s, '') : '1'])
  ]
  const parts = parseUri(withOptions(data, options))
  const builtIn = parts.prefix === undefined && BUILT_IN_NAMES.includes(parts.location)
  const absoluteUri = (uri: string): string => {
    const inner = parseUri(uri)
    return joinUri({ ...inner, location: absolute(inner.location, cwd) })
  }
  return joinUri({
    ...parts,
    location: builtIn ? parts.location : absolute(parts.location, cwd),
    options: parts.options.map(([name, value]) => [name, PATH_OPTIONS.includes(name) && value !== '' ? absoluteUri(value) : value])
  })
}

/** Resolves the values of `--data-root`, which are folders or URLs. */
export function dataRoots(roots: string[] | undefined, cwd: string): string[] | undefined {
  return roots?.map(root => (isRemote(root) ? root : resolve(cwd, root)))
}

/** Resolves a path, a pair of paths with a comma between them, or a glob pattern. */
function absolute(given: string, cwd: string): string {
  if (isRemote(given)) return given
  for (const paths of [[given], given.split(',')]) {
    const resolved = paths.map(path => resolve(cwd, toPath(path)))
    if (resolved.every(path => existsSync(path))) return resolved.join(',')
  }
  const wildcard = given.search(/[*?[{]/)
  const isPattern = wildcard >= 0 && existsSync(dirname(resolve(cwd, toPath(`${given.slice(0, wildcard)}_`))))
  return isPattern ? resolve(cwd, toPath(given)) : given
}
