// `node bundle.mjs`: makes the bundles that this package's own processes and threads start from (program.mjs). The launcher
// runs it when they are missing. Plain JavaScript, as that is. `node bundle.mjs FOLDER MODULE ...` bundles others, such as tests.
import { chmodSync, existsSync, mkdirSync, mkdtempSync, readdirSync, renameSync, rmSync, statSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { dirname, join, relative, sep } from 'node:path'
import { fileURLToPath } from 'node:url'
import { build } from 'esbuild'
import { bundleOf, programFolder } from './program.mjs'

const modules = join(dirname(fileURLToPath(import.meta.url)), '..', '..', '..')
const ending = existsSync(join(modules, 'cli', 'main.ts')) ? '.ts' : '.js'
const [folder = programFolder(), ...named] = process.argv.slice(2)
const entries = [
  'cli/main',
  'experiments/compare/worker',
  'actors/training/model/prepare-worker',
  'actors/training/engines/engine-worker',
  'actors/training/engines/probe-process',
  'actors/training/trainer/process'
]
/** Packages with files of their own beside their code, or that few commands load. */
const external = ['esbuild', 'onnxruntime-node', 'sharp', 'vega', 'vega-lite']
/** Bundles that are kept: a node that still runs may load more of its own. */
const KEPT = 10

/** A module that asks where it lies, to find others, is told where its source lies. */
const places = {
  name: 'places',
  setup({ onLoad }) {
    onLoad({ filter: /\.(ts|js|mjs)$/ }, async ({ path }) => {
      if (path.includes(`${sep}node_modules${sep}`, modules.length)) return undefined
      const text = await readFile(path, 'utf8')
      if (!text.includes('import.meta.url')) return undefined
      const place = `new URL(${JSON.stringify(relative(folder, path).replaceAll(sep, '/'))}, import.meta.url).href`
      return { contents: text.replaceAll('import.meta.url', place), loader: path.endsWith('.ts') ? 'ts' : 'js' }
    })
  }
}

if (folder !== null && !existsSync(folder)) {
  const all = dirname(folder)
  mkdirSync(all, { recursive: true })
  const scratch = mkdtempSync(join(all, 'program-'))
  try {
    const paths = (named.length > 0 ? named : entries).map(entry => join(modules, entry + ending))
    await build({
      entryPoints: Object.fromEntries(paths.map(path => [bundleOf(path).slice(0, -'.js'.length), path])),
      outdir: scratch,
      bundle: true,
      // What several of them use is there once.
      splitting: true,
      format: 'esm',
      platform: 'node',
      target: 'node22',
      keepNames: true,
      external,
      plugins: [places],
      banner: { js: "import { createRequire as __createRequire } from 'node:module'; const require = __createRequire(import.meta.url);" },
      logLevel: 'warning'
    })
    // Whoever may read the sources may read these.
    chmodSync(scratch, 0o755)
    renameSync(scratch, folder)
  } catch (error) {
    rmSync(scratch, { recursive: true, force: true })
    // Another process may have been as quick.
    if (!existsSync(folder)) throw error
  }
  const age = name => -statSync(join(all, name), { throwIfNoEntry: false })?.mtimeMs
  const bundles = readdirSync(all).filter(name => name.startsWith('program-'))
  for (const name of bundles.sort((a, b) => age(a) - age(b)).slice(KEPT)) rmSync(join(all, name), { recursive: true, force: true })
}
