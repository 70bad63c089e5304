// `node native/build.mjs [--optional | --strict]` builds the parts of the addon that this machine supports, with headers from npm packages.
// It downloads nothing. With --optional, a failure prints one line and is not an error, because gradmesh then uses its TypeScript
// fallbacks. A prebuilt part that loads is not compiled. With --strict, every part must compile, and a compiler warning is an error.
import { spawnSync } from 'node:child_process'
import { createHash } from 'node:crypto'
import { existsSync, mkdirSync, readdirSync, readFileSync, renameSync, rmSync } from 'node:fs'
import { createRequire } from 'node:module'
import { basename, dirname, join } from 'node:path'
import { pathToFileURL } from 'node:url'
import { artifactOf, compiledPathOf, root, sourcesOf } from './artifact.mjs'

/**
 * The parts of the addon. Each is a folder of native/src and a separate module. `needs` returns the reason why a part cannot be built on
 * this machine, or for another processor, or undefined.
 */
export const parts = {
  core: { needs: () => undefined, flags: [] },
  cuda: { needs: () => (process.platform === 'linux' ? undefined : 'CUDA needs Linux'), flags: ['-ldl'] },
  image: { needs: () => undefined, flags: [] },
  operators: {
    needs: (arch = process.arch) =>
      process.platform === 'linux' && arch === 'x64' ? undefined : 'the fused operators need Linux on x86-64',
    flags: []
  },
  parquet: { needs: () => undefined, flags: [] },
  shm: { needs: () => (process.platform === 'linux' ? undefined : 'shared memory between processes needs Linux'), flags: [] },
  ucx: {
    needs: () => (hasHeader('ucp/api/ucp.h') ? undefined : 'the UCX headers are missing (Debian: apt-get install libucx-dev)'),
    flags: ['-ldl']
  }
}

/** Returns whether a header is on the compiler's include path. */
function hasHeader(name) {
  const folders = ['/usr/include', '/usr/local/include', ...(process.env.CPATH?.split(':') ?? [])]
  return folders.some(folder => existsSync(join(folder, name)))
}

/**
 * Fast-math and contraction are off, so that results match the TypeScript reference implementations bit for bit. No code uses errno from
 * math functions, or floating-point traps.
 */
const FLAGS = [
  ...['-std=c++23', '-O2', '-Wno-psabi', '-ftree-vectorize', '-ffp-contract=off', '-fno-math-errno', '-fno-trapping-math', '-fPIC'],
  ...[
    '-fvisibility=hidden',
    '-fno-strict-aliasing',
    '-Wall',
    '-Wextra',
    '-Wno-maybe-uninitialized',
    '-pthread',
    '-DNAPI_VERSION=8',
    // A failure to start a thread or allocate memory becomes a JavaScript Error instead of ending the process.
    '-DNODE_ADDON_API_CPP_EXCEPTIONS_ALL',
    // A worker thread that is being terminated cannot receive exceptions. Without this flag, throwing one would end the process.
    '-DNODE_API_SWALLOW_UNTHROWABLE_EXCEPTIONS'
  ]
]

/**
 * The instruction sets that each file may use. Its code only runs on processors that have them. FMA stays off, to prevent contraction,
 * except in the fused operators, which have no reference implementation to match.
 */
const levels = {
  x64: {
    'avx2.cc': ['-mavx2', '-mf16c', '-mno-fma'],
    'avx512.cc': ['-mavx512f', '-mavx512bw', '-mavx512vl', '-mavx512dq', '-mf16c', '-mprefer-vector-width=512'],
    'fused-avx2.cc': ['-mavx2', '-mfma', '-ffp-contract=fast'],
    'fused-avx512.cc': ['-mavx512f', '-mavx512vl', '-mavx512dq', '-mfma', '-ffp-contract=fast']
  }
}

/** Returns the compiler flags of one file. Other builds, such as those with sanitizers, also use them. */
export function flagsOf(file, arch = process.arch) {
  return [...FLAGS, ...(levels[arch]?.[basename(file)] ?? [])]
}

/** @returns {{ command: string, version: string, extra: string[] } | undefined} the first of these C++ compilers that runs */
export function findCompiler(commands = [process.env.CXX, 'g++', 'c++', 'clang++']) {
  for (const command of commands.filter(Boolean)) {
    const { status, stdout } = spawnSync(command, ['--version'], { encoding: 'utf8' })
    if (status !== 0) continue
    const version = stdout.split('\n')[0]
    // At -O2, GCC's default cost model does not vectorize loops of unknown length.
    return { command, version, extra: /clang/i.test(stdout) ? [] : ['-fvect-cost-model=dynamic'] }
  }
  return undefined
}

