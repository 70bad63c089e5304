// `npm run test:install [-- tarball|git]`: installs the working tree into two empty projects outside the checkout, once from the tarball
// and once from a git URL. In each project it type-checks a program that uses the package, and trains a model with that program and with
// the command. In the first project it also follows docs/research/plugins.md.
import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import { mkdirSync, mkdtempSync, readFileSync, rmSync, statSync, symlinkSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { delimiter, join, resolve } from 'node:path'
import { parseArgs, promisify } from 'node:util'
import { findCompiler } from '../native/build.mjs'
import { packageEntries } from './entries.ts'
import { requestDashboard, withNode } from './release/installed-node.ts'
import { fail, PHASE_OPTIONS, root, tsc } from './steps.ts'
import { commitWorkingTree } from './working-tree.ts'

const COMMAND_TIMEOUT_MS = 60 * 60_000
const DATA = 'digits?train=1000&test=200'
/** Guessing scores 0.1. */
const MIN_ACCURACY = 0.5

/** Every module that the package exports must compile and load. */
const ALL_MODULES = packageEntries().map(({ name }, i) => `export * as module${i} from '${name}'`)
const CONSUMER = `
${ALL_MODULES.join('\n')}
import { actor, embed, type JobSpec } from 'gradmesh'

export const Counter = actor('counter', { create: () => ({ n: 0 }), calls: { add: ({ state }, by: number) => (state.n += by) } })

// @ts-expect-error This compiles only if the package's types have decayed to any.
export const wrong: JobSpec['epochs'] = 'two'

const mesh = await embed({ trainers: 1 })
try {
  const { job } = await mesh.submit({
    model: 'lenet', data: '${DATA}', strategy: 'allreduce', trainers: 1, epochs: 2, batch: 32, lr: 0.02, seed: 1,
    optimizer: { name: 'sgd', momentum: 0.9 }, schedule: { policy: 'fixed' }, onSplit: 'wait', wait: false, logEvery: 20, scaleLr: false
  })
  for await (const event of mesh.follow(job)) console.log(JSON.stringify(event))
} finally {
  await mesh.close()
}
`

const sources: Record<string, () => Promise<string>> = { tarball: packTarball, git: () => commitWorkingTree(scratch) }
// `--folder` names where the projects go. The two phases need it to find each other's work, and the caller removes it.
const { values, positionals } = parseArgs({ allowPositionals: true, options: { folder: { type: 'string' }, ...PHASE_OPTIONS } })
const names = positionals.length > 0 ? positionals : Object.keys(sources)
if (!names.every(name => Object.hasOwn(sources, name)))
  fail(`cannot install from ${names.join(' ')}; give tarball, git, or nothing for both`)

const scratch = values.folder === undefined ? mkdtempSync(join(tmpdir(), 'gm-install-')) : resolve(values.folder)
const env = userEnvironment()
const checks = await Promise.allSettled(names.map(name => check(name, sources[name]!)))
if (values.folder === undefined) rmSync(scratch, { recursive: true, force: true })
for (const result of checks) {
  if (result.status === 'fulfilled') continue
  console.error(result.reason)
  process.exitCode = 1
}

/** Returns an environment that has this Node, but none of the checkout's commands and none of the current npm configuration. */
function userEnvironment(): NodeJS.ProcessEnv {
  if (!values.prepared) {
    mkdirSync(join(scratch, 'bin'), { recursive: true })
    symlinkSync(process.execPath, join(scratch, 'bin', 'node'))
    writeFileSync(join(scratch, 'npmrc'), '')
  }
  const path = (process.env['PATH'] ?? '').split(delimiter).filter(folder => !folder.includes('node_modules'))
  return {
    ...Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^(npm_|INIT_CWD$|GIT_(DIR|WORK_TREE|INDEX_FILE)$)/.test(name))),
    PATH: [join(scratch, 'bin'), ...path].join(delimiter),
    XDG_STATE_HOME: join(scratch, 'state'),
    NPM_CONFIG_USERCONFIG: join(scratch, 'npmrc'),
    // The installed packages reuse this checkout's object files wherever their C++ sources are the same.
    GRADMESH_BUILD_CACHE: join(root, 'build', 'native', 'objects'),
    // Otherwise ONNX Runtime's installer downloads the CUDA provider.
    ONNXRUNTIME_NODE_INSTALL: 'skip',
    // The clone that npm makes needs the same packages as this checkout, so they are usually in the cache.
    npm_config_prefer_offline: 'true',
    // npm also applies this limit, which is five minutes by default, to `git clone`. On a busy machine, that may take longer.
    npm_config_fetch_timeout: String(COMMAND_TIMEOUT_MS),
    // npm 12 needs both permissions.
    npm_config_allow_git: 'all',
    npm_config_dangerously_allow_all_scripts: 'true'
  }
}

