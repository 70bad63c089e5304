import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { writeAtomically } from '../../system/disk/index.ts'
import { moduleUrl } from '../definition.ts'
import { programFolder } from '../program/program.mjs'

/** The text of each file, by its name. */
type Assets = Record<string, string>

/**
 * Writes the code that every sandbox process runs into `node_modules/gradmesh` below `folder`. A process then needs read access to no
 * other part of the package, and bundles stored below `folder` resolve `gradmesh` to this copy.
 *
 * @returns the module to start, and the folder that the process must be allowed to read
 */
export async function writeAssets(folder: string): Promise<{ entry: string; read: string }> {
  const read = join(folder, 'node_modules', 'gradmesh')
  await mkdir(read, { recursive: true })
  for (const [name, text] of Object.entries(await cachedAssets())) await writeFile(join(read, name), text)
  await writeFile(join(read, 'package.json'), JSON.stringify({ name: 'gradmesh', type: 'module', exports: './index.mjs' }))
  return { entry: join(read, 'entry.mjs'), read }
}

/** Building takes about two seconds of CPU time, so the result is kept with the other bundles of this version of the code. */
async function cachedAssets(): Promise<Assets> {
  const bundles = programFolder()
  if (bundles === null) return await buildAssets()
  const path = join(bundles, 'sandbox.json')
  try {
    return JSON.parse(await readFile(path, 'utf8'))
  } catch {
    // No node has built them yet.
  }
  const assets = await buildAssets()
  // The folder may be missing or read-only. Each node then builds the assets.
  await writeAtomically(path, JSON.stringify(assets), { mode: 0o644, flush: 'nothing' }).catch(() => {})
  return assets
}

async function buildAssets(): Promise<Assets> {
  const { build } = await import('esbuild')
  const source = (path: string) => fileURLToPath(moduleUrl(import.meta.url, path))
  const { outputFiles } = await build({
    entryPoints: { entry: source('./entry'), index: source('./face') },
    outdir: 'assets',
    write: false,
    outExtension: { '.js': '.mjs' },
    bundle: true,
    // Both entry points share one copy of their common code, so that `instanceof` works for errors across them.
    splitting: true,
    format: 'esm',
    platform: 'node',
    target: 'node26',
    logLevel: 'silent'
  })
  return Object.fromEntries(outputFiles.map(file => [basename(file.path), file.text]))
}
