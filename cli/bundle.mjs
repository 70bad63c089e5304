// `node bundle.mjs` builds the bundles that this package's processes and threads start from (see program.mjs). The launcher runs it when
// they are missing, so it is plain JavaScript like the launcher. `node bundle.mjs FOLDER MODULE ...` bundles other modules, such as tests.
import { createHash } from 'node:crypto'
import { chmodSync, existsSync, mkdirSync, mkdtempSync, realpathSync, renameSync, rmSync, writeFileSync } from 'node:fs'
import { readFile } from 'node:fs/promises'
import { basename, dirname, join, relative, resolve, sep } from 'node:path'
import { fileURLToPath } from 'node:url'
import { build } from 'esbuild'
import { programFolder } from '../actors/program/program.mjs'
import { keepNewest } from '../actors/program/user-cache.cjs'

const modules = join(dirname(fileURLToPath(import.meta.url)), '..')
const ending = existsSync(join(modules, 'cli', 'main.ts')) ? '.ts' : '.js'
const [given, ...named] = process.argv.slice(2)
const folder = given === undefined ? programFolder() : resolve(given)
const entries = [
  'cli/main',
  'cli/doctor/rdma-link-process',
  'datasets/loader/thread',
  'experiments/compare/worker',
  'experiments/compare/mesh/simulation-process',
  'inference/job/process',
  'inference/job/thread',
  'inference/serving/replica',
  'inference/serving/replica-thread',
  'inference/model-process',
  'jobs/store/hashing-thread',
  'training/spread/worker',
  'training/torchrun/worker/process',
  'training/job/prepare/prepare-worker',
  'training/job/prepare/inspect-process',
  'training/engines/engine-worker',
  'training/probe/probe-process',
  'training/trainer/session/arithmetic-worker',
  'training/trainer/process'
]
/** Packages that load files from beside their code, or that few commands need. */
const external = [
  '@aws-sdk/client-s3',
  '@julusian/jpeg-turbo',
  '@wasm-audio-decoders/flac',
  'esbuild',
  'h5wasm',
  'tokenizers',
  'onnxruntime-node',
  'selfsigned',
  'sharp',
  'tar-stream',
  'vega',
  'vega-lite'
]
/** How many bundle folders to retain. A node that is still running starts its children from an older folder. */
const MAX_BUNDLES = 10

/** Matches the start of a dynamic import that stays in a bundle: that of an external package, or of a URL in a variable. */
const REMAINING_IMPORT = new RegExp(`(?<=(?:await|=>|=) )import\\((?=[a-z]|'(?:${external.join('|')})['/])`, 'g')

/** Returns the path of a file relative to the bundles. Node.js resolves symbolic links in the path of a module that it loads. */
function fromBundles(path) {
  return relative(join(realpathSync(dirname(folder)), basename(folder)), path).replaceAll(sep, '/')
}

/** Returns a plug-in that passes the text of each of this package's modules through `rewrite(text, path)`. */
function rewriting(rewrite) {
  return {
    name: 'rewriting',
    setup({ onLoad }) {
      onLoad({ filter: /\.(ts|js|mjs)$/ }, async ({ path }) => {
        if (path.includes(`${sep}node_modules${sep}`, modules.length)) return undefined
        return { contents: rewrite(await readFile(path, 'utf8'), path), loader: path.endsWith('.ts') ? 'ts' : 'js' }
      })
    }
  }
}

/** Points `import.meta.url` to the source file, because modules use it to find other files. @param base - the code for the bundle's URL */
function withSourceUrl(text, path, base) {
  return text.replaceAll('import.meta.url', () => `new URL(${JSON.stringify(fromBundles(path))}, ${base}).href`)
}

/** Half of Zod is its messages in other languages. */
const englishZod = {
  name: 'english-zod',
  setup({ onLoad }) {
    onLoad({ filter: /[\\/]zod[\\/]v4[\\/]locales[\\/]index\.js$/ }, () => ({ contents: "export { default as en } from './en.js'" }))
  }
}

const common = {
  // The bundles name their modules by paths relative to this folder.
  absWorkingDir: modules,
  bundle: true,
  platform: 'node',
  target: 'node26',
  // Names stay as they are, and short lines keep the report of an uncaught error readable.
  minifyWhitespace: true,
  lineLimit: 140,
  external,
  logLevel: 'warning'
}

/**
 * Writes a script for each entry point, and the file that starts it through load.cjs. The scripts share no code, so that each has only
 * the modules that it uses. A process or thread loads one of them, and therefore has one copy of each class.
 */
async function bundleEntries(outdir) {
  const rewrite = (text, path) => withSourceUrl(text, path, 'RUNNING_BUNDLE.url').replace(REMAINING_IMPORT, 'RUNNING_BUNDLE.import(')
  const { outputFiles } = await build({
    ...common,
    entryPoints: Object.fromEntries(entries.map(entry => [entry.replaceAll('/', '-'), join(modules, entry + ending)])),
    outdir,
    write: false,
    format: 'cjs',
    supported: { 'dynamic-import': false },
    plugins: [englishZod, rewriting(rewrite)],
    banner: { js: "(function (module, exports, require, RUNNING_BUNDLE) {'use strict';" },
    footer: { js: '})' }
  })
  for (const { path, contents } of outputFiles) {
    const name = basename(path, '.js')
    const hash = createHash('sha256').update(contents).digest('hex').slice(0, 16)
    const use = name === 'cli-main' ? ', /^[a-z]{1,20}$/.exec(process.argv[2] ?? "")?.[0]' : ''
    const start = [
      `const { load } = require(${JSON.stringify(fromBundles(join(modules, 'actors/program/load.cjs')))})`,
      `module.exports = load(__filename.replace(/cjs$/, 'bundle.js'), '${hash}'${use})`
    ]
    writeFileSync(join(outdir, `${name}.bundle.js`), contents)
    writeFileSync(join(outdir, `${name}.cjs`), `${start.join('\n')}\n`)
  }
}

/** Writes ES modules, because tests use top-level `await`. */
async function bundleNamed(outdir) {
  await build({
    ...common,
    entryPoints: Object.fromEntries(named.map(name => [name.replaceAll('/', '-'), join(modules, name + ending)])),
    outdir,
    splitting: true,
    format: 'esm',
    keepNames: true,
    plugins: [rewriting((text, path) => withSourceUrl(text, path, 'import.meta.url'))],
    banner: { js: "import { createRequire as __createRequire } from 'node:module'; const require = __createRequire(import.meta.url);" }
  })
}

if (folder !== null && !existsSync(folder)) {
  const all = dirname(folder)
  mkdirSync(all, { recursive: true })
  const scratch = mkdtempSync(join(all, 'program-'))
  try {
    await (named.length > 0 ? bundleNamed(scratch) : bundleEntries(scratch))
    // Any user who can read the sources must be able to read the bundles.
    chmodSync(scratch, 0o755)
    renameSync(scratch, folder)
  } catch (error) {
    rmSync(scratch, { recursive: true, force: true })
    // Another process may have built the same folder concurrently.
    if (!existsSync(folder)) throw error
  }
  keepNewest(all, MAX_BUNDLES, 'program-')
}
