// starts processes
// Reads what gradmesh has logged back with TensorBoard's own reader and from a real MLflow server.
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { readdirSync, readFileSync } from 'node:fs'
import { type AddressInfo, createServer } from 'node:net'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { RunFolder } from '../../../../library/run-folder.ts'
import type { JobEvent } from '../../../../node/service-types.ts'
import { Cluster, ended, jsonLines, spec, until } from '../../../processes/cluster.ts'
import { findToolsPython, runPython } from '../../support/programs.ts'

const { path: python, skip } = findToolsPython('tensorboard', 'mlflow')
const START_TIMEOUT_MS = 300_000
t.setTimeout(900_000)

/** Loads a folder as TensorBoard's server does. The server of TensorBoard 2.20 itself does not start with a current setuptools. */
const READ_CURVES = `
import json, sys
from tensorboard.backend.event_processing.plugin_event_multiplexer import EventMultiplexer
from tensorboard.util.tensor_util import make_ndarray
runs = EventMultiplexer(tensor_size_guidance={'scalars': 0}).AddRunsFromDirectory(sys.argv[1]).Reload()
curve = lambda run, tag: [[point.step, json.dumps(make_ndarray(point.tensor_proto).item())] for point in runs.Tensors(run, tag)]
print(json.dumps({f'{run} {tag}': curve(run, tag) for run, tags in runs.PluginRunToTagToContent('scalars').items() for tag in tags}))
`

/** Starts a Python server on a free port of the loopback interface, and returns its URL once it answers. */
async function serve(t: Test, cwd: string, args: string[]): Promise<string> {
  const probe = createServer().listen(0, '127.0.0.1')
  await once(probe, 'listening')
  const { port } = probe.address() as AddressInfo
  await once(probe.close(), 'close')
  const env = { PATH: process.env.PATH, HOME: cwd, MLFLOW_DISABLE_TELEMETRY: 'true', MLFLOW_SERVER_ENABLE_JOB_EXECUTION: 'false' }
  const address = ['--host', '127.0.0.1', '--port', String(port)]
  // The server starts further processes, so it gets a process group that can be ended as a whole.
  const child = spawn(python, ['-m', ...args, ...address], { cwd, env, detached: true, stdio: ['ignore', 'ignore', 'pipe'] })
  let errors = ''
  child.stderr.on('data', chunk => (errors += chunk))
  t.teardown(() => void (child.exitCode === null && process.kill(-child.pid!, 'SIGKILL')))
  const url = `http://127.0.0.1:${port}`
  const answers = async () => {
    if (child.exitCode !== null) throw new Error(`${args[0]} ended: ${errors}`)
    // The connection is refused until the server listens.
    return await fetch(url).then(
      () => true,
      () => false
    )
  }
  await until(`${args[0]} to start`, answers, START_TIMEOUT_MS)
  return url
}

/** Writes a job that reports `losses` from step `first` on into a run folder. */
function writeJob(folder: RunFolder, job: string, first: number, losses: number[], time: number): void {
  folder.begin({ job, spec: spec() }, new Date(time))
  const fields = { job, trainer: 'a', rank: 0, epoch: 0, samples: 0, samplesPerSecond: 1, bytesSent: 0, computeMs: 1, exchangeMs: 1, time }
  for (const [i, loss] of losses.entries()) folder.append({ type: 'metrics', ...fields, step: first + i, loss })
  folder.append({ type: 'state', job, state: 'stopped' })
  folder.close()
}

