// Tests that every strategy resumes from a checkpoint file, which holds the parameters, arena `state` and the result of `checkpoint`.
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { strategies } from '../../../training/strategies/index.ts'
import { testSeed } from '../../seed.ts'
import { type TestTrainer, World } from './harness.ts'

const seed = String(testSeed())
t.comment('seed', seed)

const names = (p: number) => Array.from({ length: p }, (_, i) => `t${i}`)
const SIZE = 40
const RATE = 0.05
const P = 4
const options: Record<string, object> = {
  'local-sgd': { h: 4 },
  bmuf: { h: 4 },
  slowmo: { h: 4 },
  diloco: { h: 4 },
  'streaming-diloco': { h: 4, fragments: 2 },
  sparseloco: { h: 4, density: 0.5 },
  noloco: { h: 4 },
  moshpit: { patience: 20 },
  'd-psgd': { patience: 20 }
}

/**
 * Each trainer has a quadratic with its own minimum. The minimum of their sum is 1.5.
 *
 * @param at - called when `t0` of a synchronous strategy reaches the checkpoint of step 12
 */
function world(strategy: string, label: string, at?: (x: TestTrainer) => void): World {
  const { rounds } = strategies.get(strategy)!
  const w = new World({
    strategy: strategies.get(strategy)!,
    options: { ...options[strategy] },
    rng: createRng(`${seed}/${strategy}/${label}`),
    size: SIZE,
    tail: 3,
    latency: 0.02,
    rate: RATE,
    engine: {
      gradients({ name, arenas: { gradients, parameters } }) {
        for (let i = 0; i < SIZE; i++) gradients[i] = parameters[i] - Number(name.slice(1))
        gradients.set([0, 1, 0], SIZE)
      },
      apply(x, step, scale) {
        const { gradients, parameters } = x.arenas
        if (scale > 0) for (let i = 0; i < SIZE; i++) parameters[i] -= (scale * RATE * gradients[i]) / gradients[SIZE + 1]
        if (rounds !== true && x.name === 't0' && step === 12) at?.(x)
      },
      commit: (x, step) => x.name === 't0' && step === 12 && at?.(x)
    }
  })
  for (const name of names(P)) w.add(name)
  return w
}

/** Trains until every trainer has applied `steps` in total and nothing is in flight. */
function train(w: World, steps: number): boolean {
  for (const x of w.alive) x.lastStep = steps
  const home = () => w.alive.every(x => x.applied === steps)
  if (!w.run(home, 400_000)) return false
  if (w.init.strategy.synchronous) return true
  for (const x of w.alive) w.give(x.name, { type: 'drain' })
  return w.run(() => w.alive.every(x => w.init.strategy.settled(x.state)), 400_000)
}

const distance = (x: TestTrainer) => Math.hypot(...Array.from(x.arenas.parameters, v => v - 1.5)) / Math.sqrt(SIZE)

for (const [name, strategy] of strategies) {
  t.test(`${name}: resumes from a checkpoint`, async t => {
    let file = ''
    const write = (x: TestTrainer) => {
      const { parameters, state } = x.arenas
      const saved = { name, ...(strategy.checkpoint(x.state) as object) }
      file = JSON.stringify({ parameters: [...parameters], state: [...state], strategy: saved })
    }
    const whole = world(name, 'whole', write)
    whole.load({ parameters: new Array(SIZE).fill(5) })
    whole.group(1, names(P), () => 0)
    t.ok(train(whole, strategy.synchronous ? 24 : 12))
    if (!strategy.synchronous) write(whole.alive[0])

    const again = world(name, 'again')
    const saved = JSON.parse(file) as { parameters: number[]; state: number[]; strategy: unknown }
    for (const x of again.alive) Object.assign(x, { state: strategy.restore({ ...options[name] }, saved.strategy) })
    again.load(saved)
    again.group(1, names(P), () => 12)
    for (const x of again.alive) t.same([...x.arenas.parameters], saved.parameters, 'it begins where the other ended')
    const resumed = distance(again.alive[0])
    t.ok(train(again, 24))
    for (const [i, x] of again.alive.entries()) {
      // Momentum may carry it either way among the trainers' own minima, which are within 1.5 of the sum's.
      t.ok(distance(x) < Math.max(1.5, 0.97 * resumed), `and trains on: from ${resumed} to ${distance(x)}`)
      if (strategy.synchronous && !strategy.privateState)
        t.same(x.arenas.parameters, whole.alive[i].arenas.parameters, 'to the bits of a run that never stopped')
    }
  })
}

t.test('a checkpoint contains all the state that a strategy keeps across steps', async t => {
  const weights = new Map<string, number>()
  for (const name of ['gossip', 'gosgd', 'sgp', 'osgp']) {
    const w = world(name, 'kept')
    w.group(1, names(P), () => 0)
    t.ok(train(w, 10))
    const { state } = w.alive[0]
    const restored = w.init.strategy.restore({}, JSON.parse(JSON.stringify(w.init.strategy.checkpoint(state)))) as typeof state
    // The weight of `gossip` is a constant, and its age is stored in whole steps.
    if (name !== 'gossip') t.equal(restored.weight, state.weight)
    t.equal(restored.clock, Math.round(state.clock))
    weights.set(name, state.weight)
    t.throws(() => w.init.strategy.restore({}, { weight: 'all' }), { name: 'MalformedError' })
  }
  t.ok([...weights.values()].every(w => w > 0))
  // The outer momentum is stored after the anchor, and NoLoCo's after its slow parameters.
  for (const name of ['bmuf', 'slowmo', 'diloco', 'noloco']) {
    const w = world(name, 'kept')
    w.group(1, names(P), () => 0)
    for (const x of w.alive) x.lastStep = 8
    t.ok(
      w.run(() => w.alive.every(x => x.applied === 8 && x.arenas.state.subarray(SIZE).some(v => v !== 0)), 100_000),
      name
    )
  }
})
