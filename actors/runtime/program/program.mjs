// Where the bundles lie that this package's own processes and threads start from: a few files are read where there would be over a
// thousand, and a node is up in half the time. Plain JavaScript, for the launcher.
import { createHash } from 'node:crypto'
import { existsSync, readdirSync, readFileSync, statSync } from 'node:fs'
import { basename, dirname, join, relative, sep } from 'node:path'
import { fileURLToPath, pathToFileURL } from 'node:url'

/** Folder of the modules that run: the source tree, or `dist/`. */
const modules = join(dirname(fileURLToPath(import.meta.url)), '..', '..', '..')
const built = basename(modules) === 'dist'
const root = built ? dirname(modules) : modules
const rooms = ['actors', 'cli', 'common', 'datasets', 'experiments', 'mesh', 'models', 'native']
let folder

/**
 * Folder for the bundles of these very modules and packages; null where nothing tells which packages are installed. Its name holds a hash
 * of what goes into them, so that old bundles never answer for new code.
 */
export function programFolder() {
  if (folder === undefined) {
    const installed = lockFile()
    const own = () => (built ? [join(root, 'package.json')] : rooms.flatMap(filesOf))
    folder = installed === undefined ? null : join(root, 'build', `program-${hashOf([installed, ...own()])}`)
  }
  return folder
}

/** What to start for a module: its bundle, else the module itself. @param {URL} module */
export function startOf(module) {
  const bundles = programFolder()
  const bundle = bundles && join(bundles, bundleOf(fileURLToPath(module)))
  return bundle && existsSync(bundle) ? pathToFileURL(bundle) : module
}

/** Name of a module's bundle: all lie in one folder. @param {string} path */
export function bundleOf(path) {
  return relative(modules, path)
    .replaceAll(sep, '-')
    .replace(/\.[jt]s$/, '.js')
}

/** Hash of what these modules say, wherever they lie. */
export function codeHash() {
  const hash = createHash('sha256')
  for (const file of rooms.flatMap(filesOf).sort())
    hash
      .update(`${relative(modules, file)}\0`)
      .update(readFileSync(file))
      .update('\0')
  return hash.digest('hex').slice(0, 16)
}

/** npm's own list of what is installed. */
function lockFile() {
  for (let at = root; ; at = dirname(at)) {
    const path = join(at, 'node_modules', '.package-lock.json')
    if (existsSync(path)) return path
    if (dirname(at) === at) return undefined
  }
}

function filesOf(room) {
  return readdirSync(join(modules, room), { withFileTypes: true, recursive: true })
    .filter(entry => entry.isFile() && /\.(ts|js|mjs)$/.test(entry.name))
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
