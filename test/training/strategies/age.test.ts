import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { encodeGossip } from '../../../training/strategies/gossip/push-sum-messages.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { testSeed } from '../../seed.ts'
import { type TestTrainer, World } from './harness.ts'

const seed = String(testSeed())
t.comment('seed', seed)
const gossip = strategyNamed('gossip')
const NAMES = ['a', 'b', 'c']

/** Each step of a trainer adds 1 to a weight of its own. */
function counting({ slowdown = 1, loss = 0 } = {}): World {
  const world = new World({
    ...{ strategy: gossip, rng: createRng(seed), size: 4, tail: 3, latency: 0.01, loss },
    computeTime: name => (name === 'c' ? slowdown : 1),
    engine: { gradients() {}, apply: ({ name, arenas }) => void arenas.parameters['abcd'.indexOf(name)]++ }
  })
  for (const name of NAMES) world.add(name)
  world.group(1, NAMES, () => 0)
  return world
}

const progressOf = ({ arenas }: TestTrainer) => arenas.parameters.reduce((sum, x) => sum + x, 0)
const weightOf = ({ state }: TestTrainer) => (gossip.checkpoint(state) as { weight: number }).weight

function connect(world: World, alive: string[]): void {
  for (const name of alive) world.give(name, { type: 'peers', alive, dead: [] })
}

t.test('the side that is τ steps behind counts 1/(1 + τ/2), whatever weights release 0.6.0 has stored or sent', async t => {
  const env = { now: 0, random: createRng(seed) }
  const members = NAMES.map(trainer => ({ trainer }))
  const group = { job: 'j', generation: 1, self: 'a', members, rank: 0, size: 4, tail: 3, optimizer: 0 }
  for (const [age, factor, merged] of [
    [100, 0.5, 100],
    [96, 0.25, 99],
    [104, 0.75, 103]
  ]) {
    const state = gossip.restore({}, { weight: 1e-12, clock: 100 })
    gossip.step(state, { type: 'group', group, step: 50 }, env)
    const body = encodeGossip({ type: 'offer', share: 1, attempt: 0, weight: 0.49, clock: age, mean: 0.3 })
    const [receive] = gossip.step(state, { type: 'message', from: 'b', body }, env)
    const effects = gossip.step(state, { type: 'landed', id: (receive as { id: string }).id }, env)
    t.equal(effects.find(effect => effect.type === 'blend')?.factor, factor)
    t.match(gossip.checkpoint(state), { clock: merged })
  }
})

t.test('a trainer that is ten times slower stays with the others, and its steps reach their models', async t => {
  const world = counting({ slowdown: 10 })
  const [fast, , slow] = world.alive
  t.ok(world.run(() => slow.applied === 100))
  const influence = fast.arenas.parameters[2] / slow.applied
  t.ok(influence > 1 / 6 && influence < 1 / 2, `a step counts ${influence}, and would count 1/3 in a plain mean`)
  t.ok(progressOf(slow) > 0.98 * progressOf(fast))
})

t.test('a trainer that has missed 200 steps sets back neither its receiver nor the final model by more than 2', async t => {
  const world = counting({ slowdown: 1e6 })
  const [a, b, frozen] = world.alive
  connect(world, ['a', 'b'])
  a.lastStep = b.lastStep = 200
  frozen.lastStep = 1
  world.run(() => [a, b].every(x => x.applied === 200 && gossip.settled(x.state)))
  const before = Math.min(progressOf(a), progressOf(b))
  connect(world, NAMES)
  world.run()
  t.equal(progressOf(frozen), 1)
  t.ok(Math.min(progressOf(a), progressOf(b)) > before - 2.1)
  const total = weightOf(a) + weightOf(b) + weightOf(frozen)
  const final = world.alive.reduce((sum, x) => sum + (weightOf(x) / total) * progressOf(x), 0)
  t.ok(final > before - 2.1, `from ${before} to ${final}`)
})

for (const loss of [0, 0.15]) {
  t.test(`a leaving trainer hands over its steps past another that leaves, and a joiner gets them, with ${100 * loss} % loss`, async t => {
    const world = counting({ loss })
    const [a, b, c] = world.alive
    for (const name of NAMES) connect(world, [name])
    a.lastStep = 100
    b.lastStep = c.lastStep = 1
    world.run()
    connect(world, NAMES)
    for (const name of ['a', 'b']) world.give(name, { type: 'leave' })
    t.ok(world.run(() => [a, b].every(x => gossip.settled(x.state))))
    t.same([weightOf(a), weightOf(b)], [0, 0])
    t.ok(progressOf(c) > 96, `${progressOf(c)} of 100`)
    const joiner = world.add('d')
    joiner.lastStep = 0
    world.group(1, ['d'], () => 0, NAMES)
    connect(world, ['c', 'd'])
    t.ok(world.run(() => gossip.settled(joiner.state)))
    t.same(joiner.arenas.parameters, c.arenas.parameters)
  })
}
