// Runs a bundle with the code that V8 compiled for it in an earlier run. Node's own compile cache is written before a module runs, so it
// lacks nearly all functions, and those take most of the time. This file is CommonJS so that a child need not start the ES module loader.
const { closeSync, fstatSync, openSync, readFileSync, renameSync, rmSync, writeFileSync } = require('node:fs')
const { basename, dirname, join } = require('node:path')
const { pathToFileURL } = require('node:url')
const { Script } = require('node:vm')
const { crc32 } = require('node:zlib')
const { isPrivate, keepNewest, userCache } = require('./user-cache.cjs')

/** A process that still runs after this time has finished starting. Later it never stops to save its code. */
const STARTED_MS = 10_000
/** A run replaces the saved code if it has done this many times the work of the run that saved it, such as `mesh train` after its help. */
const MORE_WORK = 1.5
const MAX_FILES = 64
/** A file starts with a checksum of the rest, which V8 does not verify by itself, and with the CPU milliseconds of the run that wrote it. */
const HEADER_BYTES = 8

/**
 * Runs a bundle and returns its exports.
 *
 * @param {string} path
 * @param {string} hash - identifies the bundle's text, of which V8 compares only the length
 * @param {string} [use] - separates runs that call different functions, such as the commands of `mesh`
 */
function load(path, hash, use) {
  const folder = process.env.NODE_DISABLE_COMPILE_CACHE ? undefined : userCache('compiled')
  const name = [basename(path, '.bundle.js'), use, hash, process.versions.v8, process.arch].filter(Boolean).join('-')
  const saved = folder === undefined ? undefined : read(join(folder, name))
  const script = new Script(readFileSync(path, 'utf8'), { filename: path, cachedData: saved?.code })
  let savedWorkMs = saved === undefined || script.cachedDataRejected ? 0 : saved.workMs
  let isStarting = folder !== undefined
  const usage = process.cpuUsage()

  const saveCode = () => {
    const workMs = Math.ceil(process.cpuUsage(usage).user / 1000)
    if (!isStarting || workMs < MORE_WORK * savedWorkMs) return
    savedWorkMs = workMs
    write(join(folder, name), script.createCachedData(), workMs)
  }
  process.once('exit', saveCode)
  let mayBlock = true
  const endStartup = () => {
    if (mayBlock) saveCode()
    mayBlock = false
  }
  setTimeout(() => {
    endStartup()
    isStarting = false
  }, STARTED_MS).unref()

  // A script cannot import by itself. Packages are resolved from this file, because the bundle may be outside the package.
  const bundle = { url: pathToFileURL(path).href, folder: dirname(path), import: specifier => import(specifier), saveCode, endStartup }
  const module = { exports: {} }
  script.runInThisContext()(module, module.exports, require, bundle)
  return module.exports
}

/** @returns {{ code: Buffer, workMs: number } | undefined} undefined if the file is missing, damaged or someone else's */
function read(/** @type {string} */ path) {
  let descriptor
  try {
    descriptor = openSync(path, 'r')
    if (!isPrivate(fstatSync(descriptor))) return undefined
    const bytes = readFileSync(descriptor)
    if (bytes.length <= HEADER_BYTES || bytes.readUInt32LE(0) !== crc32(bytes.subarray(4))) return undefined
    return { code: bytes.subarray(HEADER_BYTES), workMs: bytes.readUInt32LE(4) }
  } catch {
    // V8 compiles the bundle instead.
    return undefined
  } finally {
    if (descriptor !== undefined) closeSync(descriptor)
  }
}

function write(/** @type {string} */ path, /** @type {Buffer} */ code, /** @type {number} */ workMs) {
  const bytes = Buffer.concat([Buffer.alloc(HEADER_BYTES), code])
  bytes.writeUInt32LE(workMs, 4)
  bytes.writeUInt32LE(crc32(bytes.subarray(4)), 0)
  // Threads share a process id, and machines may share the folder.
  const temporary = `${path}.${Math.random().toString(36).slice(2)}`
  try {
    try {
      writeFileSync(temporary, bytes, { mode: 0o600, flag: 'wx' })
      renameSync(temporary, path)
    } finally {
      rmSync(temporary, { force: true })
    }
    keepNewest(dirname(path), MAX_FILES)
  } catch {
    // The disk is full or read-only. The next start compiles the bundle again.
  }
}

module.exports = { load }
