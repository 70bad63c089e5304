import { createRng } from '../../../common/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { ownerOf, type ShardsState } from '../../../training/strategies/sharded/shard-state.ts'
import { testSeed } from '../../seed.ts'
import { type TestTrainer, World, type WorldInit } from './harness.ts'

/** The seed of all random values in these tests. */
export const seed = String(testSeed())

export const names = (p: number) => Array.from({ length: p }, (_, i) => `t${String(i).padStart(2, '0')}`)
export const stateOf = (x: TestTrainer): ShardsState => x.state
export const SIZE = 6
export const all = ['softsync', 'downpour', 'fasgd', 'dc-asgd', 'ssp', 'easgd', 'eamsgd']

/** Creates trainers with a shared quadratic or one each. The gradient of two samples' sum is curvature · (x − the trainer's minimum). */
export function world(
  strategy: string,
  n: number,
  label: string,
  init: Partial<WorldInit> & { minimum?: (i: number) => number; curvature?: number; steps?: number } = {}
) {
  const { minimum = i => i, curvature = 1, steps = Infinity, rate = 0.05, size = SIZE } = init
  const world = new World({
    strategy: strategyNamed(strategy),
    rng: createRng(`${seed}/${strategy}/${label}`),
    size,
    tail: 3,
    double: true,
    latency: 0.02,
    samples: () => 2,
    engine: {
      gradients({ name, arenas: { gradients, parameters } }) {
        for (let i = 0; i < size; i++) gradients[i] = 2 * curvature * (parameters[i] - minimum(Number(name.slice(1))))
        gradients.set([0, 2, 0], size)
      },
      apply({ arenas: { gradients, parameters } }, _, scale) {
        if (scale > 0) for (let i = 0; i < size; i++) parameters[i] -= (scale * rate * gradients[i]) / 2
      }
    },
    ...init,
    rate
  })
  for (const name of names(n)) world.add(name).lastStep = steps
  world.group(1, names(n), () => 0)
  return world
}

/** The shards as their owners hold them. */
export function model(w: World): number[] {
  const found = new Array(w.init.size).fill(Number.NaN)
  for (const x of w.alive) {
    const s = stateOf(x)
    for (const [shard, owned] of s.owned) {
      if (owned.rebuilding !== undefined || ownerOf(s, shard) !== x.name) continue
      const [start, end] = [Math.floor((shard * s.size) / s.shards), Math.floor(((shard + 1) * s.size) / s.shards)]
      for (let i = start; i < end; i++) found[i] = x.arenas.state[i]
    }
  }
  return found
}
