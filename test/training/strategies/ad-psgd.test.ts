import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { testSeed } from '../../seed.ts'
import { World } from './harness.ts'

const seed = String(testSeed())
t.comment('seed', seed)

const names = (p: number) => Array.from({ length: p }, (_, i) => `t${String(i).padStart(2, '0')}`)
const adPsgd = strategyNamed('ad-psgd')

/** Creates float64 trainers, each with a quadratic whose minimum is at i. With `rate` 0 they only average. */
function world(
  n: number,
  label: string,
  init: { rate?: number; loss?: number; straggler?: number; topology?: string; steps?: number[]; transfer?: number } = {}
) {
  const { rate = 0.05 } = init
  const world = new World({
    strategy: adPsgd,
    options: { topology: init.topology ?? 'complete', patience: 20 },
    rng: createRng(`${seed}/${label}`),
    size: 2,
    tail: 3,
    double: true,
    latency: 0.1,
    ...(init.transfer === undefined ? {} : { transfer: init.transfer }),
    ...(init.loss === undefined ? {} : { loss: init.loss }),
    computeTime: name => (name === 't00' ? (init.straggler ?? 1) : 1),
    engine: {
      gradients({ name, arenas }) {
        for (let i = 0; i < 2; i++) arenas.gradients[i] = arenas.parameters[i] - Number(name.slice(1))
      },
      apply({ arenas }) {
        for (let i = 0; i < 2; i++) arenas.parameters[i] -= rate * arenas.gradients[i]
      }
    }
  })
  for (const name of names(n)) world.add(name).lastStep = init.steps?.[Number(name.slice(1))] ?? Infinity
  world.group(1, names(n), () => 0)
  return world
}

const values = (w: World) => w.alive.map(x => x.arenas.parameters[0])
const mean = (x: number[]) => x.reduce((a, b) => a + b, 0) / x.length
const quiet = (w: World) => w.alive.every(x => adPsgd.settled(x.state))

for (const topology of ['complete', 'ring', 'grid']) {
  t.test(`${topology}: without gradients, the trainers converge and their mean is preserved`, async t => {
    for (const n of [2, 3, 6]) {
      const w = world(n, `mean/${topology}/${n}`, { rate: 0, topology })
      for (const x of w.alive) x.arenas.parameters.fill(Number(x.name.slice(1)))
      for (const x of w.alive) x.lastStep = 60
      t.ok(w.run(() => w.alive.every(x => x.applied === 60) && quiet(w)))
      t.ok(Math.abs(mean(values(w)) - (n - 1) / 2) < 1e-12)
      t.ok(Math.max(...values(w)) - Math.min(...values(w)) < 0.01, `n ${n}: ${values(w)}`)
    }
  })
}

t.test('transfers may take longer than the reply timeout', async t => {
  const w = world(3, 'slow copies', { rate: 0, transfer: 100 })
  for (const x of w.alive) x.arenas.parameters.fill(Number(x.name.slice(1)))
  // The third trainer takes about 100 steps during each transfer, and the bound needs nine averages of unequal values.
  for (const x of w.alive) x.lastStep = 1200
  t.ok(w.run(() => w.alive.every(x => x.applied === 1200) && quiet(w)))
  t.ok(Math.abs(mean(values(w)) - 1) < 1e-12)
  t.ok(Math.max(...values(w)) - Math.min(...values(w)) < 0.01, `${values(w)}`)
})

t.test('no trainer waits for a straggler, and all approach the minimum of the sum', async t => {
  const w = world(6, 'straggler', { straggler: 8 })
  t.ok(w.run(() => w.trainers.get('t00')!.applied >= 100))
  t.ok(w.alive.every(x => x.name === 't00' || x.applied > 300))
  // The straggler's minimum, 0, has an eighth of the weight, so the mean is pulled towards the other minima.
  t.ok(mean(values(w)) > 2.3 && mean(values(w)) < 3.3, `${mean(values(w))}`)
})

