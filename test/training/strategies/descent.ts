import { createRng } from '../../../common/index.ts'
import { strategyNamed } from '../../../training/strategies/index.ts'
import { testSeed } from '../../seed.ts'
import { World } from './harness.ts'

export const seed = String(testSeed())

export const names = (p: number) => Array.from({ length: p }, (_, i) => `t${String(i).padStart(2, '0')}`)
export const SIZE = 600

export type Lie = (rank: number, gradients: Float32Array, honest: Float32Array) => void

/** Creates trainers on a quadratic with its minimum at 1, 2, …. `lie` may alter a trainer's gradients and step statistics. */
export function run(strategy: string, p: number, options: object, steps: number, rate: number, lie?: Lie) {
  const world = new World({
    strategy: strategyNamed(strategy),
    options: { ...options },
    rng: createRng(`${seed}/${strategy}/${JSON.stringify(options)}/${p}`),
    size: SIZE,
    tail: 3,
    samples: () => 1,
    rate,
    engine: {
      gradients({ name, arenas: { gradients, parameters } }, step) {
        const rank = Number(name.slice(1))
        const noise = createRng(`${seed}/${rank}/${step}`)
        for (let i = 0; i < SIZE; i++) gradients[i] = parameters[i] - (1 + (i % 5)) + (lie === undefined ? 0 : 0.3 * noise.normal())
        const honest = parameters.map((x, i) => x - (1 + (i % 5)))
        gradients.set([0, 1, 0], SIZE)
        lie?.(rank, gradients, honest)
      },
      apply({ arenas: { gradients, parameters } }, _, scale) {
        if (scale > 0) for (let i = 0; i < SIZE; i++) parameters[i] -= (scale * rate * gradients[i]) / gradients[SIZE + 1]
      }
    }
  })
  for (const name of names(p)) world.add(name).lastStep = steps
  world.group(1, names(p), () => 0)
  if (!world.run(() => world.alive.every(x => x.applied === steps), 400_000)) throw new Error('the trainers never get there')
  return world
}

function errorOf(parameters: Float32Array): number {
  let squares = 0
  for (let i = 0; i < SIZE; i++) squares += (parameters[i] - (1 + (i % 5))) ** 2
  return Math.sqrt(squares / SIZE)
}

/** Runs p ranks of an allreduce, which must end bit-identical. */
export function train(p: number, options: object, steps: number, rate: number, lie?: Lie) {
  const world = run('allreduce', p, options, steps, rate, lie)
  const [first, ...others] = [...world.trainers.values()].map(x => x.arenas.parameters)
  for (const other of others) if (!Buffer.from(other.buffer).equals(Buffer.from(first.buffer))) throw new Error('ranks hold different bits')
  return { error: errorOf(first), bytes: [...world.trainers.values()][0].bytesSent }
}

/** Runs four trainers of any strategy, which hold the model at the end. */
export function descend(strategy: string, options: object, rate: number, steps: number, lie?: Lie) {
  const world = run(strategy, 4, options, steps, rate, lie)
  const { strategy: core } = world.init
  if (!core.synchronous) for (const x of world.alive) world.give(x.name, { type: 'drain' })
  world.run(() => world.alive.every(x => core.settled(x.state)), 100_000)
  return { error: errorOf(world.alive[0].arenas.parameters), trainers: world.alive }
}