/** Returns the folders of the Node-API headers in the packages that provide them. */
export async function includes() {
  const [addonApi, headers] = await Promise.all([import('node-addon-api'), import('node-api-headers')])
  return [addonApi.default.include_dir, headers.default.include_dir].map(folder => `-I${folder}`)
}

/** Checks that a part loads, because it may have been built on a system with newer libraries. */
function loads(path) {
  try {
    createRequire(import.meta.url)(path)
    return true
  } catch {
    return false
  }
}

/**
 * Builds the parts that have not been built yet.
 *
 * @returns {Promise<{ part: string, path?: string, problem?: string, built: boolean }[]>} the outcome for each part
 */
export async function buildAll({ say = () => {}, strict = false } = {}) {
  const results = []
  for (const [part, { needs }] of Object.entries(parts)) {
    const path = compiledPathOf(part)
    const existing = strict ? path : artifactOf(part)
    if (existsSync(existing) && loads(existing)) {
      results.push({ part, path: existing, built: false })
      continue
    }
    try {
      const problem = needs()
      if (problem !== undefined) {
        results.push({ part, problem, built: false })
        continue
      }
      say(`building the native addon: ${part}`)
      await build(part, path, { compileFlags: strict ? ['-Werror'] : [] })
      results.push({ part, path, built: true })
    } catch (error) {
      results.push({ part, problem: error.message, built: false })
    }
  }
  return results
}

/** Compiles a part and links it into `path`. */
export async function build(part, path, { compiler = findCompiler(), arch = process.arch, compileFlags = [], linkFlags = [] }) {
  if (compiler === undefined) throw new Error('there is no C++ compiler; install one (Debian: apt-get install g++)')
  const paths = await includes()
  const folder = dirname(path)
  // An object file is named after its source, flags and compiler, so installations can share the folder.
  const cache = process.env.GRADMESH_BUILD_CACHE || join(root, 'build', 'native', 'objects')
  for (const path of [folder, cache]) mkdirSync(path, { recursive: true })
  const sources = sourcesOf(part)
  const headers = createHash('sha256')
  for (const file of sources.filter(name => name.endsWith('.h'))) headers.update(readFileSync(file))
  const common = headers.digest('hex')
  const objects = []
  for (const file of sources.filter(name => name.endsWith('.cc'))) {
    const args = [...flagsOf(file, arch), ...compiler.extra, ...compileFlags]
    const hash = createHash('sha256')
      .update([process.platform, arch, compiler.version, common, ...args].join('\0'))
      .update(readFileSync(file))
    const object = join(cache, `${hash.digest('hex').slice(0, 24)}.o`)
    objects.push(object)
    if (!existsSync(object)) compile(compiler.command, [...args, ...paths, '-c', file], object)
  }
  const link = process.platform === 'darwin' ? ['-bundle', '-undefined', 'dynamic_lookup'] : ['-shared']
  compile(compiler.command, [...link, ...objects, '-pthread', ...linkFlags, ...parts[part].flags], path)
  // Delete the builds of other source versions, which are never loaded again.
  for (const name of readdirSync(folder)) {
    if (name.startsWith(`${part}-`) && name.endsWith('.node') && name !== basename(path)) rmSync(join(folder, name), { force: true })
  }
}

/** Writes to a temporary file first, so that concurrent builds never see each other's incomplete output. */
function compile(command, args, output) {
  const temporary = `${output}.${process.pid}.part`
  const { status } = spawnSync(command, [...args, '-o', temporary], { stdio: ['ignore', 'ignore', 'inherit'] })
  if (status === 0) return renameSync(temporary, output)
  rmSync(temporary, { force: true })
  throw new Error(`${command} failed on ${basename(String(args.at(-1)))}`)
}

if (process.argv[1] !== undefined && import.meta.url === pathToFileURL(process.argv[1]).href) {
  const optional = process.argv.includes('--optional')
  const strict = process.argv.includes('--strict')
  if (process.env.GRADMESH_NATIVE === 'off') process.exit(0)
  // npm sets this variable in the temporary clone of a git dependency. It runs this script again where the package is finally installed.
  if (optional && process.env._PACOTE_NO_PREPARE_) process.exit(0)
  let failed = false
  try {
    for (const { part, problem } of await buildAll({ say: text => console.error(text), strict })) {
      if (problem === undefined) continue
      console.error(`the ${part} part of the native addon was not built: ${problem}`)
      failed ||= strict || part === 'core'
    }
  } catch (error) {
    console.error(`the native addon was not built: ${error.message}`)
    failed = true
  }
  if (failed && optional) console.error('gradmesh runs without it, more slowly')
  process.exitCode = failed && !optional ? 1 : 0
}
