// The strategies with an outer step on sharded owners, under deaths, joins, leaves and lost messages. They run on the strategies' own
// harness, which also checks that nothing touches a range while it is being transferred.

import { createRng } from '../../common/index.ts'
import { strategyNamed } from '../../training/strategies/index.ts'
import { type TestTrainer, World } from '../training/strategies/harness.ts'
import { Violation } from './checkers/checker.ts'
import type { Result } from './scenario.ts'

const MAX_TRAINERS = 8
const FAULTS_UNTIL_MS = 3000
const END_MS = 4000

/**
 * Each step of trainer i adds 1 to coordinate i of every shard, so the final model shows whose steps it holds.
 *
 * @param options - replaces some of the options that the seed chooses
 */
export function outerSteps(strategy: 'async-diloco' | 'decoupled-diloco', options: Record<string, unknown> = {}) {
  const run = (seed: number): Result => {
    const rng = createRng(`${strategy}/${seed}`)
    const random = rng.fork('scenario')
    const [shards, h] = [1 + random.int(4), 2 + random.int(10)]
    const isLossy = random.float() < 0.25
    const own =
      strategy === 'async-diloco'
        ? { shards, buffer: 1, dynamic: random.float() < 0.5, grace: ['auto', 0, random.int(200), 5000][random.int(4)] }
        : { fragments: shards, quorum: 1 + random.int(4), grace: random.int(200), patience: 500 }
    const paces = Array.from({ length: MAX_TRAINERS }, () => 10 * 4 ** random.float())
    const indexOf = (trainer: TestTrainer) => Number(trainer.name.slice(1))
    const world = new World({
      ...{ strategy: strategyNamed(strategy), rng, size: shards * MAX_TRAINERS, tail: 3, double: true },
      ...{ latency: 5 * random.float(), transfer: 20 * random.float(), loss: isLossy ? 0.03 : 0 },
      options: { h, 'outer-lr': 1, 'outer-momentum': 0, slots: isLossy ? 8 : 1 + random.int(3), ...own, ...options },
      computeTime: name => paces[Number(name.slice(1))],
      engine: {
        gradients() {},
        apply(trainer) {
          for (let shard = 0; shard < shards; shard++) trainer.arenas.parameters[shard * MAX_TRAINERS + indexOf(trainer)]++
        }
      }
    })
    const founders = Array.from({ length: 2 + random.int(3) }, (_, i) => `t${i}`)
    const trace: string[] = []
    const note = (line: string) => trace.push(`${world.time.toFixed(1)} ms: ${line}`)
    const killed = new Set<TestTrainer>()
    const announce = (dead: string[]) => {
      for (const { name } of world.alive) {
        world.at(10 * random.float(), () => world.give(name, { type: 'peers', alive: world.alive.map(other => other.name), dead }))
      }
    }
    // An owner of release 0.4.0 has no grace period.
    const isMixed = strategy === 'async-diloco' && random.float() < 0.3
    const add = (name: string) => world.add(name, isMixed && random.float() < 0.5 ? { grace: 0 } : {})
    const remove = ({ name }: TestTrainer) => {
      world.kill(name)
      announce([name])
    }
    const advance = (ms: number) => {
      let isOver = false
      world.at(ms, () => {
        isOver = true
      })
      world.run(() => isOver)
    }
    const settle = (trainers: TestTrainer[], what: string) => {
      const deadline = world.time + 120_000
      const areSettled = () => trainers.every(({ state }) => world.init.strategy.settled(state))
      world.run(() => areSettled() || world.time > deadline)
      if (!areSettled()) throw new Violation({ name: what }, `${trainers.map(({ name }) => name)} have not settled`)
    }

    try {
      for (const name of founders) add(name)
      world.group(1, founders, () => 0)
      for (advance(1000 * random.float()); world.time < FAULTS_UNTIL_MS; advance(1000 * random.float())) {
        const holders = world.alive.filter(({ state }) => state.phase === 'training')
        const [victim, choice] = [holders[random.int(holders.length)], random.float()]
        if (choice < 0.4 && world.trainers.size < MAX_TRAINERS) {
          const { name } = add(`t${world.trainers.size}`)
          note(`${name} joins`)
          world.group(1, [name], () => 0, founders)
          announce([])
        } else if (holders.length > 1 && choice < 0.7) {
          note(`${victim.name} leaves`)
          world.give(victim.name, { type: 'leave' })
          settle([victim], 'a trainer that leaves hands over its shards')
          remove(victim)
        } else if (holders.length > 1) {
          note(`${victim.name} dies`)
          killed.add(victim)
          remove(victim)
        }
      }
      const before = world.alive.map(trainer => trainer.applied)
      const deadline = world.time + 120_000
      const haveGoneOn = () => world.alive.every((trainer, i) => trainer.applied > before[i] + 2 * h)
      world.run(() => (haveGoneOn() && world.time > END_MS) || world.time > deadline)
      if (!haveGoneOn()) throw new Violation({ name: 'all living trainers go on' }, `their steps were ${before}`)
      for (const { name } of world.alive) world.give(name, { type: 'drain' })
      settle(world.alive, 'the trainers finish')

      const [model, ...others] = world.alive.map(({ arenas }) => [...arenas.parameters])
      note(`the model is ${model}, after ${[...world.trainers.values()].map(({ applied }) => applied)} steps`)
      if (others.some(other => String(other) !== String(model))) throw new Violation({ name: 'all end with one model' }, trace.at(-1)!)
      for (const trainer of isLossy ? [] : world.trainers.values()) {
        const counts = model.filter((_, at) => at % MAX_TRAINERS === indexOf(trainer))
        // An owner's death may lose or repeat the round that a trainer has in flight, and loses what no survivor has fetched.
        const slack = killed.size * h
        const least = trainer.dead && killed.size > 0 ? 0 : trainer.applied - slack
        const isCounted = (count: number) =>
          strategy === 'async-diloco'
            ? count >= least && count <= trainer.applied + slack
            : count >= -1e-9 && count <= trainer.applied + slack + 1e-9 && (count > 0 || killed.size > 0 || trainer.applied === 0)
        if (!counts.every(isCounted)) throw new Violation({ name: "a trainer's steps count once" }, `${trainer.name} has ${counts}`)
      }
      return { scenario: strategy, seed, hash: String(model), events: stepsOf(world), trace, checkers: [] }
    } catch (error) {
      if (!(error instanceof Violation)) throw error
      return { scenario: strategy, seed, hash: '', events: stepsOf(world), trace, checkers: [], violation: error }
    }
  }
  return { name: strategy, run }
}

const stepsOf = (world: World) => [...world.trainers.values()].reduce((sum, { applied }) => sum + applied, 0)
