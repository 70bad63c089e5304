#!/usr/bin/env node
// The entry point of the `mesh` command. It finds a Node version that can run gradmesh, so it must itself run on old versions.
import { spawnSync } from 'node:child_process'
import { existsSync } from 'node:fs'
import { createRequire } from 'node:module'
import { availableParallelism } from 'node:os'
import { dirname, join } from 'node:path'
import { fileURLToPath, pathToFileURL } from 'node:url'
import { dieWithRelauncher, isNewEnough, isRelaunched, OLDEST, projectNode, relaunch } from './relaunch.mjs'

const here = dirname(fileURLToPath(import.meta.url))
const source = join(here, 'main.ts')
const dist = join(here, '..', 'dist')
const built = join(dist, 'cli', 'main.js')
const self = fileURLToPath(import.meta.url)
hideInvite()
const args = process.argv.slice(2)
// A source tree always runs from source, so that a stale build is never used.
const fromSource = existsSync(source)

function fail(message) {
  console.error(message)
  process.exit(2)
}

/** Every user of the machine can read a command line, so the invite moves into the variable that stands for its flag. */
function hideInvite() {
  const { argv } = process
  const isFlag = word => word === '--invite' || word.startsWith('--invite=')
  if (!argv.includes('join')) return
  for (let at = argv.findIndex(isFlag); at >= 0; at = argv.findIndex(isFlag)) {
    const isSeparate = argv[at] === '--invite'
    const invite = isSeparate ? argv[at + 1] : argv[at].slice('--invite='.length)
    // The command reports a missing value.
    if (!invite?.trim() || invite.startsWith('-')) return
    process.env.GRADMESH_INVITE = invite
    argv.splice(at, isSeparate ? 2 : 1)
    process.title = ['mesh', ...argv.slice(2)].join(' ')
  }
}

async function run(path) {
  // libuv's thread pool decodes images. It has four threads unless this is set before its first use.
  // Trainers inherit the value, and there may be one trainer per core, so it is capped.
  process.env.UV_THREADPOOL_SIZE ??= String(Math.max(4, Math.min(16, availableParallelism())))
  // Without the addon, only the main thread can turn off ONNX Runtime's telemetry, and it may leave all sessions to other threads.
  process.env.ORT_DISABLE_TELEMETRY ||= '1'
  dieWithRelauncher()
  const start = await startOf(path)
  const { main } = start.pathname.endsWith('.cjs') ? createRequire(self)(fileURLToPath(start)) : await import(start.href)
  await main(args)
}

/** Returns the bundle to run, building it on the first start of new code. If that fails, returns the module. */
async function startOf(path) {
  const folder = fromSource ? join(here, '..') : dist
  const program = await import(pathToFileURL(join(folder, 'actors/program/program.mjs')).href)
  const bundles = program.programFolder()
  if (bundles !== null && !existsSync(bundles)) spawnSync(process.execPath, [join(folder, 'cli/bundle.mjs')], { stdio: 'ignore' })
  return program.startOf(pathToFileURL(path))
}

if (fromSource && !existsSync(join(here, '..', 'node_modules'))) fail('the packages of this clone are missing: run npm ci in its folder')
if (!isNewEnough(process.versions.node)) {
  const newer = projectNode(here)
  if (newer === undefined || isRelaunched()) {
    fail(
      `mesh needs Node ${OLDEST.join('.')} or newer and this is ${process.versions.node}: install a newer Node, or run npm ci in a clone of gradmesh`
    )
  }
  relaunch(newer, [self, ...args])
} else if (fromSource) {
  await run(source)
} else if (existsSync(built)) {
  await run(built)
} else {
  fail(`mesh is not built: ${built} is missing; install gradmesh again, or run npm run build in a clone`)
}