t.test('an average weights both sides equally, and the gradient is from before the average', async t => {
  const w = world(2, 'order', { rate: 1, steps: [1, 0] })
  const [a, b] = w.alive
  a.arenas.parameters.fill(8)
  b.arenas.parameters.fill(4)
  t.ok(w.run(() => a.applied === 1 && quiet(w)))
  // a's gradient at 8 is 8; the average is 6
  t.equal(b.arenas.parameters[0], 6)
  t.equal(a.arenas.parameters[0], 6 - 8)
})

t.test("a gradient's staleness is the number of averages that peers requested meanwhile", async t => {
  const w = world(2, 'staleness', { straggler: 8 })
  const [slow, fast] = w.alive
  const staleness = (x: typeof slow) => x.reports.filter(r => r.name === 'staleness').map(r => r.value)
  const sum = (x: number[]) => x.reduce((a, b) => a + b, 0)
  t.ok(w.run(() => slow.applied === 20))
  t.same([staleness(slow).length, staleness(fast).length], [20, fast.applied])
  // Both may ask at once, and then share one average.
  const missed = sum(staleness(slow))
  t.ok(missed > 20 && missed <= fast.applied + 1 && missed >= fast.applied - 21, `${missed} beside ${fast.applied} steps`)
  t.ok(sum(staleness(fast)) <= 21)
  w.give('t00', { type: 'idle', generation: 1, step: 21 })
  t.ok(w.run(() => slow.applied === 21))
  t.equal(staleness(slow).length, 20, 'one that waited for samples has read its copy later')
})

t.test('training continues through lost messages, a failure, a join and a leave', async t => {
  for (let round = 0; round < 20; round++) {
    const w = world(4, `faults/${round}`, { loss: 0.03 })
    const alive = () => w.alive.map(x => x.name)
    const tell = (dead: string[]) => {
      for (const name of alive()) w.at(w.init.rng.float(), () => w.give(name, { type: 'peers', alive: alive(), dead }))
    }
    t.ok(w.run(() => w.alive.every(x => x.applied >= 10)))
    w.kill('t01')
    tell(['t01'])
    t.ok(
      w.run(() => w.alive.every(x => x.applied >= 20)),
      'after a death'
    )
    w.add('t04')
    w.group(1, ['t04'], () => 0, names(4))
    tell([])
    t.ok(
      w.run(() => w.trainers.get('t04')!.applied >= 10),
      'a joining trainer takes part'
    )
    w.give('t02', { type: 'leave' })
    t.ok(adPsgd.settled(w.trainers.get('t02')!.state))
    w.kill('t02')
    tell(['t02'])
    const steps = w.alive.map(x => x.applied)
    t.ok(
      w.run(() => w.alive.every((x, i) => x.applied >= steps[i] + 10)),
      'after a leave'
    )
    for (const x of w.alive) x.lastStep = 0
    t.ok(w.run(() => quiet(w)))
    t.ok(values(w).every(x => x > -1 && x < 5))
  }
})

t.test('a leaving trainer sends no more requests', async t => {
  const w = world(4, 'leave')
  const leaver = w.trainers.get('t02')!
  t.ok(w.run(() => leaver.state.lock !== undefined && leaver.state.candidates?.length > 0))
  const effects = adPsgd.step(leaver.state, { type: 'leave' }, { now: w.time, random: leaver.rng })
  t.same(
    effects.filter(e => e.type === 'message'),
    []
  )
  t.ok(adPsgd.settled(leaver.state))
})

t.test("a joining trainer starts from a neighbour's parameters", async t => {
  const w = world(1, 'join', { rate: 0 })
  w.trainers.get('t00')!.arenas.parameters.fill(7)
  w.add('t01').lastStep = 0
  w.group(1, ['t01'], () => 0, ['t00'])
  for (const x of w.alive) w.give(x.name, { type: 'peers', alive: ['t00', 't01'], dead: [] })
  t.notOk(adPsgd.settled(w.trainers.get('t01')!.state))
  t.ok(w.run(() => adPsgd.settled(w.trainers.get('t01')!.state)))
  t.equal(w.trainers.get('t01')!.arenas.parameters[0], 7)
})
