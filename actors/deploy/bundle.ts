import { once } from 'node:events'
import { readFile } from 'node:fs/promises'
import { dirname, resolve } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { BuildOptions, BuildResult, Message, Plugin } from 'esbuild'
import { AbortedError, InvalidParametersError } from '../../common/index.ts'
import { moduleUrl } from '../definition.ts'
import { MAX_CODE_BYTES } from './manifest.ts'
import { type BundledModels, checkBundleSize, joinBundle } from './model-files.ts'
import { modelPlugin } from './model-plugin.ts'

export { RUNTIME_API } from './manifest.ts'

const NEWLINE = 0x0a

/** Defines `require` for the CommonJS packages inside a bundle. */
const BANNER =
  "import { createRequire as __createRequire } from 'node:module'; const { url: __url } = import.meta; var require = __createRequire(__url);"

/** Keeps gradmesh itself out of the bundle even if it is imported by a relative path, as in the examples. */
const external: Plugin = {
  name: 'gradmesh',
  setup(build) {
    const entryPoint = fileURLToPath(moduleUrl(import.meta.url, '../../index'))
    build.onResolve({ filter: /index\.[jt]s$/ }, ({ path, resolveDir }) =>
      path.startsWith('.') && resolve(resolveDir, path) === entryPoint ? { path: 'gradmesh', external: true } : undefined
    )
  }
}

/** Gives a project without zod the copy that gradmesh depends on. A machine that has only the wheel has no npm to install one. */
const ownZod: Plugin = {
  name: 'zod',
  setup(build) {
    const ownFolder = dirname(fileURLToPath(import.meta.url))
    build.onResolve({ filter: /^zod$/ }, async ({ path, kind, resolveDir, pluginData }) => {
      // `build.resolve` runs this callback again.
      if (pluginData === ownZod.name) return undefined
      const resolveIn = (folder: string) => build.resolve(path, { kind, resolveDir: folder, pluginData: ownZod.name })
      const installed = await resolveIn(resolveDir)
      return installed.errors.length === 0 ? undefined : await resolveIn(ownFolder)
    })
  }
}

/**
 * Bundles a module and everything that it imports into one file, except for `gradmesh` and Node's built-in modules.
 *
 * @param path - the path of a TypeScript or JavaScript module
 * @throws InvalidParametersError if the module cannot be read or compiled, TooLargeError if the bundle exceeds the size limit
 */
export async function bundleModule(path: string, options: { signal?: AbortSignal } = {}): Promise<Uint8Array> {
  const { plugin, models } = modelPlugin()
  const buildOptions = await optionsFor(path, [plugin])
  const { build } = await import('esbuild')
  if (options.signal?.aborted) throw new AbortedError(`bundling ${path} was aborted`)
  const result = await build(buildOptions).catch(error => {
    throw bundlingError(path, (error as { errors?: Message[] }).errors?.[0] ?? { text: (error as Error).message })
  })
  return bundleOf(path, result, models())
}

/**
 * Bundles a module now and whenever it or one of its imports changes, until `signal` aborts. Calls of `onBundle` do not overlap.
 *
 * @param onError - receives the errors of bundling and of `onBundle`
 * @throws InvalidParametersError if the module cannot be read at the start
 */
export async function watchModule(
  path: string,
  onBundle: (code: Uint8Array) => Promise<void>,
  onError: (error: unknown) => void,
  signal: AbortSignal
): Promise<void> {
  const { plugin, models } = modelPlugin()
  const deliver = async (result: BuildResult): Promise<void> => {
    const [error] = result.errors
    if (error !== undefined) throw bundlingError(path, error)
    await onBundle(bundleOf(path, result, models()))
  }
  const listener: Plugin = { name: 'listener', setup: build => build.onEnd(result => deliver(result).catch(onError)) }
  const options = await optionsFor(path, [plugin, listener])
  const watcher = await (await import('esbuild')).context(options)
  try {
    await watcher.watch()
    if (!signal.aborted) await once(signal, 'abort')
  } finally {
    await watcher.dispose()
  }
}

async function optionsFor(path: string, plugins: Plugin[]): Promise<BuildOptions> {
  const entry = resolve(path)
  await readFile(entry).catch(error => {
    throw new InvalidParametersError(`${path} cannot be read: ${(error as Error).message}`)
  })
  return {
    entryPoints: [entry],
    absWorkingDir: dirname(entry),
    bundle: true,
    format: 'esm',
    platform: 'node',
    target: 'node26',
    external: ['gradmesh'],
    plugins: [external, ownZod, ...plugins],
    banner: { js: BANNER },
    sourcemap: 'inline',
    sourcesContent: false,
    write: false,
    logLevel: 'silent'
  }
}

function bundlingError(path: string, { text, location }: Pick<Message, 'text'> & Partial<Message>): InvalidParametersError {
  const place = location ? `${location.file}:${location.line}: ` : ''
  const missingPackage = /^Could not resolve "((?:@[\w.-]+\/)?\w[\w.-]*)[/"]/.exec(text)?.[1]
  const advice = missingPackage === undefined ? '' : `; run npm install ${missingPackage} in the module's project`
  return new InvalidParametersError(`${path} cannot be bundled: ${place}${text}${advice}`)
}

function bundleOf(path: string, result: BuildResult, models: BundledModels): Uint8Array {
  const { contents } = result.outputFiles![0]!
  // The source map is the last line, and is left out if only the code fits.
  const code = contents.length <= MAX_CODE_BYTES ? contents : contents.subarray(0, contents.lastIndexOf(NEWLINE, -2) + 1)
  const bundle = joinBundle(code, models)
  checkBundleSize(`the bundle of ${path}`, bundle)
  return bundle
}
