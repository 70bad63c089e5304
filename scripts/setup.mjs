// Prepares a clone: installs the dependencies in package-lock.json, links `mesh`, builds the addon if there is a compiler, and builds the
// bundles that processes start from. It is fast when nothing is missing. This is plain JavaScript, because the Node.js that runs it may be
// too old for the project itself.
import { spawnSync } from 'node:child_process'
import { existsSync, lstatSync, mkdirSync, readFileSync, symlinkSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { fileURLToPath, pathToFileURL } from 'node:url'
import { programFolder } from '../actors/program/program.mjs'
import { isNewEnough, projectNode } from '../cli/relaunch.mjs'
import { needsBuilding } from '../native/artifact.mjs'
import { parts } from '../native/build.mjs'

export const root = dirname(dirname(fileURLToPath(import.meta.url)))

/** Returns the project's own Node.js, or the current one if it is recent enough, because npm may have skipped the install scripts. */
function nodeOf() {
  return projectNode(root) ?? (isNewEnough(process.versions.node) ? process.execPath : undefined)
}

/** @returns {string} the path of the project's Node.js. If it is unavailable, the process prints one line and exits. */
export function setup() {
  const stale = whyStale()
  if (stale !== undefined) install(stale)
  link()
  const absent = Object.entries(parts).some(([part, { needs }]) => needsBuilding(part) && needs() === undefined)
  if (absent) spawnSync(process.execPath, [join(root, 'native', 'build.mjs'), '--optional'], { stdio: ['ignore', 2, 2] })
  const node = nodeOf()
  if (node === undefined) fail('npm ran no install scripts (ignore-scripts in .npmrc?): run npm rebuild node --ignore-scripts=false')
  // Building once here saves the concurrent processes of a test from each doing it.
  if (!existsSync(programFolder())) spawnSync(node, [join(root, 'cli', 'bundle.mjs')], { stdio: ['ignore', 2, 2] })
  return node
}

/** Returns how the installed packages differ from the lock file, or undefined if they match. */
function whyStale() {
  const installed = packagesOf(join(root, 'node_modules', '.package-lock.json'))
  if (installed === undefined) return 'no packages are installed'
  const locked = packagesOf(join(root, 'package-lock.json')) ?? {}
  for (const [path, { version, optional }] of Object.entries(locked)) {
    // Optional packages include those for other platforms, so they may be missing.
    if (path === '' || optional) continue
    if (installed[path]?.version !== version) return `${path.slice('node_modules/'.length)} is not at ${version}`
  }
  return nodeOf() === undefined ? 'the project’s Node is missing' : undefined
}

function packagesOf(path) {
  try {
    return JSON.parse(readFileSync(path, 'utf8')).packages
  } catch {
    return undefined
  }
}

function install(why) {
  console.error(`installing packages (${why})`)
  const npm = process.env.npm_execpath
  // These flags override the user's configuration, because the tests need the development packages, and Node.js is one of them.
  const args = ['ci', '--include=dev', '--engine-strict=false', '--no-audit', '--no-fund', '--loglevel=error']
  const [command, first] = npm?.endsWith('.js') ? [process.execPath, [npm]] : ['npm', []]
  const { status, error } = spawnSync(command, [...first, ...args], { cwd: root, stdio: ['ignore', 2, 2] })
  if (error) fail(`cannot run npm: ${error.message}`)
  if (status !== 0) fail('npm ci failed; its messages are above')
}

/** Makes `npx mesh` run this clone. npm itself only links the commands of dependencies. */
export function link() {
  const path = join(root, 'node_modules', '.bin', 'mesh')
  if (existsSync(path) || lstatSync(path, { throwIfNoEntry: false }) !== undefined) return
  mkdirSync(dirname(path), { recursive: true })
  try {
    symlinkSync(join('..', '..', 'cli', 'launcher.mjs'), path)
  } catch (error) {
    if (error.code !== 'EEXIST') throw error
  }
}

function fail(message) {
  console.error(message)
  process.exit(1)
}

if (process.argv[1] !== undefined && import.meta.url === pathToFileURL(process.argv[1]).href) {
  if (process.argv[2] === '--link') link()
  else setup()
}
