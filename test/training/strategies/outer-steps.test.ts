// runs long
import t from 'tap'
import { auxOf, masterOf } from '../../../training/strategies/sharded/shard-state.ts'
import { caught, passes } from '../../simulation/claims.ts'
import { outerSteps } from '../../simulation/outer-steps.ts'
import type { World } from './harness.ts'
import { seed, stateOf, world } from './shards.ts'

t.comment('seed', seed)

function advance(w: World, ms: number): void {
  let isOver = false
  w.at(ms, () => {
    isOver = true
  })
  w.run(() => isOver)
}

function kill(w: World, name: string): void {
  w.kill(name)
  for (const x of w.alive) w.give(x.name, { type: 'peers', alive: w.alive.map(y => y.name), dead: [name] })
}

const slowFirst = ({ name }: { name: string }) => (name === 't00' ? 400 : 100)

for (const [strategy, options] of [
  ['async-diloco', { shards: 1, h: 4 }],
  ['decoupled-diloco', { fragments: 1, h: 4 }]
] as const) {
  t.test(`${strategy} passes the simulation`, async t => void passes(t, outerSteps(strategy), 30))

  t.test(`${strategy}: the model and the outer momentum survive the death of their owner`, async t => {
    const w = world(strategy, 3, 'mirror', { options, computeDelay: () => 100 })
    advance(w, 2050)
    const ownerOf = () => w.alive.find(x => stateOf(x).owned.get(0)?.clock)!
    const outerState = () => {
      const { arenas, state } = ownerOf()
      return [masterOf(state, 0), auxOf(state, 0)[0]].map(({ offset, length }) => [...arenas.state.subarray(offset, offset + length)])
    }
    // The owner rests, so that the other two trainers have its latest state after their next exchange.
    const owner = ownerOf()
    owner.lastStep = owner.applied
    const others = w.alive.filter(x => x !== owner)
    advance(w, 2000)
    const next = others.find(x => stateOf(x).mirrors.has(0))!
    for (const x of others) x.lastStep = x.applied + (x === next ? 12 : 0)
    advance(w, 5000)
    const before = outerState()
    t.ok(before[1].every(value => Math.abs(value) > 1e-4))
    kill(w, owner.name)
    advance(w, 100)
    t.equal(ownerOf(), next)
    t.same(outerState(), before)
  })

  t.test(`${strategy}: no trainer waits for one that is four times slower, or for the dead`, async t => {
    const w = world(strategy, 4, 'waits', { options: { h: 16 }, computeDelay: slowFirst, latency: 1, transfer: 5 })
    advance(w, 30_000)
    kill(w, 't01')
    advance(w, 30_000)
    for (const x of w.alive) t.ok(x.applied > (0.95 * 60_000) / slowFirst(x), `${x.name} has taken ${x.applied} steps`)
  })
}

t.test('a trainer that leaves waits for a new owner that has joined at the same moment', async t => {
  const { violation, trace } = outerSteps('async-diloco').run(129986605)
  t.match(trace.join(', '), /t4 joins, .* t1 leaves/)
  t.equal(violation, undefined)
})

t.test('the simulation catches an outer step that counts the local steps twice', async t => {
  caught(t, outerSteps('async-diloco', { 'outer-lr': 2 }), 10, "a trainer's steps count once")
})

t.test('with dynamic, a trainer that is four times slower pushes as often as the others', async t => {
  const w = world('async-diloco', 3, 'dynamic', { options: { h: 16, dynamic: true }, computeDelay: slowFirst })
  // A round takes 1,600 ms, and up to a grace period more while the slow trainer finishes its step.
  advance(w, 32_100)
  t.same(
    w.alive.map(x => stateOf(x).seq),
    [19, 19, 19]
  )
})

t.test('a round waits for its quorum, then for the grace time, and a late gradient counts in the next one', async t => {
  const options = { h: 10, fragments: 1, quorum: 2, grace: 300, 'outer-lr': 1, 'outer-momentum': 0 }
  const w = world('decoupled-diloco', 3, 'quorum', { options, computeDelay: () => 100 })
  const owner = w.alive.find(x => stateOf(x).owned.size > 0)!
  const [second, third] = w.alive.filter(x => x !== owner)
  const delays = new Map([
    [second.name, 200],
    [third.name, 800]
  ])
  const give = w.give.bind(w)
  w.give = (name, event) => {
    const delay = name === owner.name && event.type === 'message' ? delays.get(event.from) : undefined
    if (delay === undefined) give(name, event)
    else w.at(delay, () => give(name, event))
  }
  const round = () => stateOf(owner).owned.get(0)!
  advance(w, 1490)
  t.match(round(), { clock: 0, count: 2 })
  advance(w, 20)
  t.match(round(), { clock: 1, count: 0 })
  advance(w, 300)
  t.match(round(), { clock: 1, count: 1, held: { length: 0 } })
})

t.test('an owner drops a gradient that is staler than max-staleness', async t => {
  const w = world('softsync', 2, 'threshold', {
    ...{ options: { n: 0, momentum: 0, shards: 1, 'max-staleness': 2 }, computeDelay: x => (x.name === 't00' ? 1000 : 100) },
    minimum: i => [100, 1][i]
  })
  advance(w, 30_050)
  t.equal(w.alive[0].applied, 30)
  t.ok(Math.abs(w.alive[1].arenas.parameters[0] - 1) < 1e-6, "the model is at the fast trainer's minimum")
})

t.test("a late request of a replaced owner does not keep a shard's newest copy from the real one", async t => {
  t.equal(outerSteps('async-diloco').run(175638686).violation, undefined)
})

t.test('an owner forgets the held request of a trainer that died before its greeting arrived', async t => {
  t.equal(outerSteps('decoupled-diloco').run(112854199).violation, undefined)
})
