// runs long
import { appendFileSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { TestWorld } from './world.ts'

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
  const write = (name: string, events: object[], value?: number) => {
    const folder = join(world.folder, 'runs', name)
    mkdirSync(folder, { recursive: true })
    const score = value && { name: 'accuracy', higherIsBetter: true, value }
    writeFileSync(join(folder, 'config.json'), JSON.stringify({ spec: { model: 'train.py', strategy: 'gossip' }, score }))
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
