import { readFileSync } from 'node:fs'
import { SourceMap } from 'node:module'

const MAP_PREFIX = '\n//# sourceMappingURL=data:application/json;base64,'

/**
 * Makes stack traces name the source lines of a bundle, relative to the deployed module's folder. Node's own support for source maps
 * would read the map at every start, and resolve the names against this node's state folder.
 *
 * @param bundle - its URL
 */
export function showSourceLines(bundle: string): void {
  const format = Error.prepareStackTrace
  let map: SourceMap | null | undefined
  const inSource = (suffix: string): string => {
    const [position = '', line, column] = /^:(\d+):(\d+)/.exec(suffix) ?? []
    if (position === '') return bundle + suffix
    if (map === undefined) map = readMap(bundle)
    const entry = map?.findEntry(Number(line) - 1, Number(column) - 1)
    // The lines that the bundler adds have no entry, and get that of an earlier line.
    if (entry === undefined || !('originalSource' in entry) || entry.generatedLine !== Number(line) - 1) return bundle + suffix
    return `${entry.originalSource}:${entry.originalLine + 1}:${entry.originalColumn + 1}${suffix.slice(position.length)}`
  }
  Error.prepareStackTrace = (error, sites) => {
    const [start, ...suffixes] = String(format(error, sites)).split(bundle)
    return start + suffixes.map(inSource).join('')
  }
}

/** Returns null for a bundle without a map, such as one that an earlier release has deployed. */
function readMap(bundle: string): SourceMap | null {
  try {
    const code = readFileSync(new URL(bundle))
    const start = code.lastIndexOf(MAP_PREFIX)
    if (start < 0) return null
    return new SourceMap(JSON.parse(Buffer.from(code.toString('latin1', start + MAP_PREFIX.length), 'base64').toString()))
  } catch {
    // The positions in the bundle are better than losing the stack.
    return null
  }
}
