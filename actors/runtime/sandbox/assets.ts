import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import type { Plugin } from 'esbuild'
import { moduleUrl } from '../definition.ts'

/** Marks relative imports as free of side effects, which holds for this package, so that esbuild drops the modules that are unused. */
const pure: Plugin = {
  name: 'pure',
  setup(build) {
    build.onResolve({ filter: /^\.\.?\// }, async ({ path, pluginData, ...where }) => {
      if (pluginData === pure) return undefined
      return { ...(await build.resolve(path, { ...where, pluginData: pure })), sideEffects: false }
    })
  }
}

/**
 * Builds the code that every sandbox process runs into `node_modules/gradmesh` below `folder`. A process then needs read access to no
 * other part of the package, and bundles stored below `folder` resolve `gradmesh` to this copy.
 *
 * @returns the module to start, and the folder that the process must be allowed to read
 */
export async function writeAssets(folder: string): Promise<{ entry: string; read: string }> {
  const { build } = await import('esbuild')
  const read = join(folder, 'node_modules', 'gradmesh')
  await mkdir(read, { recursive: true })
  const source = (path: string) => fileURLToPath(moduleUrl(import.meta.url, path))
  await build({
    entryPoints: { entry: source('./entry'), index: source('./face') },
    outdir: read,
    outExtension: { '.js': '.mjs' },
    bundle: true,
    // Both entry points share one copy of their common code, so that `instanceof` works for errors across them.
    splitting: true,
    format: 'esm',
    platform: 'node',
    target: 'node22',
    plugins: [pure],
    logLevel: 'silent'
  })
  await writeFile(join(read, 'package.json'), JSON.stringify({ name: 'gradmesh', type: 'module', exports: './index.mjs' }))
  return { entry: join(read, 'entry.mjs'), read }
}
