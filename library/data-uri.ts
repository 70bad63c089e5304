import { existsSync } from 'node:fs'
import { dirname, resolve } from 'node:path'
import { isRemote, toPath } from '../datasets/storage/location.ts'
import { BUILT_IN_NAMES, joinUri, parseUri, type UriParts, withOptions } from '../datasets/uri.ts'

/** The flags that say how to read a dataset. Each becomes an option of the dataset's URI, so the URI alone describes the data. */
export interface DataFlags {
  label?: string[]
  input?: string[]
  testData?: string
  testFraction?: number
  /** Holds out whole groups of samples that have the same value in this column, which is then not an input by default. */
  splitBy?: string
  /** Holds out the latest samples by this column of dates or numbers. `COLUMN=VALUE` holds out those after the value. */
  splitAfter?: string
  augment?: string
  tokenizer?: string
  skipBad?: boolean
  ignoreLabel?: number
  dataOption?: string[]
}

/** The options whose values are paths. */
const PATH_OPTIONS = ['test-data', 'tokenizer', 'root', 'test-root']

/**
 * Returns the dataset URI with the flags as its options. Paths become absolute, because the node that opens it has another working
 * directory. A path that does not exist here is left unchanged, since it may be relative to one of the node's data roots.
 */
export function dataUri(data: string, flags: DataFlags, cwd: string): string {
  const { label, input, testData, testFraction, splitBy, splitAfter, augment, tokenizer, skipBad, ignoreLabel, dataOption = [] } = flags
  const named = {
    label,
    input,
    'test-data': testData,
    'test-fraction': testFraction,
    'split-by': splitBy,
    'split-after': splitAfter,
    augment,
    tokenizer,
    'skip-bad': skipBad && 1,
    'ignore-label': ignoreLabel
  }
  const options: UriParts['options'] = [
    ...Object.entries(named).flatMap(([name, values]) => [values ?? []].flat().map((value): [string, string] => [name, String(value)])),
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
