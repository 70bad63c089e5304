// starts processes
// Runs the commands of the guide as they are written, on the real data that it names.
import { execFile } from 'node:child_process'
import { copyFileSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { embed, serveModel } from '../../../../index.ts'
import { jsonLines } from '../../../processes/cluster.ts'

const { GRADMESH_VEGA_DATASETS: datasets } = process.env
const skip = !datasets && 'set GRADMESH_VEGA_DATASETS to the npm package vega-datasets'
const launcher = new URL('../../../../cli/launcher.mjs', import.meta.url).pathname
const mesh = async (cwd: string, ...args: string[]) =>
  jsonLines(
    (await promisify(execFile)(process.execPath, [launcher, ...args, '--json'], { cwd, env: { ...process.env, XDG_STATE_HOME: cwd } }))
      .stdout
  )

t.setTimeout(600_000)
t.test('the LSTM of the guide beats repeating the last temperature, and forecasts beyond the file', { skip }, async t => {
  const cwd = t.testdir()
  copyFileSync(join(datasets!, 'data/seattle-weather.csv'), join(cwd, 'seattle-weather.csv'))
  const [, commands] = /```sh\n(.*?)```/s.exec(readFileSync(new URL('../../../../docs/data/time-series.md', import.meta.url), 'utf8'))!
  const script = `set -e; mesh() { "${process.execPath}" "${launcher}" "$@" --json; }\n${commands}`
  const { stdout } = await promisify(execFile)('bash', ['-c', script], { cwd, env: { ...process.env, XDG_STATE_HOME: cwd } })
  const [test, prediction] = ['test', 'prediction'].map(type => jsonLines(stdout).filter(record => record.type === type))

  const rows = readFileSync(join(cwd, 'seattle-weather.csv'), 'utf8').trim().split('\n').slice(1)
  const tested = rows.slice(-Math.round(rows.length / 5)).map(row => Number(row.split(',')[2]))
  const errors = tested.slice(27, -7).flatMap((last, i) => tested.slice(i + 28, i + 35).map(value => Math.abs(value - last)))
  const { samples, mae, baseline } = test[0]
  t.comment(`MAE ${mae}, baseline ${baseline.mae}`)
  t.equal(samples, errors.length / 7)
  t.ok(Math.abs(baseline.mae - errors.reduce((a, b) => a + b) / errors.length) < 1e-4, 'the baseline is right')
  t.ok(mae < baseline.mae)
  t.match(prediction, { length: 1, 0: { kept: { date: '2015-12-31' }, prediction: { length: 7 } } })

  const node = await embed({ trainers: 1 })
  t.teardown(() => node.close())
  const server = await serveModel(node, join(cwd, 'runs/weather'), { port: 0 })
  const post = async (lines: string[]) => {
    const headers = { authorization: `Bearer ${server.token}`, 'content-type': 'text/csv' }
    const body = ['date,precipitation,temp_max,temp_min,wind,weather', ...lines].join('\n')
    const response = await fetch(new URL('/v2/models/weather/predict', server.url), { method: 'POST', headers, body })
    return { status: response.status, ...((await response.json()) as { predictions: { prediction: number[] }[] }) }
  }
  const { predictions } = await post(rows.slice(-28))
  const differences = predictions[0].prediction.map((value, i) => Math.abs(value - prediction[0].prediction[i]))
  t.ok(predictions.length === 1 && differences.length === 7 && Math.max(...differences) < 1e-4, 'the server gives the same forecast')
  t.match(await post(rows.slice(-27)), { status: 400, error: /a window needs 28 consecutive rows/ })
  await server.stop()
})

t.test('the LSTM follows the rise of CO₂ beyond the values that it was trained on', { skip }, async t => {
  const cwd = t.testdir()
  const data = ['--data', join(datasets!, 'data/co2-concentration.csv'), '--label', 'CO2', '--input', 'CO2']
  const options = ['time=Date', 'window=24', 'horizon=6'].flatMap(option => ['--data-option', option])
  await mesh(cwd, 'train', '--model', 'lstm', ...data, ...options, '--optimizer', 'adam', '--lr', '0.003', '--epochs', '30', '--out', 'run')
  const { mae, baseline } = (await mesh(cwd, 'test', 'run')).find(record => record.type === 'test')!
  t.ok(mae < baseline.mae, `the MAE is ${mae}, and that of the baseline ${baseline.mae}`)
})
