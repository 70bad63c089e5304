import t from 'tap'
import { planAssumptions } from '../../../experiments/simulate/assumptions.ts'
import type { PlannedStrategy } from '../../../experiments/simulate/communication-profile.ts'
import { plannedModel, plannedModels } from '../../../experiments/simulate/models.ts'
import { type PlanInit, plan } from '../../../experiments/simulate/plan.ts'
import { planFigure } from '../../../experiments/simulate/plot.ts'
import { planLines } from '../../../experiments/simulate/rows.ts'
import { plannedMatrices } from '../../../experiments/simulate/shapes.ts'
import { parseDelay, parseNetwork } from '../../../experiments/simulator/index.ts'
import { modelNames } from '../../../models/index.ts'

const init = (more: Partial<PlanInit> = {}): PlanInit => ({
  model: { name: 'small', parameters: 400_000, batch: 32, stepMs: 20, source: 'given' },
  strategies: [{ name: 'allreduce', options: {}, label: 'allreduce' }],
  networks: [parseNetwork('10gbe')],
  trainers: [4, 16],
  delay: parseDelay('constant'),
  checkpointEvery: 100,
  arithmetic: 8,
  seed: 1,
  signal: AbortSignal.timeout(300_000),
  ...more
})

t.test('the results are continuous between the simulated rows and the formula rows', async t => {
  const ring = [{ name: 'allreduce', options: { algorithm: 'ring' }, label: 'ring' }]
  const rows = await plan(init({ trainers: [64, 128], strategies: ring }))
  t.same(
    rows.map(row => row.method),
    ['events', 'formula']
  )
  const [events, formula] = rows
  // This is 2(p−1) latencies and two receipts of 0.1 to 0.2 ms. The bytes of one step take 1.3 ms.
  t.ok(Math.abs(events!.stepMs - (20 + 2 * 63 * 0.15)) < 5, `${events!.stepMs}`)
  t.ok(
    formula!.stepMs - events!.stepMs > 2 * 64 * 0.15 * 0.5 && formula!.stepMs - events!.stepMs < 2 * 64 * 0.15 * 1.5,
    `${formula!.stepMs}`
  )
  t.ok(Math.abs(formula!.bytesPerStep / events!.bytesPerStep - 1) < 0.1)
  // The automatically chosen algorithm takes 2·log₂p latencies and sends the same number of bytes.
  const chosen = await plan(init({ trainers: [64, 128] }))
  t.same(
    chosen.map(row => row.method),
    ['events', 'formula']
  )
  t.ok(Math.abs(chosen[0]!.stepMs - (20 + 1.3 + 2 * 6 * 0.15)) < 3, `${chosen[0]!.stepMs}`)
  t.ok(Math.abs(chosen[1]!.stepMs - chosen[0]!.stepMs) < 1, `${chosen[1]!.stepMs} after ${chosen[0]!.stepMs}`)
  t.ok(Math.abs(chosen[1]!.bytesPerStep / events!.bytesPerStep - 1) < 0.1)
})

t.test("a step's time includes an exchange that happens after the update", async t => {
  const strategies = [{ name: 'sgp', options: {}, label: 'sgp' }]
  const networks = [parseNetwork('100ms/10gbps')]
  // Few steps are simulated for many trainers, and many steps for few trainers.
  const [few, many] = await plan(init({ strategies, networks, trainers: [8, 1024] }))
  t.ok(few!.stepMs > 100)
  t.ok(Math.abs(many!.stepMs / few!.stepMs - 1) < 0.01, `${many!.stepMs} and ${few!.stepMs}`)
})

t.test('the traffic and the time lost to exchange match the theory', async t => {
  const strategies: PlannedStrategy[] = ['allreduce', 'local-sgd:h=8', 'gossip'].map(label => ({
    name: label.split(':')[0]!,
    options: (label.includes('h=8') ? { h: 8 } : {}) as PlannedStrategy['options'],
    label
  }))
  const rows = await plan(init({ strategies, networks: [parseNetwork('ib'), parseNetwork('lan')], trainers: [8] }))
  const row = (strategy: string, network: string) => rows.find(r => r.strategy === strategy && r.network === network)!
  t.ok(Math.abs(row('allreduce', 'ib').bytesPerStep - (7 / 8) * 2 * 4 * 400_003) < 100)
  t.ok(Math.abs(row('local-sgd:h=8', 'ib').bytesPerStep / row('allreduce', 'ib').bytesPerStep - 1 / 8) < 0.001)
  t.ok(row('allreduce', 'lan').efficiency < row('allreduce', 'ib').efficiency)
  t.ok(row('allreduce', 'lan').efficiency < row('local-sgd:h=8', 'lan').efficiency)
  t.ok(rows.every(r => r.efficiency > 0 && r.efficiency <= 1))
  const slow = await plan(init({ strategies, delay: parseDelay('straggler:5'), trainers: [8] }))
  const [together, , apart] = slow
  t.ok(together!.efficiency < 0.21 && apart!.efficiency > 0.7, `${together!.efficiency} ${apart!.efficiency}`)
  const values = (planFigure('t', rows)['data'] as { values: unknown[] }).values
  t.equal(values.length, rows.length)
})

