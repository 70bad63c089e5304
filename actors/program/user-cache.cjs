// The folder for the code that a user's processes have compiled or bundled. This file is CommonJS because load.cjs needs it.
const { mkdirSync, readdirSync, rmSync, statSync } = require('node:fs')
const { homedir } = require('node:os')
const { isAbsolute, join } = require('node:path')

/**
 * Returns a folder in this user's cache, which it creates if necessary. What the folder holds is run as code, so the result is undefined
 * if anyone else can write to it, and also if it cannot be created.
 *
 * @param {string} name
 * @returns {string | undefined}
 */
function userCache(name) {
  const { NODE_COMPILE_CACHE: forNode, XDG_CACHE_HOME: general } = process.env
  try {
    const parent = join(forNode || (general && isAbsolute(general) ? general : join(homedir(), '.cache')), 'gradmesh')
    const folder = join(parent, name)
    mkdirSync(parent, { recursive: true, mode: 0o700 })
    // Under sudo, HOME may be another user's. A folder of root's in there would lock its owner out.
    if (!isPrivate(statSync(parent))) return undefined
    mkdirSync(folder, { recursive: true, mode: 0o700 })
    return isPrivate(statSync(folder)) ? folder : undefined
  } catch {
    // The user has no home folder or cannot write to it. Processes then start more slowly.
    return undefined
  }
}

/** Whether only this user can change a file or folder. Windows has no such modes, and gives each user a private home folder. */
function isPrivate(/** @type {import('node:fs').Stats} */ { uid, mode }) {
  return process.geteuid === undefined || (uid === process.geteuid() && (mode & 0o022) === 0)
}

/**
 * Deletes all but the newest entries of a folder whose names start with `prefix`.
 *
 * @param {string} folder
 * @param {number} count
 */
function keepNewest(folder, count, prefix = '') {
  const entries = readdirSync(folder)
    .filter(name => name.startsWith(prefix))
    .map(name => ({ path: join(folder, name), time: statSync(join(folder, name), { throwIfNoEntry: false })?.mtimeMs ?? 0 }))
  for (const { path } of entries.sort((a, b) => b.time - a.time).slice(count)) rmSync(path, { recursive: true, force: true })
}

module.exports = { isPrivate, keepNewest, userCache }
