// `node scripts/release/runtime.ts local|x86_64|aarch64 FOLDER` writes what a wheel holds besides the Python packages, and prints the
// wheel's platform tag. FOLDER/runtime has the layout of the archive of `mesh pack` without its Node.js, and FOLDER/share has the manual.
import { execFileSync } from 'node:child_process'
import { copyFileSync, cpSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, statSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { pathToFileURL } from 'node:url'
import { isElf, isForeign } from '../../cli/pack/binaries.ts'
import { packageFiles } from '../../cli/pack/contents.ts'
import { NOTICES_FILE, thirdPartyNotices } from '../../cli/pack/notices.ts'
import { builtParts } from '../../native/index.ts'
import { fail, root } from '../steps.ts'
import { buildPrebuiltAddon } from './addon.ts'
import { manylinuxTag } from './platform-tag.ts'
import { archNamed, PROCESSORS } from './toolchain.ts'

/** What is installed in share/gradmesh, and the results of studies that are left out. */
const SHARED = ['deploy', 'docs', 'examples', 'bench/README.md', 'bench/membership-load.svg', 'bench/studies']
const NOT_SHARED = /\/bench\/studies\/[^/]+\/(runs|figures|study\.json\.gz)$|\/__pycache__$/

const [target, folder] = process.argv.slice(2) as [string, string]
const isLocal = target === 'local'
const arch = archNamed(isLocal ? process.arch : target)
const runtime = join(folder, 'runtime')
const addon = isLocal ? builtParts() : await buildPrebuiltAddon(arch)
if (!addon.some(path => /\/core-\w+\.node$/.test(path)))
  fail('the native addon was not built, and PyTorch jobs need it; install a C++ compiler (Debian: apt-get install g++)', 1)

// The bundles refer to the modules by relative paths, so they are built at the depth at which they will be installed.
const bundles = join(root, 'build', `wheel-program-${process.pid}`)
try {
  runNode([join(root, 'scripts', 'build.mjs')])
  runNode([join(root, 'dist', 'cli', 'bundle.mjs'), bundles])
  const code = [
    { source: join(root, 'dist'), path: 'dist' },
    { source: bundles, path: 'build/packed' }
  ]
  const files = packageFiles({ root, code, addon, installed: arch === process.arch ? root : installPackages() })
  const binaries = copy(files)
  writeSandboxAssets()
  for (const name of SHARED)
    cpSync(join(root, name), join(folder, 'share', name), { recursive: true, filter: path => !NOT_SHARED.test(path) })
  writeNotices(files)
  const { machine } = PROCESSORS[arch]
  console.log(isLocal ? `linux_${machine}` : manylinuxTag(binaries, machine))
} finally {
  rmSync(bundles, { recursive: true, force: true })
}

function runNode(args: string[], env = process.env): void {
  execFileSync(process.execPath, args, { env, stdio: ['ignore', 2, 2] })
}

/** Installs the packages of the lock file for another processor. @returns the folder of their `node_modules` */
function installPackages(): string {
  const project = join(folder, 'packages')
  mkdirSync(project, { recursive: true })
  for (const name of ['package-lock.json', '.npmrc']) copyFileSync(join(root, name), join(project, name))
  // The JPEG decoder is both an optional and a development dependency, so --omit=dev would leave it out.
  const { devDependencies, ...manifest } = JSON.parse(readFileSync(join(root, 'package.json'), 'utf8'))
  writeFileSync(join(project, 'package.json'), JSON.stringify(manifest))
  const flags = ['--ignore-scripts', '--prefer-offline', '--no-audit', '--no-fund', '--engine-strict=false', '--loglevel=error']
  execFileSync('npm', ['ci', `--prefix=${project}`, `--cpu=${arch}`, '--os=linux', '--libc=glibc', ...flags], { stdio: ['ignore', 2, 2] })
  return project
}

/** Copies the files that are not for other systems. @returns the content of each binary by its path */
function copy(files: Map<string, string>): Map<string, Buffer> {
  const binaries = new Map<string, Buffer>()
  for (const [path, source] of files) {
    const content = readFileSync(source)
    if (isForeign(path, content, { arch, usesGlibc: true })) continue
    if (isElf(content)) binaries.set(path, content)
    mkdirSync(dirname(join(runtime, path)), { recursive: true })
    writeFileSync(join(runtime, path), content, { mode: statSync(source).mode })
  }
  return binaries
}

function writeNotices(files: Map<string, string>): void {
  const { text, unlicensed } = thirdPartyNotices(root, files)
  if (unlicensed.length > 0) throw new Error(`no license text was found for ${unlicensed.join(', ')}; see licenses/README.md`)
  writeFileSync(join(folder, 'share', NOTICES_FILE), text)
}

/** A node would otherwise add this file to the installation. pip would not know it, and so would keep it through an upgrade. */
function writeSandboxAssets(): void {
  const assets = pathToFileURL(join(runtime, 'dist', 'actors', 'sandbox', 'assets.js')).href
  const program = `await (await import(${JSON.stringify(assets)})).writeAssets(process.argv[1])`
  const esbuild = join(root, 'node_modules', '@esbuild', `linux-${process.arch}`, 'bin', 'esbuild')
  runNode(['--input-type=module', '--eval', program, mkdtempSync(join(folder, 'assets-'))], {
    ...process.env,
    ESBUILD_BINARY_PATH: esbuild
  })
  if (!existsSync(join(runtime, 'build', 'packed', 'sandbox.json'))) throw new Error("the sandbox's code was not stored with the bundles")
}
