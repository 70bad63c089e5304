// starts processes
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { Cluster, ended, jsonLines, spec, until, Watch } from '../../../processes/cluster.ts'

t.setTimeout(300_000)

const ENGINE = ['--engine-module', fileURLToPath(new URL('../../overflowing-engine.ts', import.meta.url))]
const DATA = 'digits?train=400&test=8'
const overflowsAbove = (scale: number) => ({ OVERFLOW_ABOVE: String(scale) })

t.test('a joining rank takes over the loss scale, and its overflows make every rank skip', async t => {
  const cluster = await Cluster.create(t)
  const start = (name: string, scale: number) => cluster.join(name, ENGINE, { address: '127.0.0.1', enter: [], env: overflowsAbove(scale) })
  const a = await start('a', 2 ** 11)
  const settings = { engine: 'overflowing', model: 'linear', data: DATA, epochs: 1000, lr: 1e-6, logEvery: 1 }
  const { job } = await a.client.submit(spec({ ...settings, precision: 'fp16', strategyOptions: { codec: 'top-k:0.1' } }))
  const watch = new Watch(a.client, job)
  const reports = (node: string) => watch.events.flatMap(event => (event.type === 'metrics' && event.node === node ? [event] : []))
  await until('the first trainer to find its scale', () => reports(a.peer).at(7))
  t.match(reports(a.peer).at(7), { lossScale: 2 ** 11, skippedSteps: 5 })

  const b = await start('b', 2 ** 9)
  const { step } = await until('the second trainer to find its scale', () => reports(b.peer).at(5))
  await until('the first trainer to report that step', () => reports(a.peer).find(event => event.step === step))
  for (const { peer } of [a, b]) {
    const report = reports(peer).find(event => event.step === step)
    t.match(report, { lossScale: 2 ** 9, skippedSteps: 7 })
    t.ok(
      reports(peer).every(({ loss }) => loss > 0 && loss < 10),
      'skipped steps report a real loss'
    )
  }
  await a.client.stop(job)
  t.match(await a.client.job(job), { state: 'stopped', checkpoint: String }, 'a checkpoint is written only of a finite state')
})

t.test('a resumed run continues with its loss scale, and a run that only overflows fails', async t => {
  const cluster = await Cluster.create(t)
  const out = join(cluster.folder, 'run')
  const train = async (flags: string[], scale: number) => {
    const { child, output } = cluster.command(['train', '--json', ...ENGINE, ...flags], overflowsAbove(scale))
    await ended(child)
    return { code: child.exitCode, output: output(), metrics: jsonLines(output()).filter(line => line.type === 'metrics') }
  }
  const flags = ['--engine', 'overflowing', '--model', 'linear', '--data', DATA, '--batch', '8', '--trainers', '1', '--log-every', '1']
  const first = await train([...flags, '--precision', 'fp16', '--steps', '6', '--out', out], 2 ** 13)
  t.match(first, { code: 0, metrics: { 5: { lossScale: 2 ** 13, skippedSteps: 3 } } })
  const second = await train(['--resume', out, '--steps', '40'], 0)
  t.match(second.metrics[0], { step: 7, lossScale: 2 ** 12, skippedSteps: 4 })
  t.match(second, { code: 1, output: /training diverged at step 24: float16 overflows in every step/ })
})
