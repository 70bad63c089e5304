// starts processes
import { existsSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { asyncBufferFromFile, parquetReadObjects } from 'hyparquet'
import t from 'tap'
import type { Outcome } from '../../../experiments/compare/pool.ts'
import { jobOf } from '../../../experiments/compare/real-run.ts'
import { type CompareInit, runComparison } from '../../../experiments/compare/runner.ts'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { simulatedRun } from '../../../experiments/compare/simulated-run.ts'
import { Store } from '../../../experiments/compare/store.ts'
import type { RunSpec } from '../../../experiments/compare/types.ts'
import { machineHere } from '../../../experiments/compare/versions.ts'
import { experiment, result, versions } from './fixtures.ts'

const folder = mkdtempSync(join(tmpdir(), 'gradmesh-compare-'))
t.teardown(() => rmSync(folder, { recursive: true, force: true }))

const init = (more: Partial<CompareInit> = {}): CompareInit => ({
  experiment: experiment({
    title: 'A <small> test',
    seeds: 2,
    model: 'mlp?hidden=8',
    data: 'digits?train=400&test=100',
    trainers: 4,
    samples: 1600,
    evaluations: 4,
    delays: ['constant', 'straggler:5'],
    target: { loss: 2.2 }
  }),
  out: join(folder, 'report'),
  threads: 1,
  versions,
  machine: 'one core of a test',
  real: async () => ({ error: 'no real run was asked for' }),
  commands: ['mesh compare'],
  notes: [],
  now: () => performance.now(),
  signal: AbortSignal.timeout(300_000),
  ...more
})

t.test('a comparison writes a self-contained report and tables', async t => {
  const began: string[] = []
  const { report, cells, failures, summary: reading } = await runComparison(init({ onRun: ({ spec }) => began.push(spec.id) }))
  t.equal(began.length, 2 * 2 * 2)
  t.same(failures, [])
  t.equal(cells.length, 4)
  const html = readFileSync(report, 'utf8')
  t.match(html, /A &lt;small&gt; test/)
  t.ok(html.includes('<svg role="img"'))
  t.ok(html.includes('one core of a test'))
  t.notMatch(html, /(?:src|href)="https?:/, 'nothing is fetched')
  const [, topic, finding] = /^1\. (.*?): (.*)/.exec(reading)!
  t.ok(html.includes(`<strong>${topic}.</strong> ${finding}`))
  const [main, expected] = ['figure.svg', 'figures/time-to-target.svg'].map(name => readFileSync(join(folder, 'report', name), 'utf8'))
  t.equal(main, expected)
  t.match(html, /id="by-error"><label.*id="by-loss" checked><label.*\n<figure id="error-by-samples" class="error">/)
  const csv = readFileSync(join(folder, 'report', 'results.csv'), 'utf8')
    .trimEnd()
    .split('\r\n')
  t.equal(csv.length, 1 + 8)
  const rows = await parquetReadObjects({ file: await asyncBufferFromFile(join(folder, 'report', 'results.parquet')) })
  t.equal(rows.length, 8)
  const [first] = rows
  t.match(csv[1], String(first?.['run']))
  t.equal(typeof first?.['loss'], 'number')
  for (const id of readdirSync(join(folder, 'report', 'runs'))) {
    const lines = readFileSync(join(folder, 'report', 'runs', id, 'metrics.jsonl'), 'utf8')
      .trimEnd()
      .split('\n')
    const evaluations = lines.map(line => JSON.parse(line)).filter(line => line.type === 'evaluation')
    t.ok(evaluations.length >= 4, id)
    t.equal(evaluations.at(-1).samples, 1600, 'all runs see the same samples')
  }
  for (const name of ['loss-by-time', 'time-to-target', 'utilisation']) {
    t.equal(
      readFileSync(join(folder, 'report', 'figures', `${name}.png`))
        .subarray(1, 4)
        .toString(),
      'PNG'
    )
    t.match(readFileSync(join(folder, 'report', 'figures', `${name}.svg`), 'utf8'), /^<svg/)
  }
})

t.test('a restarted comparison runs only what is missing, and gives the same results', async t => {
  const runs = join(folder, 'report', 'runs')
  const [lost, cut] = readdirSync(runs)
  const before = JSON.parse(readFileSync(join(runs, lost!, 'result.json'), 'utf8'))
  rmSync(join(runs, lost!), { recursive: true })
  writeFileSync(join(runs, cut!, 'result.json'), '{"spec":')
  const again: string[] = []
  await runComparison(init({ onRun: ({ spec }) => again.push(spec.id) }))
  t.same(again.sort(), [lost, cut].sort())
  const after = JSON.parse(readFileSync(join(runs, lost!, 'result.json'), 'utf8'))
  t.equal(after.hash, before.hash)
  t.equal(after.loss, before.loss)
})

t.test('a failed run does not affect the others', async t => {
  const out = join(folder, 'failing')
  const experimentHere = { ...init().experiment, delays: ['constant', 'trace:no-such-file.csv'], seeds: [1] }
  const { failures, cells } = await runComparison(init({ out, experiment: experimentHere }))
  t.equal(failures.length, 2)
  t.match(failures[0]!.error, /no-such-file\.csv cannot be read/)
  t.equal(cells.find(cell => cell.delay === 'constant' && cell.label === 'gossip')!.runs.size, 1)
  t.match(readFileSync(join(out, 'report.html'), 'utf8'), /2 runs failed/)
})

t.test('a stored run is invalid once its delay trace or the code has changed', async t => {
  const trace = join(folder, 'delays.csv')
  const spec = reportedRuns({ ...init().experiment, delays: [`trace:${trace}`] }, new Map())[0]!
  const known = (by = versions) => new Store(join(folder, 'traced'), by, 'here').read(spec)
  writeFileSync(trace, 'trainer,step,ms\n0,0,10\n')
  new Store(join(folder, 'traced'), versions, 'here').write(result({ losses: [2, 1], spec }), [])
  t.equal(known()?.loss, 1)
  t.equal(known({ ...versions, code: 'other' }), undefined, 'a result of other code is recomputed')
  writeFileSync(trace, 'trainer,step,ms\n0,0,30\n')
  t.equal(known(), undefined)
})

t.test('a stored real run from another machine is invalid, but a simulated one is reused', async t => {
  const { experiment: e } = init()
  const known = (mode: 'real' | 'simulated', machine: string) => {
    const spec = reportedRuns({ ...e, mode }, new Map())[0]!
    const store = (at: string) => new Store(join(folder, 'moved'), versions, at)
    store('here').write({ ...result({ losses: [2, 1], spec }), ...(mode === 'real' ? { machine: 'here' } : {}) }, [])
    return store(machine).read(spec) !== undefined
  }
  t.same([known('real', 'here'), known('real', 'there'), known('simulated', 'there')], [true, false, true])
  t.match(machineHere('cpu'), /^\d+ cores of .*, real trainers on CPUs, host [0-9a-f]{8}$/)
})

t.test("with a delay trace, a step's time is proportional to its samples", async t => {
  const trace = join(folder, 'times.csv')
  writeFileSync(trace, 'trainer,step,ms\n0,0,10\n0,1,30\n')
  const e = experiment({
    strategies: [8, 4].map(batch => ({ strategy: 'allreduce', label: `batch ${batch}`, batch })),
    model: 'mlp?hidden=4',
    data: 'digits?train=16&test=8',
    delays: [`trace:${trace}`],
    trainers: 1,
    batch: 8,
    samples: 16,
    computeMs: 1000
  })
  const times: number[] = []
  for (const spec of reportedRuns(e, new Map()).slice(0, 2)) {
    times.push((await simulatedRun(spec, { versions, onMetric: () => {} })).time)
  }
  t.same(times, [10 + 30, (10 + 30 + 10 + 30) / 2])
})

t.test('real runs are shown with a prediction for any delay models, and a failed real run is reported', async t => {
  const { experiment: e } = init()
  const small = { ...e, delays: ['lognormal:0.2', 'straggler:5'], seeds: [1], samples: 128, churn: { mtbf: 1e9, repair: 1 } }
  const real = async (spec: RunSpec): Promise<Outcome> => {
    t.equal(spec.churn, undefined)
    if (spec.strategy === 'gossip' && spec.delay !== 'constant') return { error: 'the trainer broke' }
    return { result: result({ losses: [2, 1], spec }), metrics: [] }
  }
  const { failures, report } = await runComparison(init({ out: join(folder, 'beside'), experiment: small, besideReal: true, real }))
  t.same(
    failures.map(f => f.error),
    ['the trainer broke']
  )
  const html = readFileSync(report, 'utf8')
  const [, section = ''] = html.split('<h2>Validation against real runs</h2>')
  t.same(
    [...section.matchAll(/<tr><td>(.*?)<\/td><td>(.*?)<\/td><td>0.20<\/td>/g)].map(([, ...row]) => row),
    [
      ['allreduce', 'constant'],
      ['gossip', 'constant'],
      ['allreduce', 'straggler:5']
    ]
  )
  t.match(section, /<td>allreduce<\/td><td>constant<\/td><td>0.20<\/td><td>0.20<\/td><td>calibration/)
  t.match(section, /<td>allreduce<\/td><td>straggler:5<\/td><td>0.20<\/td><td>1.00<\/td><td>\+400/)
  t.match(html, /Failed runs.*the trainer broke/s)
})

t.test('a real run is evaluated as often, and on as many samples, as a simulated one', async t => {
  const e = experiment({
    mode: 'real',
    data: 'digits?train=400&test=100',
    trainers: 2,
    batch: 10,
    samples: 800,
    evaluations: 8,
    testSamples: 50
  })
  const { evaluateEvery, evaluateSamples, epochs } = await jobOf(reportedRuns(e, new Map())[0]!, AbortSignal.timeout(60_000))
  t.same({ evaluateEvery, evaluateSamples, epochs }, { evaluateEvery: 5, evaluateSamples: 50, epochs: 2 })
})

t.test('an interrupted comparison keeps its completed runs', async t => {
  const out = join(folder, 'interrupted')
  const controller = new AbortController()
  await t.rejects(runComparison(init({ out, signal: controller.signal, onRun: () => controller.abort() })), { name: 'AbortedError' })
  t.equal(readdirSync(join(out, 'runs')).length, 1)
  t.notOk(existsSync(join(out, 'report.html')))
})
