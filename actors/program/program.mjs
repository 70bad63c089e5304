// Locates the bundles that this package's processes and threads start from. With them a node reads a few files instead of over a
// thousand, and starts in half the time. This file is plain JavaScript because the launcher imports it.
import { createHash } from 'node:crypto'
import { accessSync, constants, existsSync, readdirSync, readFileSync, statSync } from 'node:fs'
import { basename, dirname, join, relative, sep } from 'node:path'
import { fileURLToPath, pathToFileURL } from 'node:url'
import { userCache } from './user-cache.cjs'

/** The folder of the running modules: the source tree, or `dist/`. */
const modules = join(dirname(fileURLToPath(import.meta.url)), '..', '..')
const built = basename(modules) === 'dist'
const root = built ? dirname(modules) : modules
/** The folders of this package's modules. */
export const sourceFolders = [
  'actors',
  'cli',
  'common',
  'datasets',
  'experiments',
  'files',
  'inference',
  'jobs',
  'library',
  'mesh',
  'models',
  'native',
  'node',
  'system',
  'training',
  'web'
]
/** Where an archive of `mesh pack` has the bundles. */
const PACKED_PROGRAM = 'build/packed'
// load.cjs defines RUNNING_BUNDLE. A process that runs from a bundle starts its children from the same folder, and so from the same code
// even if the sources have changed since. It also need not look at a thousand files.
let folder = typeof RUNNING_BUNDLE === 'undefined' ? undefined : RUNNING_BUNDLE.folder

/**
 * Returns the folder for the bundles of the current modules and packages. Its name contains a hash of its inputs, so an old bundle is never
 * used for new code. It is in the user's cache if the package is read-only and lacks it. The result is null if there is no place for it,
 * and in a clone without installed packages.
 */
export function programFolder() {
  if (folder === undefined) folder = findFolder()
  return folder
}

function findFolder() {
  // Unpacking changes the paths and times that the hash covers, and the code of an archive never changes.
  if (existsSync(join(root, PACKED_PROGRAM))) return join(root, PACKED_PROGRAM)
  // A global installation has no lock file, and its packages change only together with this one.
  const installed = lockFile()
  if (installed === undefined && !built) return null
  const own = built ? [join(root, 'package.json'), join(modules, 'cli', 'main.js')] : sourceFolders.flatMap(filesOf)
  const name = `program-${hashOf(installed === undefined ? own : [installed, ...own])}`
  const beside = join(root, 'build', name)
  if (existsSync(beside) || isWritable(existsSync(dirname(beside)) ? dirname(beside) : root)) return beside
  const cache = userCache('bundles')
  return cache === undefined ? null : join(cache, name)
}

function isWritable(path) {
  try {
    accessSync(path, constants.W_OK)
    return true
  } catch {
    return false
  }
}

/** Returns the file to start for a module: its bundle if that exists, or else the module itself. @param {URL} module */
export function startOf(module) {
  const bundles = programFolder()
  const bundle = bundles && join(bundles, bundleOf(fileURLToPath(module)))
  return bundle && existsSync(bundle) ? pathToFileURL(bundle) : module
}

/** Returns the name of the file that starts a module's bundle. All bundles are in one folder. @param {string} path */
function bundleOf(path) {
  return relative(modules, path)
    .replaceAll(sep, '-')
    .replace(/\.[jt]s$/, '.cjs')
}

/** Lists the files and folders of this package's code, each with its path in an archive of `mesh pack`. */
export function codeToPack() {
  const own = (built ? ['dist'] : ['index.ts', ...sourceFolders]).map(name => ({ source: join(root, name), path: name }))
  const bundles = programFolder()
  // Bundles refer to the modules by relative paths, so those in a user's cache would not work in the archive.
  return bundles !== null && dirname(bundles) === join(root, 'build') && existsSync(bundles)
    ? [...own, { source: bundles, path: PACKED_PROGRAM }]
    : own
}

/** Returns a hash of the modules' contents, which does not depend on where the package is installed. */
export function codeHash() {
  const hash = createHash('sha256')
  for (const file of sourceFolders.flatMap(filesOf).sort())
    hash
      .update(`${relative(modules, file)}\0`)
      .update(readFileSync(file))
      .update('\0')
  return hash.digest('hex').slice(0, 16)
}

/** Returns the path of npm's list of installed packages. */
function lockFile() {
  for (let at = root; ; at = dirname(at)) {
    const path = join(at, 'node_modules', '.package-lock.json')
    if (existsSync(path)) return path
    if (dirname(at) === at) return undefined
  }
}

function filesOf(sourceFolder) {
  return readdirSync(join(modules, sourceFolder), { withFileTypes: true, recursive: true })
    .filter(entry => entry.isFile() && /\.(ts|[cm]?js)$/.test(entry.name))
    .map(entry => join(entry.parentPath ?? entry.path, entry.name))
}

function hashOf(files) {
  const hash = createHash('sha256')
  for (const file of files.sort()) {
    const { size, mtimeMs } = statSync(file)
    hash.update(`${file}\0${size}\0${mtimeMs}\0`)
  }
  return hash.digest('hex').slice(0, 16)
}
