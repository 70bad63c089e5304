import { readFile } from 'node:fs/promises'
import { dirname, resolve } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { Plugin } from 'esbuild'
import { AbortedError, InvalidParametersError, TooLargeError } from '../../../common/index.ts'
import { moduleUrl } from '../definition.ts'
import { MAX_BUNDLE_BYTES } from './manifest.ts'

export { RUNTIME_API } from './manifest.ts'

/** Defines `require` for the CommonJS packages inside a bundle. */
const BANNER =
  "import { createRequire as __createRequire } from 'node:module'; const { url: __url } = import.meta; var require = __createRequire(__url);"

/** Keeps gradmesh itself out of the bundle even if it is imported by a relative path, as in the examples. */
const external: Plugin = {
  name: 'gradmesh',
  setup(build) {
    const entryPoint = fileURLToPath(moduleUrl(import.meta.url, '../../../index'))
    build.onResolve({ filter: /index\.[jt]s$/ }, ({ path, resolveDir }) =>
      path.startsWith('.') && resolve(resolveDir, path) === entryPoint ? { path: 'gradmesh', external: true } : undefined
    )
  }
}

/**
 * Bundles a module and everything that it imports into one file, except for `gradmesh` and Node's built-in modules.
 *
 * @param path - the path of a TypeScript or JavaScript module
 * @throws InvalidParametersError if the module cannot be read or compiled, TooLargeError if the bundle exceeds the size limit
 */
export async function bundleModule(path: string, options: { signal?: AbortSignal } = {}): Promise<Uint8Array> {
  const entry = resolve(path)
  await readFile(entry).catch(error => {
    throw new InvalidParametersError(`${path} cannot be read: ${(error as Error).message}`)
  })
  const { build } = await import('esbuild')
  if (options.signal?.aborted) throw new AbortedError(`bundling ${path} was aborted`)
  const result = await build({
    entryPoints: [entry],
    absWorkingDir: dirname(entry),
    bundle: true,
    format: 'esm',
    platform: 'node',
    target: 'node22',
    external: ['gradmesh'],
    plugins: [external],
    banner: { js: BANNER },
    write: false,
    logLevel: 'silent'
  }).catch(error => {
    const [first] = (error as { errors?: { text: string; location?: { file: string; line: number } | null }[] }).errors ?? []
    const where = first?.location ? `${first.location.file}:${first.location.line}: ` : ''
    throw new InvalidParametersError(`${path} cannot be bundled: ${where}${first?.text ?? (error as Error).message}`)
  })
  const code = result.outputFiles[0]!.contents
  if (code.byteLength > MAX_BUNDLE_BYTES)
    throw new TooLargeError(`the bundle of ${path} has ${code.byteLength} bytes; the limit is ${MAX_BUNDLE_BYTES}`)
  return code
}