t.test('churn costs throughput, and so does one slow link', async t => {
  const strategies = ['allreduce', 'gossip'].map(name => ({ name, options: {}, label: name }))
  const efficiency = async (more: Partial<PlanInit>) => {
    const rows = await plan(init({ strategies, trainers: [8], ...more }))
    return rows.map(row => ({ share: row.efficiency, churned: row.churned }))
  }
  const calm = await efficiency({})
  const dying = await efficiency({ churn: { mtbf: 15_000, repair: 1250 } })
  t.ok(dying.every(row => row.churned! > 0))
  t.ok(dying[0]!.share < 0.9 * calm[0]!.share, `allreduce stalls after each failure: ${dying[0]!.share} of ${calm[0]!.share}`)
  const far = { ...parseNetwork('10gbe'), links: [{ from: 0, to: 4, latency: [100, 100] as [number, number] }] }
  const [slow, apart] = await efficiency({ networks: [far] })
  t.ok(slow!.share < 0.3 * calm[0]!.share, `${slow!.share}`)
  t.ok(apart!.share > 0.9 * calm[1]!.share, `gossip waits for no link: ${apart!.share} of ${calm[1]!.share}`)
})

t.test('codecs send the expected factors, slices or all-gather payloads, which a formula gives for many trainers', async t => {
  const named = (codec: string): PlannedStrategy => ({ name: 'allreduce', options: codec === '' ? {} : { codec }, label: codec })
  const model = { ...plannedModel('lenet'), matrices: plannedMatrices('lenet') }
  const rows = await plan(
    init({ model, strategies: ['', 'powersgd:2', 'int8'].map(named), networks: [parseNetwork('ideal')], trainers: [8] })
  )
  const [plain, power, int8] = rows.map(row => row.bytesPerStep)
  t.ok(power! < plain! / 20, `${power} of ${plain}`)
  // The payload has one byte per float and one scale per block.
  t.ok(Math.abs(int8! / plain! - 0.25) < 0.001, `${int8} of ${plain}`)

  const slices = await plan(init({ strategies: [named('int8')], trainers: [32, 256] }))
  t.same(
    slices.map(row => row.method),
    ['events', 'formula']
  )
  t.ok(Math.abs(slices[1]!.stepMs - slices[0]!.stepMs) < 1, `${slices[0]!.stepMs}, ${slices[1]!.stepMs}`)
  t.ok(Math.abs(slices[1]!.bytesPerStep / slices[0]!.bytesPerStep - 1) < 0.2)

  const [near, far] = await plan(init({ strategies: [named('sign')], trainers: [32, 4096] }))
  t.same([near!.method, far!.method], ['events', 'formula'])
  t.ok(Math.abs((far!.bytesPerStep / near!.bytesPerStep) * (31 / 4095) - 1) < 0.01)
  const grown = ((far!.stepMs - 20) / (near!.stepMs - 20)) * (31 / 4095)
  t.ok(Math.abs(grown - 1) < 0.15, `time grows with the trainers: ${near!.stepMs}, ${far!.stepMs}`)
  await t.rejects(plan(init({ strategies: [named('sign')], trainers: [4096], churn: { mtbf: 1e9, repair: 1 } })), {
    name: 'InvalidParametersError',
    message: /sign on 4,096 trainers would take [\d,]+ messages, which must all be simulated because of --churn .* use fewer trainers/
  })
})

t.test('a plan ends where all trainers die, and says so', async t => {
  const gossip = { name: 'gossip', options: {}, label: 'gossip' }
  const kill = [0, 1].map(slot => ({ time: 100, event: 'kill' as const, slot }))
  const [row] = await plan(init({ strategies: [gossip], trainers: [2], churn: { events: kill } }))
  t.ok(row!.unfinished && row!.samplesPerSecond > 0)
  t.match(planLines([row!], 80).join('\n'), /2 left or joined, unfinished\nunfinished: churn stopped all progress/)
  const again = { events: [...kill, { time: 200, event: 'join' as const, slot: 1 }] }
  const [back] = await plan(init({ strategies: [gossip], trainers: [2], churn: again }))
  t.notOk(back!.unfinished)
})

t.test('a plan shows a bar for each result, in a separate table if the terminal is too narrow', async t => {
  const rows = await plan(init({ trainers: [2, 4] }))
  const bars = (columns: number) => planLines(rows, columns).map(line => line.match(/█+/g)?.length ?? 0)
  t.same(bars(200), [0, 3, 3])
  t.same(bars(80), [0, 0, 0, 0, 0, 3, 3])
  t.same(
    planLines(rows, 80).filter(line => line.length > 80),
    []
  )
})

t.test('a long strategy name stays whole in both tables at 80 columns', async t => {
  const [row] = await plan(init({ trainers: [2] }))
  for (const strategy of ['allreduce:codec=top-k:0.001', 'allreduce:codec=adaptive-threshold:0.1']) {
    const lines = planLines([{ ...row!, strategy }], 80)
    t.equal(lines.filter(line => line.startsWith(`${strategy} `)).length, 2)
    t.ok(lines.every(line => line.length <= 80))
  }
})

t.test('all tensors of a planned model except its vectors count as matrices', async t => {
  for (const { name, parameters } of plannedModels) {
    const share = plannedMatrices(name).reduce((sum, { rows, columns }) => sum + rows * columns, 0) / parameters
    t.ok(share > 0.98 && share < 1, `${name}: ${share}`)
  }
})

t.test('planning models list their assumptions', async t => {
  for (const { name, source } of plannedModels) t.ok(source.length > 10, name)
  t.throws(() => plannedModel('resnet51'), { name: 'InvalidParametersError', message: /no model 'resnet51'; choose one of resnet50/ })
  t.ok(plannedModels.filter(m => modelNames.includes(m.name)).length > 5)
  const text = planAssumptions(init(), 'constant').join('\n')
  t.match(text, /400,000 float32 parameters, 32 samples per step on each trainer in 20 ms \(given\)/)
  t.match(text, /Network 10gbe: one-way latency 0\.1 to 0\.2 ms, 10 Gbit\/s/)
})
