// `npm run test:rdma [-- --require] [--minutes 12]` first runs the channel tests and two trainers over UCX's TCP and shared-memory
// transports. It then boots a virtual machine with Soft-RoCE, which mounts this tree read-only and runs test/rdma/inside.ts over software
// verbs. If QEMU is missing and cannot be installed, the script reports that it was skipped; with --require it then exits with code 3.
// --without-machine runs only the first part, which needs nothing but UCX. --script PYTHON runs only a PyTorch script, in the machine.
//
// The suite covers wrong tokens and keys, aborted links, two rails, and the removal of the device during training. GRADMESH_UCX_LIBRARY
// names another libucp.so.0, which must not be under /tmp. All of it has run with UCX 1.13.1 and 1.22.0, the transfers over verbs with
// 1.14.1 and 1.16.0, and the channel tests over TCP with 1.12.1.
import { spawnSync } from 'node:child_process'
import { existsSync, mkdirSync, readdirSync, readFileSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { findCompiler, flagsOf } from '../native/build.mjs'
import { boot, type Kernel } from '../test/rdma/machine.ts'
import { PHASE_OPTIONS, root } from './steps.ts'
import { runDespiteUcx } from './ucx.ts'

const { values } = parseArgs({
  options: {
    require: { type: 'boolean', default: false },
    'without-machine': { type: 'boolean', default: false },
    script: { type: 'string' },
    minutes: { type: 'string', default: '12' },
    ...PHASE_OPTIONS
  }
})

const packages = ['qemu-system-x86', 'busybox-static', 'libucx-dev', 'rdma-core', 'ibverbs-providers', 'ibverbs-utils', 'iproute2']
const cache = join(root, 'build', 'rdma')

function skip(why: string): never {
  console.log(`test:rdma was skipped, so RDMA is untested: ${why}`)
  process.exit(values.require ? 3 : 0)
}

function fail(why: string): never {
  console.log(`test:rdma failed: ${why}`)
  process.exit(1)
}

/** Returns the command's output. If the command fails, it returns an error with the last line of its stderr. */
function run(command: string, args: string[], cwd?: string): string | Error {
  const env = { ...process.env, DEBIAN_FRONTEND: 'noninteractive' }
  const { status, stdout, stderr, error } = spawnSync(command, args, { cwd, encoding: 'utf8', env })
  if (status === 0) return stdout
  return error ?? new Error(stderr.trim().split('\n').at(-1))
}

/** Tries up to three times, because package mirrors sometimes fail briefly. */
function withRetries(what: string, attempt: () => string | Error): string {
  for (let tries = 1; ; tries++) {
    const result = attempt()
    if (typeof result === 'string') return result
    if (tries === 3) skip(`apt-get cannot ${what}: ${result.message}`)
    console.log(`apt-get cannot ${what} (try ${tries} of 3): ${result.message}`)
    spawnSync('sleep', [String(tries * 5)])
  }
}

function install(): void {
  const missing = packages.filter(name => run('dpkg-query', ['-W', '-f', '$' + '{db:Status-Status}', name]) !== 'installed')
  if (missing.length === 0) return
  const names = missing.join(' ')
  const sudo = process.getuid?.() === 0 ? [] : ['sudo', '-n']
  if (sudo.length > 0 && run('sudo', ['-n', 'true']) instanceof Error) skip(`it needs root or sudo; as root, run: apt-get install ${names}`)
  console.log(`installing ${names}`)
  const apt = (...args: string[]) => {
    const [command, ...rest] = [...sudo, 'apt-get', ...args]
    return run(command!, rest)
  }
  withRetries(`install ${names}`, () => {
    apt('update', '-qq')
    return apt('install', '-y', '-qq', '--no-install-recommends', ...missing)
  })
}

/** Unpacks Debian's kernel into the build folder without installing it. */
function kernel(): Kernel {
  const there = () => existsSync(join(cache, 'lib/modules')) && readdirSync(join(cache, 'lib/modules'))[0]
  if (!there()) {
    const known = run('apt-cache', ['depends', 'linux-image-amd64'])
    const name = typeof known === 'string' && /Depends: (linux-image-\d\S+)/.exec(known)?.[1]
    if (!name) skip('apt-get cannot find the package linux-image-amd64')
    mkdirSync(cache, { recursive: true })
    console.log(`unpacking ${name}, without installing it`)
    withRetries(`download ${name}`, () => run('apt-get', ['download', '-qq', name], cache))
    const file = join(cache, readdirSync(cache).find(entry => entry.startsWith(name) && entry.endsWith('.deb'))!)
    const unpacked = run('dpkg-deb', ['-x', file, cache])
    rmSync(file)
    if (unpacked instanceof Error) fail(`${name} cannot be unpacked: ${unpacked.message}`)
  }
  const version = there()
  if (!version) skip('the package linux-image-amd64 contains no kernel')
  return { version, image: join(cache, 'boot', `vmlinuz-${version}`), modules: join(cache, 'lib/modules', version) }
}

/** Builds the addon and its test harness (test/native/drivers), and bundles the tests, because an emulated CPU loads modules slowly. */
function build(): void {
  const compiler = findCompiler()
  if (compiler === undefined) skip('there is no C++ compiler; apt-get install g++')
  const sources = ['worker.cc', 'endpoint.cc'].map(name => join(root, 'native/src/ucx', name))
  const flags = [...flagsOf('ucx.cc'), ...compiler.extra, `-I${join(root, 'native/src')}`]
  const driver = join(root, 'test/native/drivers/ucx.cc')
  const programs = join(cache, 'programs')
  rmSync(programs, { recursive: true, force: true })
  const bundle = ['inside', 'channel', 'rails', 'far', 'trainer'].map(name => `test/rdma/${name}`)
  for (const [command, ...args] of [
    [process.execPath, join(root, 'native/build.mjs')],
    [compiler.command, ...flags, driver, ...sources, '-ldl', '-o', join(cache, 'driver')],
    // The command cannot write its own bundles in the machine.
    [process.execPath, join(root, 'scripts/setup.mjs')],
    [process.execPath, join(root, 'cli/bundle.mjs'), programs, ...bundle]
  ] as [string, ...string[]][]) {
    const built = run(command, args)
    if (built instanceof Error) fail(`${args.at(-1)} cannot be built: ${built.message}`)
  }
}

/** Runs the tests that also work outside the virtual machine, over a UCX transport that needs no device. */
async function testOver(transport: string, settings: NodeJS.ProcessEnv): Promise<void> {
  const env = { ...process.env, UCX_NET_DEVICES: 'lo', TAP_TIMEOUT: '300', ...settings }
  for (const [name, subject] of Object.entries({ channel: 'the channel', packing: 'packed gradients', outside: 'two trainers' })) {
    console.log(`== ${subject} over UCX's ${transport}`)
    const ended = await runDespiteUcx(process.execPath, [`test/rdma/${name}.ts`], { cwd: root, env })
    if (ended !== 0) fail(`test/rdma/${name}.ts exited with ${ended} over UCX's ${transport}`)
  }
}

/** Endpoints connect over TCP, and UCX moves them to shared memory if that supports error reporting. Only its log shows whether it did. */
async function testOverSharedMemory(): Promise<void> {
  const logs = join(cache, 'logs')
  rmSync(logs, { recursive: true, force: true })
  mkdirSync(logs, { recursive: true })
  await testOver('shared memory', {
    GRADMESH_TEST_UCX_TLS: 'posix,tcp',
    UCX_CM_USE_ALL_DEVICES: 'y',
    UCX_MM_ERROR_HANDLING: 'y',
    UCX_LOG_LEVEL: 'info',
    UCX_LOG_FILE: join(logs, '%p')
  })
  const stayed = readdirSync(logs).filter(name => !/ am\(posix\/memory/.test(readFileSync(join(logs, name), 'utf8')))
  if (stayed.length > 0) fail(`UCX did not use shared memory: see ${join(logs, stayed[0]!)}`)
}

if (values['without-machine']) {
  await testOver('TCP', { GRADMESH_TEST_UCX_TLS: 'tcp' })
  await testOverSharedMemory()
  process.exit(0)
}
if (process.platform !== 'linux' || process.arch !== 'x64') skip('it needs Linux on x86-64')
if (run('dpkg-deb', ['--version']) instanceof Error || run('apt-get', ['--version']) instanceof Error)
  skip('it needs apt-get (Debian or Ubuntu)')
install()
const linux = kernel()
if (!values.prepared) build()
if (values['prepare-only']) process.exit(0)
if (values.script === undefined) {
  await testOver('TCP', { GRADMESH_TEST_UCX_TLS: 'tcp' })
  await testOverSharedMemory()
}
console.log(`== the virtual machine: Linux ${linux.version} on an emulated processor, at most ${values.minutes} minutes`)
const problem = await boot(linux, root, join(cache, 'initramfs'), Number(values.minutes) * 60_000, values.script)
if (problem !== undefined) fail(problem)
console.log('test:rdma passed')
