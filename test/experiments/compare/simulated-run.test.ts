import { readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { type MetricLine, MetricsFile } from '../../../experiments/compare/metrics-file.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { simulatedRun } from '../../../experiments/compare/simulated-run.ts'
import { Store } from '../../../experiments/compare/store.ts'
import { experiment, result, versions } from './fixtures.ts'

const small = (settings: Record<string, unknown>) =>
  experiment({ model: 'mlp?hidden=4', data: 'digits?train=16&test=8', trainers: 2, batch: 1, evaluations: 2, ...settings })

t.test('a run of any length writes one line per step', async t => {
  const [spec] = reportedRuns(small({ strategies: ['gossip'], samples: 1500 }), new Map())
  const steps: MetricLine[] = []
  const { samples } = await simulatedRun(spec!, { versions, onMetric: line => line.type === 'step' && steps.push(line) })
  t.same([samples, steps.length], [1500, 1500])
})

t.test('metrics are written incrementally, and replace those of an earlier run', async t => {
  const path = join(t.testdir({ run: { 'metrics.jsonl': 'old\n' } }), 'run', 'metrics.jsonl')
  const file = new MetricsFile(path)
  const trainer = 'x'.repeat(1000)
  for (let step = 0; step < 3000; step++) file.add({ type: 'step', time: 0, trainer, step, samples: 0, loss: 1 })
  t.ok(readFileSync(path).length > 1_000_000, 'before the end')
  file.end()
  const lines = readFileSync(path, 'utf8').trimEnd().split('\n')
  t.same(
    lines.map(line => JSON.parse(line).step),
    Array.from({ length: 3000 }, (_, i) => i)
  )
})

t.test('links and churn are read from files, and a run is repeated when they change', async t => {
  const folder = t.testdir({ 'links.csv': 'from,to,ms,gbps\n0,1,500,\n', 'churn.csv': 'ms,event,slot\n15,kill,1\n20,join,1\n' })
  const [links, trace] = [join(folder, 'links.csv'), join(folder, 'churn.csv')]
  const specOf = (more: object) => reportedRuns(small({ strategies: ['allreduce'], samples: 16, ...more }), new Map())[0]!
  const run = (more: object) => simulatedRun(specOf(more), { versions, onMetric: () => {} })
  const plain = await run({})
  t.ok(plain.time < 500)
  t.ok((await run({ links })).time > 8 * 500, 'each of 8 steps waits for the link')
  t.same([plain.churned, (await run({ churn: { trace } })).churned], [0, 2])

  const spec = specOf({ links, churn: { trace } })
  const store = () => new Store(join(folder, 'report'), versions, 'here')
  store().write(result({ losses: [2, 1], spec }), [])
  t.ok(store().read(spec))
  writeFileSync(trace, 'ms,event,slot\n')
  t.notOk(store().read(spec))
})

const lossOf = async (settings: Record<string, unknown>) =>
  (await simulatedRun(reportedRuns(small(settings), new Map())[0]!, { versions, onMetric: () => {} })).loss!

t.test('a language model with a decaying rate learns the same on two trainers as on one', async t => {
  const text = { model: 'gpt-nano?blocks=1&heads=1', data: 'fables?train=32&test=8&length=8', samples: 32 }
  const loss = await lossOf({ ...text, decay: 1 })
  t.ok(Math.abs(loss - (await lossOf({ ...text, decay: 1, trainers: 1, batch: 2 }))) < 1e-5)
  t.not(loss, await lossOf(text))
  t.throws(() => small({ decay: 2 }), /'decay' must be a share of the samples/)
  await t.rejects(lossOf({ ...text, model: 'gpt-nano?heads=0' }), /heads=0 of model gpt-nano/)
})

t.test('a momentum that is reset in every step has no effect', async t => {
  const plain = await lossOf({ samples: 16, optimizer: { name: 'sgd' } })
  t.ok(Math.abs(plain - (await lossOf({ samples: 16, resetOptimizerEvery: 1 }))) < 1e-6)
})
