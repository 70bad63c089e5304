// `npm run test:image [-- --base IMAGE] [--wheels DIR] [--folder DIR] [--prepare-only | --prepared]`: builds the CPU variant of
// deploy/Containerfile with Buildah, from a new wheel or those of --wheels, and trains on two containers of it. It must run as root.
// Without --base, it needs no image registry: debootstrap makes a Debian system, and micromamba installs Python where the
// official Python image has it.
import assert from 'node:assert/strict'
import { type ChildProcess, execFile, execFileSync, spawn } from 'node:child_process'
import { once } from 'node:events'
import { copyFileSync, cpSync, existsSync, mkdirSync, mkdtempSync, readFileSync, realpathSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { createInterface } from 'node:readline'
import { parseArgs, promisify } from 'node:util'
import { archNamed, PROCESSORS } from './release/toolchain.ts'
import { buildWheel } from './release/wheel.ts'
import { fail, PHASE_OPTIONS, root } from './steps.ts'

const IMAGE = 'localhost/gradmesh'
const BUILD_TIMEOUT_MS = 30 * 60_000
const RUN_TIMEOUT_MS = 5 * 60_000
/** Guessing scores 0.1. */
const MIN_ACCURACY = 0.5
/** These work without cgroups and without a container runtime, and therefore inside other containers too. */
const ISOLATION = ['--isolation=chroot', '--network=host']

const string = { type: 'string' } as const
const { values } = parseArgs({ options: { base: string, wheels: string, folder: string, ...PHASE_OPTIONS } })
if (process.getuid?.() !== 0) fail('the image check needs root, buildah, debootstrap and micromamba; run it with sudo')
// `--folder` keeps the base system and the image for the next run, and the caller removes it.
const scratch = values.folder === undefined ? mkdtempSync(join(tmpdir(), 'gm-image-')) : resolve(values.folder)
const storage = [`--root=${join(scratch, 'storage')}`, `--runroot=${join(scratch, 'run')}`, '--storage-driver=vfs']
mkdirSync(scratch, { recursive: true })
try {
  if (!values.prepared) await build(values.base ?? (await makeBase()))
  if (!values['prepare-only']) await check()
} finally {
  if (values.folder === undefined) rmSync(scratch, { recursive: true, force: true })
}

function report(text: string): void {
  console.log(`${text} (${Math.round(process.uptime())} s)`)
}

/** Returns what Buildah printed. If it fails, the error holds its output. */
async function buildah(...args: string[]): Promise<string> {
  return (await promisify(execFile)('buildah', [...storage, ...args], { timeout: RUN_TIMEOUT_MS })).stdout.trim()
}

function runVisibly(command: string, ...args: string[]): void {
  execFileSync(command, args, { stdio: 'inherit', timeout: BUILD_TIMEOUT_MS })
}

/** Makes a substitute for the official Python image, and returns its name. */
async function makeBase(): Promise<string> {
  const system = join(scratch, 'base')
  if (!existsSync(join(system, 'etc/debian_version')) || existsSync(join(system, 'debootstrap'))) {
    runVisibly('debootstrap', '--variant=minbase', 'bookworm', system)
  }
  if (!existsSync(join(system, 'usr/local/bin/python3'))) {
    const flags = ['--yes', '--quiet', '--always-copy', '--override-channels', '--channel=conda-forge', '--relocate-prefix=/usr/local']
    rmSync(join(system, 'usr/local'), { recursive: true })
    runVisibly('micromamba', 'create', ...flags, `--prefix=${join(system, 'usr/local')}`, 'python=3.15')
  }
  const container = await buildah('from', 'scratch')
  await buildah('add', container, system, '/')
  await buildah('config', '--env=PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin', container)
  // If pip needs a private certificate authority on this machine, it needs it in the image too.
  const authorities = process.env['PIP_CERT']
  if (authorities) {
    await buildah('copy', '--chmod=644', container, realpathSync(authorities), '/etc/extra-ca.pem')
    await buildah('config', '--env=PIP_CERT=/etc/extra-ca.pem', container)
  }
  await buildah('commit', '--rm', container, 'localhost/python')
  report('made the base image')
  return 'localhost/python'
}

async function build(base: string): Promise<void> {
  const context = join(scratch, 'context')
  const wheels = join(context, 'build', 'wheels')
  if (values.wheels === undefined) buildWheel(PROCESSORS[archNamed(process.arch)].machine, wheels)
  else cpSync(values.wheels, wheels, { recursive: true })
  copyFileSync(join(root, '.dockerignore'), join(context, '.dockerignore'))
  const options = [`--build-arg=PYTHON_IMAGE=${base}`, `--tag=${IMAGE}`, `--file=${join(root, 'deploy', 'Containerfile')}`]
  runVisibly('buildah', ...storage, 'build', ...ISOLATION, ...options, context)
  report('built the image')
}

async function check(): Promise<void> {
  const { config } = JSON.parse(await buildah('inspect', '--type=image', IMAGE)).OCIv1
  assert.deepEqual([config.Entrypoint, config.Cmd, config.User], [['mesh'], ['join'], '10001:10001'])

  const containers = [await buildah('from', '--pull-never', IMAGE), await buildah('from', '--pull-never', IMAGE)] as const
  const [first, second] = containers
  const keys = mkdtempSync(join(scratch, 'keys-'))
  const inside = (container: string, ...command: string[]) => ['run', ...ISOLATION, `--volume=${keys}:/run/keys`, container, ...command]
  const run = (...command: string[]) => buildah(...inside(first, ...command))
  const nodes: ChildProcess[] = []
  /** Starts a node, and returns its first record and the id of its process, which chroot isolation leaves visible. */
  const startNode = async (container: string, ...flags: string[]) => {
    const command = ['mesh', 'join', '--key=/run/keys/mesh.key', '--cpus=1', '--no-mdns', '--listen=/ip4/127.0.0.1/tcp/0', '--json']
    const args = inside(container, 'sh', '-c', 'echo $$ && exec "$@"', 'sh', ...command, ...flags)
    const child = spawn('buildah', [...storage, ...args], { stdio: ['ignore', 'pipe', 'inherit'], timeout: RUN_TIMEOUT_MS })
    nodes.push(child)
    const exit = once(child, 'exit')
    const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]()
    const pid = Number((await lines.next()).value)
    const { value, done } = await lines.next()
    assert.ok(!done, 'the node ended before it was ready')
    return { pid, exit, joined: JSON.parse(value) as { addresses: string[]; stateDir: string; peer: string } }
  }
  try {
    execFileSync('chown', ['10001', keys])
    assert.equal(await run('id', '-u'), '10001')
    assert.equal(await run('find', '/opt/gradmesh', '-writable'), '', "the image's user can change the program")
    await assert.rejects(run('sh', '-c', 'command -v g++'), 'the image contains the compiler')
    const doctor = await run('mesh', 'doctor')
    assert.match(doctor, /addon: kernels/)
    await run('python', '-c', 'from gradmesh import connect')
    await run('grep', '--quiet', '^onnxruntime-node ', '/opt/gradmesh/share/gradmesh/THIRD-PARTY-NOTICES.txt')
    report('the image has an unprivileged user, the addon and the Python package')

    await run('mesh', 'key', 'new', '/run/keys/mesh.key')
    const one = await startNode(first)
    const two = await startNode(second, `--peer=${one.joined.addresses[0]}`)
    assert.equal(one.joined.stateDir, '/var/lib/gradmesh/node')
    assert.match(readFileSync(`/proc/${one.pid}/status`, 'utf8'), /^Uid:\t10001\t/m)
    const job = ['--model=lenet', '--data=digits?train=1000&test=200', '--trainers=2', '--wait', '--epochs=2', '--batch=16', '--lr=0.02']
    const result = JSON.parse((await run('mesh', 'train', ...job, '--out=runs/first', '--json')).split('\n').at(-1) as string)
    assert.ok(result.accuracy >= MIN_ACCURACY, `the accuracy is below ${MIN_ACCURACY}: ${JSON.stringify(result)}`)
    await run('test', '-s', '/var/lib/gradmesh/runs/first/model.onnx')
    report(`two containers trained a model to an accuracy of ${result.accuracy}`)

    for (const { pid, exit } of [two, one]) {
      process.kill(pid, 'SIGTERM')
      assert.deepEqual(await exit, [0, null])
    }
    report('SIGTERM stopped both nodes with exit code 0')
  } finally {
    for (const node of nodes) node.kill()
    await buildah('rm', ...containers)
    rmSync(keys, { recursive: true, force: true })
  }
}
