// Tests gradients that arrive in buckets, last layers first. Exchanging them early must give the same result sooner.
import assert from 'node:assert/strict'
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { overChannels, strategyNamed } from '../../../training/strategies/index.ts'
import { testSeed } from '../../seed.ts'
import { World, type WorldInit } from './harness.ts'

const seed = String(testSeed())
const allreduce = strategyNamed('allreduce')
const names = (p: number) => Array.from({ length: p }, (_, i) => `t${i}`)
const nodeOf = (name: string) => `n${Number(name.slice(1)) % 2}`
const STEPS = 3

t.comment('seed', seed)

/** Creates a group of `p` ranks that trains {@link STEPS} steps. The parameters are the sum of all gradients. */
function train(p: number, init: Partial<WorldInit> & { size: number }): World {
  const world = new World({
    strategy: allreduce,
    rng: createRng(`${seed}/${p}/${init.size}`),
    tail: 3,
    engine: {
      gradients(trainer, step) {
        const rng = createRng(`${trainer.name}/${step}`)
        for (let i = 0; i < init.size + 3; i++) trainer.arenas.gradients[i] = rng.normal() * 2 ** rng.int(12)
      },
      apply({ arenas }) {
        for (let i = 0; i < init.size; i++) arenas.parameters[i] += arenas.gradients[i]
      }
    },
    ...init
  })
  for (const name of names(p)) world.add(name).lastStep = STEPS
  world.group(1, names(p), () => 0)
  assert.ok(world.run(() => world.alive.every(x => x.applied === STEPS && allreduce.settled(x.state))))
  return world
}

t.test('buckets do not change any bit of the sum', async t => {
  for (let round = 0; round < 60; round++) {
    const rng = createRng(`${seed}/${round}`)
    const p = 1 + rng.int(6)
    const size = 1 + rng.int(200)
    const borders = Array.from({ length: rng.int(4) }, () => rng.int(size))
    const buckets = [...new Set([...borders, 0])].sort((a, b) => b - a)
    const options = { algorithm: ['ring', 'halving-doubling', 'recursive-doubling', 'hierarchical'][rng.int(4)], segment: 1 + rng.int(40) }
    const whole = train(p, { size, options, nodeOf })
    for (const { name, arenas } of train(p, { size, options, nodeOf, buckets }).alive) {
      t.same(arenas.parameters, whole.trainers.get(name)!.arenas.parameters, `round ${round}: ${p} ranks, ${buckets} of ${size}`)
    }
  }
})

t.test('every rank sends floats of the first bucket before the last stage has ended', async t => {
  const plain = overChannels(allreduce)
  const early = new Set<unknown>()
  const strategy: typeof plain = {
    ...plain,
    step(state, event, env) {
      const effects = plain.step(state, event, env)
      if (event.type !== 'gradients' && !state.reducer?.ready() && effects.some(({ type }) => type === 'send')) early.add(state)
      return effects
    }
  }
  train(4, { strategy, size: 100, buckets: [60, 30, 0], options: { segment: 5 }, computeDelay: () => 10 })
  t.equal(early.size, 4)
})

t.test('buckets are refused by strategies that need the whole gradient or send no gradients', async t => {
  for (const options of [{ codec: 'fp16' }, { codec: 'powersgd:2' }, { aggregate: 'median' }, { 'trainer-momentum': 0.9 }]) {
    t.throws(() => allreduce.create({ stages: 2, ...options }), { name: 'InvalidParametersError', message: /'stages'.*choose one/ })
  }
  t.throws(() => allreduce.create({ stages: 0 }), { name: 'InvalidParametersError', message: /stages.*from 1 to 16/ })
  t.throws(() => strategyNamed('gossip').create({ stages: 2 }), {
    name: 'InvalidParametersError',
    message: /does not support option 'stages'/
  })
})
