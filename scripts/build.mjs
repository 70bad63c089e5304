// `npm run build`: compiles the package into dist/. This is plain JavaScript because an installation from a git URL runs it under the
// user's own Node, which may not strip types.
import { spawnSync } from 'node:child_process'
import { copyFileSync, cpSync, existsSync, mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { root } from '../native/artifact.mjs'

const dist = join(root, 'dist')
const tsc = join(root, 'node_modules', '@typescript', 'native', 'bin', 'tsc')
if (!existsSync(tsc)) {
  console.error(
    `cannot build gradmesh because TypeScript is not installed in ${root}; run npm ci there, and install the file that npm pack makes`
  )
  process.exit(1)
}
// Starting from nothing keeps the output of deleted sources out of the package.
rmSync(dist, { recursive: true, force: true })
const { status } = spawnSync(process.execPath, [tsc, '-p', 'scripts/tsconfig.build.json'], { cwd: root, stdio: 'inherit' })
if (status !== 0) process.exit(status ?? 1)

// The compiler skips plain JavaScript, which the compiled files import.
for (const file of [
  'cli/bundle.mjs',
  'actors/program/load.cjs',
  'actors/program/program.d.mts',
  'actors/program/program.mjs',
  'actors/program/user-cache.cjs',
  'cli/relaunch.mjs',
  'native/artifact.mjs'
]) {
  mkdirSync(dirname(join(dist, file)), { recursive: true })
  copyFileSync(join(root, file), join(dist, file))
}

// The server bundles the dashboard's sources when the page is first requested.
const app = join(dist, 'web/dashboard/app')
cpSync(join(root, 'web/dashboard/app'), app, { recursive: true })
// They also import modules of the package, of which dist/ has only the compiled files.
for (const name of readdirSync(app)) {
  const source = readFileSync(join(app, name), 'utf8')
  writeFileSync(join(app, name), source.replace(/(from '\.\.\/[^']+)\.ts'/g, "$1.js'"))
}

// The declarations use Node's types, which TypeScript 6 and newer load only on request.
const declarations = join(dist, 'index.d.ts')
writeFileSync(declarations, `/// <reference types="node" />\n${readFileSync(declarations, 'utf8')}`)
