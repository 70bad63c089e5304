import { readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { basename, dirname, resolve } from 'node:path'
import type { BuildFailure, BuildOptions } from 'esbuild'
import { checkFormatVersion, decodeText, InvalidParametersError, TooLargeError } from '../../common/index.ts'
import { type PluginReference, parseReference } from '../names/plugins.ts'

/** A plug-in's module with everything that it imports, except for `gradmesh` and the built-in modules of Node.js. */
export interface PluginBundle extends PluginReference {
  /** A CommonJS script with an inline source map. Its first line states the format version. */
  code: string
}

const FORMAT_VERSION = 1
const HEADER = '// gradmesh plug-in, format '
const MAX_BUNDLE_BYTES = 16 * 2 ** 20

/**
 * Bundles a plug-in without running it. A file that is a bundle already, such as the copy in a run folder, is returned as it is.
 *
 * Unlike a deployed actor, a plug-in is bundled as CommonJS. It can then be loaded synchronously, under a time limit, and with the
 * `gradmesh` of the process that runs it.
 *
 * @param cwd - the base of a relative path
 * @throws InvalidParametersError if the module cannot be read or compiled, TooLargeError
 */
export function bundlePlugin({ kind, reference }: PluginReference, cwd = '.'): PluginBundle {
  const { path } = parseReference(reference)
  const entry = resolve(cwd, path)
  const subject = `the ${kind} ${path}`
  const source = read(entry, subject)
  const isPython = entry.endsWith('.py')
  if (isPython && kind !== 'strategy') throw new InvalidParametersError(`${subject} is a Python file, which only a strategy can be`)
  const code = source.startsWith(HEADER) ? source : isPython ? wrap(basename(entry), source) : compile(entry, subject)
  checkFormatVersion(subject, Number.parseInt(code.slice(HEADER.length, HEADER.length + 10), 10), FORMAT_VERSION)
  const bytes = Buffer.byteLength(code)
  if (bytes > MAX_BUNDLE_BYTES) throw new TooLargeError(`${subject} has ${bytes} bytes with its imports; the limit is ${MAX_BUNDLE_BYTES}`)
  return { kind, reference, code }
}

function read(path: string, subject: string): string {
  try {
    return decodeText(readFileSync(path))
  } catch (cause) {
    const { code, message } = cause as NodeJS.ErrnoException
    throw new InvalidParametersError(`${subject} cannot be read: ${code === 'ENOENT' ? 'there is no such file' : message}`, { cause })
  }
}

/** The bundle of a Python file only holds its text. */
function wrap(file: string, source: string): string {
  return `${HEADER}${FORMAT_VERSION}\nmodule.exports.default = ${JSON.stringify({ python: { file, source } })}\n`
}

function compile(entry: string, subject: string): string {
  // Trainers only read bundles, so they never load the compiler.
  const { buildSync } = createRequire(import.meta.url)('esbuild') as typeof import('esbuild')
  const options: BuildOptions = {
    entryPoints: [entry],
    absWorkingDir: dirname(entry),
    bundle: true,
    format: 'cjs',
    platform: 'node',
    target: 'node26',
    external: ['gradmesh'],
    define: { 'import.meta.main': 'false' },
    banner: { js: `${HEADER}${FORMAT_VERSION}` },
    sourcemap: 'inline',
    sourcesContent: false,
    write: false,
    logLevel: 'silent'
  }
  try {
    return buildSync(options).outputFiles![0]!.text
  } catch (cause) {
    const [first] = (cause as Partial<BuildFailure>).errors ?? []
    const place = first?.location ? `${first.location.file}:${first.location.line}: ` : ''
    throw new InvalidParametersError(`${subject} cannot be compiled: ${place}${first?.text ?? (cause as Error).message}`, { cause })
  }
}