/** Returns what the command printed. If the command fails, the error holds its output. */
async function run(cwd: string, command: string, ...args: string[]): Promise<string> {
  return (await promisify(execFile)(command, args, { cwd, env, timeout: COMMAND_TIMEOUT_MS, maxBuffer: 2 ** 26 })).stdout
}

async function packTarball(): Promise<string> {
  const output = await run(root, 'npm', 'pack', '--loglevel=error', '--pack-destination', scratch)
  return join(scratch, output.trim().split('\n').at(-1)!)
}

async function check(name: string, source: () => Promise<string>): Promise<void> {
  const report = (text: string) => console.log(`${name}: ${text} (${Math.round(process.uptime())} s)`)
  const project = join(scratch, name)
  if (!values.prepared) await install(project, source, report)
  if (values['prepare-only']) return
  await train(project, report)
  if (name === names[0]) await followPluginGuide(project, report)
}

async function install(project: string, source: () => Promise<string>, report: (text: string) => void): Promise<void> {
  mkdirSync(project)
  writeFileSync(join(project, 'package.json'), JSON.stringify({ name: 'consumer', private: true, type: 'module' }))
  await run(project, 'npm', 'install', '--no-audit', '--no-fund', await source())
  report('installed')

  writeFileSync(join(project, 'consumer.ts'), CONSUMER)
  await run(project, 'node', join(root, 'node_modules', tsc), '--strict', '--module', 'nodenext', '--target', 'es2022', 'consumer.ts')
  report('a consumer compiles with --strict and without skipLibCheck')
}

async function train(project: string, report: (text: string) => void): Promise<void> {
  assertLearned(await run(project, 'node', 'consumer.js'))
  report('the library trained a model')

  const mesh = join(project, 'node_modules', '.bin', 'mesh')
  const options = ['--model', 'lenet', '--data', DATA, '--trainers', '2', '--epochs', '2', '--batch', '16', '--lr', '0.02']
  assertLearned(await run(project, mesh, 'train', ...options, '--out', 'run', '--json'))
  assert.ok(statSync(join(project, 'run', 'model.onnx')).size > 0)
  report('the command trained a model')

  await withNode({ env, project, mesh }, [], requestDashboard)
  report('a node served the dashboard')

  if (findCompiler() === undefined || env['GRADMESH_NATIVE'] === 'off') return
  assert.match(await run(project, mesh, 'doctor'), /addon: kernels/)
  report('the native addon was built')
}

/** Saves the files of the guide and runs its commands as they are written. */
async function followPluginGuide(project: string, report: (text: string) => void): Promise<void> {
  const page = readFileSync(join(project, 'node_modules', 'gradmesh', 'docs', 'research', 'plugins.md'), 'utf8')
  for (const [, untested, language, file, code] of page.matchAll(/^(<!-- not tested: .*\n)?```(\w+)(?: title="(.+)")?\n([\s\S]*?)^```/gm)) {
    if (file !== undefined) {
      writeFileSync(join(project, file), code)
    } else if (language === 'sh' && untested === undefined) await run(project, 'sh', '-ec', code)
  }
  const study = readFileSync(join(project, 'runs', 'study', 'report.html'), 'utf8')
  for (const strategy of ['mine', 'allreduce', 'gossip']) assert.match(study, new RegExp(`<t[dh][^>]*>[^<]*\\b${strategy}\\b`))
  report('the guide to plug-ins led to a report')
}

/** @param output - a job's events as JSON lines */
function assertLearned(output: string): void {
  const events = output
    .trim()
    .split('\n')
    .map(line => JSON.parse(line) as { type: string; accuracy?: number })
  const accuracy = events.findLast(event => event.type === 'evaluation')?.accuracy ?? 0
  assert.ok(accuracy >= MIN_ACCURACY, `the test accuracy is ${accuracy}, which is below ${MIN_ACCURACY}:\n${output}`)
}