t.test('TensorBoard and MLflow show the runs', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const { folder } = cluster
  const store = ['--backend-store-uri', 'sqlite:///mlflow.db', '--artifacts-destination', 'artifacts']
  const [mlflow] = await Promise.all([serve(t, folder, ['mlflow', 'server', '--workers', '1', ...store]), cluster.join('node')])
  const get = async (url: string) => JSON.parse(await (await fetch(url)).text())
  const mesh = async (...args: string[]) => {
    const env = { MLFLOW_EXPERIMENT_NAME: 'digits & more' }
    const { child, output } = cluster.command([...args, '--json', '--node', join(folder, 'node')], env)
    await ended(child)
    t.equal(child.exitCode, 0, `mesh ${args[0]} succeeds`, { output: output() })
    return jsonLines(output())
  }
  const runs = join(folder, 'runs')
  const out = join(runs, 'trained')
  const settings = ['--model', 'mlp?hidden=16', '--data', 'digits?train=200&test=50', '--log-every', '2']
  const first = await mesh('train', ...settings, '--epochs', '1', '--out', out, '--mlflow', mlflow)
  const second = await mesh('train', '--resume', out, '--epochs', '2', '--mlflow', 'http://127.0.0.1:0')
  const { job, accuracy } = first.find(({ type }) => type === 'result')
  await mesh('fetch', job, '--out', join(runs, 'fetched'))
  const losses = (events: JobEvent[]) => events.flatMap(event => (event.type === 'metrics' ? [[event.step, event.loss]] : []))
  const warnings = (events: { type: string; message: string }[]) => events.filter(e => e.type === 'warning' && /MLflow/.test(e.message))

  await t.test('MLflow has the parameters, the metrics and the model', async t => {
    t.same(warnings(first), [])
    t.equal(warnings(second).length, 1, 'a server that is down causes one warning')
    const api = `${mlflow}/api/2.0/mlflow`
    const { experiment } = await get(`${api}/experiments/get-by-name?experiment_name=${encodeURIComponent('digits & more')}`)
    const search = { method: 'POST', headers: { 'content-type': 'application/json' } }
    const found = await fetch(`${api}/runs/search`, { ...search, body: JSON.stringify({ experiment_ids: [experiment.experiment_id] }) })
    const [{ info, data }, ...others] = JSON.parse(await found.text()).runs
    const byKey = (list: { key: string; value: unknown }[]) => Object.fromEntries(list.map(({ key, value }) => [key, value]))
    t.same(others, [])
    t.equal(info.status, 'FINISHED')
    t.has(byKey(data.params), { model: 'mlp?hidden=16', epochs: '1', 'optimizer.momentum': '0.9' })
    t.equal(byKey(data.tags)['gradmesh.job'], job)
    t.equal(byKey(data.metrics)['test/accuracy'], accuracy)
    const { metrics } = await get(`${api}/metrics/get-history?run_id=${info.run_id}&metric_key=train/loss&max_results=100`)
    t.same(
      metrics.map(({ step, value }: { step: number; value: number }) => [step, value]),
      losses(first)
    )
    const model = await fetch(`${mlflow}/get-artifact?run_id=${info.run_id}&path=model/model.onnx`)
    t.ok(Buffer.from(await model.arrayBuffer()).equals(readFileSync(join(runs, 'fetched', 'model.onnx'))))
  })

  // This run is resumed from step 2 after it has reached step 4, and its second job is then fetched again.
  const rewound = join(runs, 'rewound')
  writeJob(RunFolder.create(rewound), 'z', 1, [1, Number.NaN, 3, 4], 1.7e12)
  writeJob(RunFolder.resume(rewound), 'a', 3, [30], 1.8e12)
  writeJob(RunFolder.create(rewound, { job: 'a' }), 'a', 3, [30, 1e300], 1.9e12)
  t.equal(readdirSync(join(rewound, 'tensorboard')).length, 2)

  await t.test('TensorBoard has one curve for each run, also after a resume or a fetch', async t => {
    const curves: Record<string, [number, string][]> = JSON.parse(await runPython(python, READ_CURVES, [runs]))
    const shows = (run: string, tag: string, expected: number[][]) => {
      const shown = curves[`${run}/tensorboard ${tag}`]?.map(([step, value]) => `${step}: ${Number(value)}`)
      const rounded = expected.map(([step, value]) => `${step}: ${Math.fround(value!)}`)
      t.same(shown, rounded, `${tag} of ${run}`)
    }
    const accuracies = [...first, ...second].filter(({ type }) => type === 'evaluation').map(({ step, accuracy }) => [step, accuracy])
    shows('trained', 'train/loss', losses([...first, ...second]))
    shows('trained', 'test/accuracy', accuracies)
    shows('fetched', 'train/loss', losses(first))
    shows(
      'rewound',
      'train/loss',
      [1, Number.NaN, 30, Number.POSITIVE_INFINITY].map((loss, i) => [i + 1, loss])
    )
  })
})
