// Tests allreduce over the first gradients of a step: which ranks count, that none waits for the rest, and that all get the same sum.
import assert from 'node:assert/strict'
import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { testSeed } from '../../seed.ts'
import { World, type WorldInit } from './harness.ts'

const seed = String(testSeed())
const allreduce = strategyNamed('allreduce')
const names = (p: number) => Array.from({ length: p }, (_, i) => `t${i}`)

t.comment('seed', seed)

/** Rank i contributes 2^i, so that every sum is the mask of those that count. */
function masks(
  p: number,
  backups: number,
  init: Partial<WorldInit> = {}
): { world: World; seen: Map<string, { step: number; mask: number; ranks: number[] }[]> } {
  const size = init.size ?? 40
  const seen = new Map(names(p).map(name => [name, [] as { step: number; mask: number; ranks: number[] }[]]))
  const world = new World({
    strategy: allreduce,
    options: { 'backup-workers': backups },
    rng: createRng(`${seed}/${p}/${backups}/${size}`),
    size,
    tail: 3,
    latency: 0.01,
    engine: {
      gradients: trainer => trainer.arenas.gradients.fill(2 ** Number(trainer.name.slice(1))),
      apply({ name, arenas }, step, _, ranks) {
        const [mask] = arenas.gradients
        assert.ok(
          arenas.gradients.every(x => x === mask),
          'all floats are of the same ranks'
        )
        seen.get(name)!.push({ step, mask, ranks: [...ranks!] })
        for (let i = 0; i < size; i++) arenas.parameters[i] += mask
      }
    },
    ...init
  })
  for (const name of names(p)) world.add(name)
  return { world, seen }
}

t.test('the first N gradients count, once each, the same on all ranks', async t => {
  for (let round = 0; round < 80; round++) {
    const rng = createRng(`${seed}/${round}`)
    const p = 1 + rng.int(7)
    const backups = 1 + rng.int(p + 1)
    const { world, seen } = masks(p, backups, { size: p + rng.int(60), rng })
    for (const trainer of world.trainers.values()) trainer.lastStep = 12
    world.group(1, names(p), () => 0)
    assert.ok(world.run(() => world.alive.every(x => x.applied === 12)))
    const [first, ...others] = [...seen.values()]
    for (const { mask, ranks } of first) {
      assert.equal(ranks.length, Math.max(1, p - backups), `round ${round}`)
      assert.equal(
        mask,
        ranks.reduce((sum, rank) => sum + 2 ** rank, 0)
      )
    }
    for (const other of others) assert.deepEqual(other, first)
  }
  t.pass('in 80 groups')
})

t.test('a straggler of any rank slows no other rank, and ends with the same state', async t => {
  for (let straggler = 0; straggler < 4; straggler++) {
    const time = (backups: number) => {
      const { world, seen } = masks(4, backups, { computeDelay: ({ name }) => (name === `t${straggler}` ? 5 : 1) })
      if (backups === 0) world.init.engine.apply = () => {}
      for (const trainer of world.trainers.values()) trainer.lastStep = 20
      world.group(1, names(4), () => 0)
      t.ok(world.run(() => world.alive.every(x => x.applied === 20)))
      return { time: world.time, seen }
    }
    const { time: waiting } = time(0)
    const { time: first, seen } = time(1)
    t.ok(first < 1.3 * 20 && waiting >= 5 * 20, `rank ${straggler}: ${first} instead of ${waiting}`)
    t.ok([...seen.values()][0].every(({ ranks }) => !ranks.includes(straggler)))
  }
})

t.test('if fewer ranks have samples than are needed, the step waits for all of them', async t => {
  const { world, seen } = masks(4, 1, { sharers: 2 })
  for (const trainer of world.trainers.values()) trainer.lastStep = 5
  world.group(1, names(4), () => 0)
  t.ok(world.run(() => world.alive.every(x => x.applied === 5)))
  for (const all of seen.values()) t.ok(all.every(({ ranks }) => ranks.length === 2))
})

t.test('after failures and lost messages, survivors are at most one step apart and apply no step twice', async t => {
  for (let round = 0; round < 100; round++) {
    const rng = createRng(`${seed}/deaths/${round}`)
    const p = 2 + rng.int(5)
    const { world } = masks(p, 1 + rng.int(2), { rng, latency: 0.01 + rng.float() })
    const last = 8
    for (const trainer of world.trainers.values()) trainer.lastStep = last
    let living = names(p)
    world.group(1, living, () => 0)
    for (let generation = 2; ; generation++) {
      const until = living.length > 1 ? rng.int(300) : Number.POSITIVE_INFINITY
      let events = 0
      world.run(() => events++ === until || world.alive.every(x => x.applied === last))
      if (world.alive.every(x => x.applied === last)) break
      const victim = living[rng.int(living.length)]
      world.kill(victim)
      living = living.filter(name => name !== victim)
      for (const name of living) {
        let more = rng.int(20)
        world.run(() => more-- === 0)
        world.freeze(name)
      }
      const steps = living.map(name => world.trainers.get(name)!.applied)
      const highest = Math.max(...steps)
      assert.ok(highest - Math.min(...steps) <= 1, `round ${round}`)
      const source = world.trainers.get(living[steps.indexOf(highest)])!
      for (const name of living) {
        const { applied, arenas } = world.trainers.get(name)!
        if (applied === highest) assert.deepEqual(arenas.parameters, source.arenas.parameters, `round ${round}`)
        arenas.parameters.set(source.arenas.parameters)
      }
      world.group(generation, living, () => highest)
    }
    const [first, ...others] = world.alive
    for (const other of others) assert.deepEqual(other.arenas.parameters, first.arenas.parameters, `round ${round}`)
  }
  t.pass('in 100 groups')
})

t.test('a rank that missed the list of counted ranks asks for it', async t => {
  const { world } = masks(3, 1)
  let lost = 0
  const { strategy } = world.init
  world.init.strategy = {
    ...strategy,
    step(state, event, env) {
      // The first four messages arrive before their receivers have started.
      if (event.type === 'message' && lost < 4) {
        lost++
        return []
      }
      return strategy.step(state, event, env)
    }
  }
  for (const trainer of world.trainers.values()) trainer.lastStep = 5
  world.group(1, names(3), () => 0)
  t.ok(world.run(() => world.alive.every(x => x.applied === 5)))
  t.equal(lost, 4)
})

t.test('incompatible options are refused', async t => {
  for (const options of [{ algorithm: 'ring' }, { codec: 'fp16' }, { aggregate: 'median' }, { stages: 2 }]) {
    t.throws(() => allreduce.create({ 'backup-workers': 1, ...options }), {
      name: 'InvalidParametersError',
      message: new RegExp(`'backup-workers'.*'${Object.keys(options)[0]}'.*choose one`)
    })
  }
  t.throws(() => allreduce.create({ 'backup-workers': -1 }), { name: 'InvalidParametersError', message: /backup-workers.*from 0/ })
  t.throws(() => strategyNamed('gossip').create({ 'backup-workers': 1 }), {
    name: 'InvalidParametersError',
    message: /does not support option 'backup-workers'/
  })
})
