// runs long
import { appendFileSync, existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { TestWorld } from './world.ts'

t.setTimeout(300_000)

/** The accuracy is a tenth of the step. The second trainer logs every fifth step. */
function eventsOf(job: string, start: number, stepMs: number, steps: number[]): object[] {
  return steps.flatMap((step, i) => {
    const at = { job, step, time: start + (i + 1) * stepMs }
    const metrics = { ...at, type: 'metrics', samples: 8 * step, loss: 1 / step, computeMs: stepMs, exchangeMs: 0, bytesSent: 100 * step }
    const slow = step % 5 === 0 ? [{ ...metrics, trainer: 'b', staleness: step }] : []
    return [{ ...metrics, trainer: 'a', staleness: 1 }, ...slow, { ...at, type: 'values', values: { accuracy: step / 10 } }]
  })
}

const stepsUpTo = (last: number) => Array.from({ length: last }, (_, i) => i + 1)

function machine(t: Test) {
  const world = new TestWorld({ columns: 140 })
  t.teardown(() => world.close())
  const write = (name: string, events: object[], value?: number, spec: object = {}) => {
    const folder = join(world.folder, 'runs', name)
    mkdirSync(folder, { recursive: true })
    const score = value && { name: 'accuracy', higherIsBetter: true, value }
    writeFileSync(
      join(folder, 'config.json'),
      JSON.stringify({ spec: { model: 'train.py', strategy: 'gossip', scriptArgs: [], ...spec }, score })
    )
    const lines = [...events, { type: 'state', state: 'done' }].map(event => `${JSON.stringify(event)}\n`)
    writeFileSync(join(folder, 'metrics.jsonl'), lines.join(''))
  }
  write('fast', eventsOf('1', 5000, 100, stepsUpTo(10)), 0.95)
  write('resumed', [...eventsOf('2', 0, 1000, [1, 2, 3]), ...eventsOf('3', 9e6, 1000, [4, 5, 6])], 0.6)
  return { world, write, record: (name: string) => world.stdout.records.find(({ run }) => run === name) }
}

t.test("runs are compared by their script's score, without the time before a resume, and with each trainer's staleness", async t => {
  const { world, record } = machine(t)
  t.equal(await world.mesh('compare', 'runs/fast', 'runs/resumed', '--json'), 0, world.stderr.text)
  const trainers = [{ meanStaleness: 1 }, { meanStaleness: 7.5, maxStaleness: 10 }]
  t.match(record('fast'), { score: 0.95, time: 1000, timeToTarget: 600, samples: 80, bytes: 2000, trainers })
  t.match(record('resumed'), { score: 0.6, time: 6000, timeToTarget: 6000 })
})

t.test('flags choose the curves and the labels of figure.svg, and a wrong one still leaves a report', async t => {
  const { world, write } = machine(t)
  write('other', eventsOf('4', 0, 50, stepsUpTo(10)), 0.9, { strategy: 'allreduce' })
  t.equal(await world.mesh('compare', 'runs', '--out', 'paper', '--curve', 'nothing'), 2)
  t.match(world.stderr.lines.at(-1), /names no curve; use one of 'allreduce', 'gossip'$/)
  t.ok(existsSync(join(world.folder, 'paper/report.html')))
  const flags = ['--figure', 'score-by-samples', '--curve', 'gossip=Ours', '--y-label', 'Top-1']
  t.equal(await world.mesh('compare', 'runs', '--out', 'paper', ...flags), 0, world.stderr.text)
  const svg = readFileSync(join(world.folder, 'paper/figure.svg'), 'utf8')
  for (const text of ['>Ours<', '>Top-1<', '>samples<']) t.match(svg, text)
  t.notMatch(svg, /allreduce|gossip/)
})

t.test('a folder of runs gives tables and a report, in which names stay text, and a damaged line is reported', async t => {
  const { world, write } = machine(t)
  write('=<b>', [...eventsOf('4', 0, 10, [9]), { type: 'values', job: '4', step: 9, time: 10, values: { accuracy: Number.NaN } }])
  appendFileSync(join(world.folder, 'runs/fast/metrics.jsonl'), '{"type":\n')
  t.equal(await world.mesh('compare', 'runs', '--target', '0.8', '--out', 'out'), 0, world.stderr.text)
  for (const row of [/fast +gossip +0.9500 +0.8 s/, /resumed .* missed/, /=<b> .* diverged +missed/]) t.match(world.stdout.text, row)
  t.match(world.stderr.text, /damaged lines skipped in .*: 1/)
  const read = (name: string) => readFileSync(join(world.folder, 'out', name), 'utf8')
  t.match(read('report.html'), /<svg/)
  t.notMatch(read('report.html'), /<b>/)
  t.notMatch(read('results.csv'), /^"?=/m)
})

t.test('a long curve is shortened, and reaches its target within a hundredth of the true time', async t => {
  const { world, write, record } = machine(t)
  write('long', eventsOf('5', 0, 1, stepsUpTo(5000)), 500)
  t.equal(await world.mesh('compare', 'runs/long', '--target', '300', '--json'), 0)
  t.ok(Math.abs(record('long').timeToTarget - 3000) < 30)
})

/** Returns the events of two trainers whose script logs an accuracy and a loss after each step of `stepMs`. */
function scored(accuracies: number[], stepMs = 100): object[] {
  return accuracies.flatMap((accuracy, i) => [
    ...eventsOf('1', i * stepMs, stepMs, [i + 1]).slice(0, 1),
    ...(i === 0 ? [{ type: 'generation', generation: 1, reason: 'start', members: ['a', 'b'] }] : []),
    { type: 'values', job: '1', step: i + 1, time: (i + 1) * stepMs, values: { accuracy, error: 1 - accuracy } }
  ])
}

t.test("runs with the same settings are seeds, and get a study's findings, figures and tables", async t => {
  const { world, write } = machine(t)
  const ends = { gossip: [0.7, 0.72, 0.74], allreduce: [0.8, 0.83, 0.83] }
  for (const [strategy, values] of Object.entries(ends)) {
    for (const [seed, end] of values.entries()) {
      const spec = { strategy, name: `try ${seed}`, scriptArgs: ['--data-seed', String(seed), `--output=${strategy}/${seed}`] }
      write(`set/${strategy}${seed}`, scored([0.1, 0.5, end]), end, spec)
    }
  }
  t.equal(await world.mesh('compare', 'runs/set', '--out', 'out'), 0, world.stderr.text)
  const read = (name: string) => readFileSync(join(world.folder, 'out', name), 'utf8')
  // The differences have a standard deviation of 0.01, and Student's t for three seeds is 4.303.
  t.match(read('reading.txt'), /Final accuracy: allreduce ends at 0\.8200\. gossip \(−0\.1000 ± 0\.0248\) is behind/)
  t.match(read('reading.txt'), /^2\. Time to .* For gossip, the times rest on the values of one trainer's replica/m)
  t.match(world.stdout.text, 'The groups are allreduce (3 runs) and gossip (3 runs).')
  t.match(world.stderr.text, /arguments differ in every run \(--output\)/)
  t.notMatch(world.stderr.text, /same seed|data-seed/)
  for (const text of ['>accuracy<', '>allreduce<', '>gossip (one replica)<']) t.match(read('figure.svg'), text)
  t.match(read('results.csv'), /^run,strategy,state,score,time_to_target_ms,time_ms,samples,bytes,score_name,/)
  const has = (name: string) => existsSync(join(world.folder, 'out', name))
  for (const name of ['results.parquet', 'figures/score-by-samples.png', 'figures/final-score.svg', 'figures/time-to-target.vl.json'])
    t.ok(has(name), name)

  writeFileSync(join(world.folder, 'out/figures/mine.svg'), '')
  t.equal(await world.mesh('compare', 'runs/set', '--out', 'out', '--target', '2'), 0)
  t.same([has('figures/time-to-target.svg'), has('figures/mine.svg')], [false, true], "only the earlier report's figures are deleted")
})

t.test('other settings and arguments separate the groups, and what else differs is a warning', async t => {
  const { world, write, record } = machine(t)
  const runs = {
    a: { seed: 1 },
    b: { seed: 1, env: { TOKEN: '' } },
    c: { seed: 2, scriptArgs: ['--lr', '0.1'] },
    d: { seed: 3, strategyOptions: { topology: 'ring' } },
    e: { seed: 4, strategy: '/gone/mine.strategy.cjs' }
  }
  for (const [name, spec] of Object.entries(runs)) write(`set/${name}`, scored([0.5]), 0.5, spec)
  t.equal(await world.mesh('compare', 'runs/set', '--json'), 0, world.stderr.text)
  t.same(
    Object.keys(runs).map(name => record(name).label),
    ['gossip', 'gossip', 'gossip lr=0.1', 'gossip topology=ring', 'mine']
  )
  const text = world.stderr.text + world.stdout.text
  for (const pattern of [/differ in the script's arguments \(--lr\)/, /environment variables/, /some runs of gossip have the same seed/])
    t.match(text, pattern)
  t.match(text, /No difference is tested, because that needs two groups with at least three runs each/)
})

t.test('an early-stopped run is compared by its saved model, also in its other values', async t => {
  const { world, write, record } = machine(t)
  write('set/stopped', scored([0.5, 0.75, 0.625, 0.5]), 0.75)
  write('set/whole', scored([0.5, 0.625, 0.75, 0.875]), 0.875)
  t.equal(await world.mesh('compare', 'runs/set', '--score', 'error', '--json'), 0, world.stderr.text)
  t.match(record('stopped'), { score: 0.25, timeToTarget: 200, time: 400 })
  t.match(record('whole'), { score: 0.125, timeToTarget: 300 })
  t.match(world.stdout.records.at(-1), { target: { name: 'error', score: 0.25 }, reading: /saved model for stopped \(step 2\)/ })
})

t.test('mistakes exit with 2', async t => {
  for (const [args, message] of [
    ['runs/typo runs/fast', /there is no folder .*typo/],
    ['typo other', /there is no folder .*typo/],
    ['runs/fast runs/empty', /the run empty has no steps/],
    ['runs/fast runs/fast/config.json', /is not a run folder/],
    ['runs/fast --score f1', /has not logged 'f1'; give --score one of training loss, accuracy/],
    ['runs/fast --seeds 3', /--seeds does not apply to finished runs/],
    ['runs/fast --out runs/fast/config.json', /cannot write to the output folder/]
  ] as const) {
    const { world, write } = machine(t)
    write('empty', [])
    t.equal(await world.mesh('compare', ...args.split(' ')), 2, args)
    t.match(world.stderr.text, message)
  }
})

t.test('traffic that leaves out sums in shared memory gives no finding, and has no place in a figure', async t => {
  const { world, write } = machine(t)
  const inMemory = eventsOf('5', 0, 100, stepsUpTo(10)).map(event => ({ ...event, bytesSent: event.step, channels: { shm: 1 } }))
  write('local', inMemory, 0.9, { strategy: 'allreduce' })
  t.equal(await world.mesh('compare', 'runs/local', 'runs/fast', '--out', 'paper'), 0, world.stderr.text)
  t.match(world.stderr.text, /the traffic of allreduce .* is not compared/)
  t.notMatch(world.stdout.text, /Traffic:/)
  const figure = readFileSync(join(world.folder, 'paper/figures/traffic.svg'), 'utf8')
  t.same(figure.match(/>(gossip|allreduce)</g), ['>gossip<'])
})

t.test('the command asks for the direction of a score that is not evident, and states the options that a job has chosen', async t => {
  const { world, write } = machine(t)
  const quality = (job: string) => stepsUpTo(3).map(step => ({ type: 'values', job, step, time: step, values: { quality: step } }))
  write('set/a', [...eventsOf('a', 0, 1, [1, 2, 3]), ...quality('a')], undefined, { strategy: 'allreduce' })
  write('set/b', [...eventsOf('b', 0, 1, [1, 2, 3]), ...quality('b')], undefined, { strategy: 'diloco', strategyOptions: { h: 20 } })
  t.equal(await world.mesh('compare', 'runs/set', '--score', 'quality'), 2)
  t.match(world.stderr.text, "whether a higher or a lower 'quality' is better; pass --higher-is-better or --lower-is-better")
  t.equal(await world.mesh('compare', 'runs/set', '--score', 'quality', '--lower-is-better'), 0, world.stderr.text)
  t.match(world.stdout.text, /diloco has run with h=20\..* The target is quality 3 or lower/)
})
