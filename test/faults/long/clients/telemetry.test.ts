// starts processes
// ONNX Runtime stores a device id in the home folder as soon as its telemetry starts. Every program here runs in a network namespace that
// has only loopback, so nothing can be sent even when telemetry is on.
import { execFile } from 'node:child_process'
import { globSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { arenasAvailable } from '../../../../native/index.ts'
import { networkUnavailable } from '../../../hosts/index.ts'

t.setTimeout(600_000)
const skip = networkUnavailable()
const root = join(import.meta.dirname, '../../../..')
const launcher = join(root, 'cli', 'launcher.mjs')
const DATA = 'digits?train=128&test=32'
const NO_ADDON = { GRADMESH_NATIVE: 'off' }

const TRAIN = `
  import { embed } from ${JSON.stringify(join(root, 'index.ts'))}
  const mesh = await embed({ trainers: 1 })
  try {
    const { job } = await mesh.submit({
      model: 'mlp', data: '${DATA}', strategy: 'allreduce', trainers: 1, epochs: 1, batch: 32, lr: 0.02, seed: 1,
      optimizer: { name: 'sgd' }, schedule: { policy: 'fixed' }, onSplit: 'wait', wait: false, logEvery: 20, scaleLr: false
    })
    for await (const event of mesh.follow(job)) if (event.type === 'evaluation') console.log('test accuracy', event.accuracy)
  } finally {
    await mesh.close()
  }`
const SESSION = `
  import { runSession } from ${JSON.stringify(join(root, 'training/engines/probe.ts'))}
  await runSession('cpu')
  console.log('a session ran')`
/** Runs the named file in a worker thread that does not inherit the variable. The main thread does not import gradmesh. */
const IN_WORKER = `
  import { Worker } from 'node:worker_threads'
  new Worker('./' + process.argv[2], { env: { ...process.env, ORT_DISABLE_TELEMETRY: '' } })`

/** Runs Node with an empty home folder. The environment is minimal because ONNX Runtime also turns telemetry off if it sees `CI`. */
async function runIsolated(t: Test, args: string[], variables: Record<string, string> = {}) {
  const home = mkdtempSync(join(tmpdir(), 'gm-home-'))
  t.teardown(() => rmSync(home, { recursive: true, force: true }))
  for (const [name, text] of Object.entries({ train: TRAIN, session: SESSION, worker: IN_WORKER }))
    writeFileSync(join(home, `${name}.mjs`), text)
  const command = ['--net', 'sh', '-c', 'ip link set lo up && exec "$@"', 'sh', process.execPath, ...args]
  const env = { PATH: process.env.PATH, HOME: home, NODE_COMPILE_CACHE: process.env.NODE_COMPILE_CACHE, ...variables }
  const { promise, resolve } = Promise.withResolvers<{ failed: boolean; output: string }>()
  execFile('unshare', command, { cwd: home, env, timeout: 240_000 }, (error, stdout, stderr) =>
    resolve({ failed: error !== null, output: stdout + stderr })
  )
  return { ...(await promise), telemetry: globSync('.cache/Microsoft', { cwd: home }).length > 0 }
}

t.test('a user who sets ORT_DISABLE_TELEMETRY=0 gets telemetry, which shows that these tests can detect it', { skip }, async t => {
  t.match(await runIsolated(t, ['session.mjs'], { ORT_DISABLE_TELEMETRY: '0' }), { failed: false, telemetry: true })
  t.match(await runIsolated(t, ['worker.mjs', 'session.mjs'], { ORT_DISABLE_TELEMETRY: '0' }), { failed: false, telemetry: true })
})

t.test('an empty ORT_DISABLE_TELEMETRY counts as unset', { skip }, async t => {
  t.match(await runIsolated(t, ['session.mjs'], { ORT_DISABLE_TELEMETRY: '' }), { failed: false, telemetry: false })
})

t.test('mesh train has no telemetry', { skip }, async t => {
  const args = [launcher, 'train', '--model', 'mlp', '--data', DATA, '--epochs', '1', '--trainers', '2']
  t.match(await runIsolated(t, args), { failed: false, output: /test accuracy/, telemetry: false })
})

t.test('mesh compare, whose sessions run in worker threads, has no telemetry even without the addon', { skip }, async t => {
  const runs = ['--strategy', 'allreduce', '--delay', 'constant', '--seeds', '1', '--trainers', '2', '--samples', '128', '--batch', '16']
  const result = await runIsolated(t, [launcher, 'compare', '--no-baselines', '--model', 'mlp', '--data', DATA, ...runs], NO_ADDON)
  t.match(result, { failed: false, output: /report\.html/, telemetry: false })
})

t.test('the library has no telemetry even without the addon', { skip }, async t => {
  t.match(await runIsolated(t, ['train.mjs'], NO_ADDON), { failed: false, output: /test accuracy/, telemetry: false })
})

t.test('the library has no telemetry in a worker thread', { skip: skip ?? (!arenasAvailable && 'the addon is not built') }, async t => {
  t.match(await runIsolated(t, ['worker.mjs', 'train.mjs']), { failed: false, output: /test accuracy/, telemetry: false })
})

t.test('a worker thread without the addon creates sessions only if the process has the variable', { skip }, async t => {
  const args = ['worker.mjs', 'session.mjs']
  t.match(await runIsolated(t, args, NO_ADDON), {
    failed: true,
    output: /start the process with ORT_DISABLE_TELEMETRY=1/,
    telemetry: false
  })
  t.match(await runIsolated(t, args, { ...NO_ADDON, ORT_DISABLE_TELEMETRY: '1' }), {
    failed: false,
    output: /a session ran/,
    telemetry: false
  })
})
