import { readFileSync } from 'node:fs'
import { createRng } from '../../../common/index.ts'
import { matricesOf, strategyNamed } from '../../../training/strategies/index.ts'
import { type TestTrainer, World, type WorldInit } from '../strategies/harness.ts'

/** The fixtures were recorded on this model. With chunks of at most 8, its tensors have chunks of 6 × 8, 5, 6 and 7 × 3 values. */
export const tensors = [
  { name: 'a', shape: [12, 16], offset: 0, size: 192 },
  { name: 'b', shape: [10], offset: 192, size: 10 },
  { name: 'c', shape: [6], offset: 202, size: 6 },
  { name: 'd', shape: [9, 7], offset: 208, size: 63 }
]
export const SIZE = 271
export const RATE = 0.05

export const initial = () => Float32Array.from({ length: SIZE }, (_, i) => Math.sin(0.7 * i * i))

/** The mean gradient of weight i at the value w. It is a quadratic's, with noise that depends on the rank and the step. */
export const gradient = (rank: number, step: number, i: number, w: number) =>
  0.5 * w + Math.sin(0.37 * i * i + 1.3 * (rank + 1) * i + 2.1 * step)

export const names = (p: number) => Array.from({ length: p }, (_, i) => `t${i}`)
export const rankOf = (name: string) => Number(name.slice(1))
export const maxDifference = (a: ArrayLike<number>, b: ArrayLike<number>) =>
  a.length === b.length ? Math.max(...Array.from(a, (x, i) => Math.abs(x - b[i]))) : Number.NaN

export function fixture<T>(name: string): T {
  return JSON.parse(readFileSync(new URL(`fixtures/${name}.json`, import.meta.url), 'utf8')) as T
}

export interface ProblemInit extends Partial<Omit<WorldInit, 'strategy' | 'engine'>> {
  seed: string
  ranks: number
  steps: number
  /** Called whenever a trainer has a state that a freeze keeps. */
  onCommit?(trainer: TestTrainer, step: number): void
}

/** Sets up trainers whose optimizer is plain SGD. In each step, rank r adds r + 1 to each running statistic. */
export function problem(name: string, { seed, ranks, steps, onCommit, ...init }: ProblemInit): World {
  const strategy = strategyNamed(name)
  const { statistics = 0, samples = () => 4 } = init
  const size = SIZE + statistics
  const world = new World({
    ...{ strategy, rng: createRng(`${seed}/${name}`), size, tail: 4, rate: RATE, tensors, matrices: matricesOf(tensors), samples },
    engine: {
      gradients(trainer, step) {
        const { gradients, parameters } = trainer.arenas
        const [rank, n] = [rankOf(trainer.name), samples(trainer, step)]
        for (let i = 0; i < SIZE; i++) gradients[i] = n * gradient(rank, step, i, parameters[i])
        gradients.fill(n * (rank + 1), SIZE, size).set([0, n, 0, n], size)
      },
      apply(trainer, step, scale) {
        const { gradients, parameters } = trainer.arenas
        const n = gradients[size + 1]
        for (let i = 0; n > 0 && i < size; i++) parameters[i] += ((i < SIZE ? -scale * RATE : 1) * gradients[i]) / n
        if (!strategy.rounds) onCommit?.(trainer, step)
      },
      commit: (trainer, step) => onCommit?.(trainer, step)
    },
    ...init
  })
  for (const name of names(ranks)) world.add(name).lastStep = steps
  world.load({ parameters: [...initial(), ...new Array(statistics).fill(0)] })
  return world
}

/** Runs the first generation until nothing is left to do. */
export function train(name: string, init: ProblemInit): World {
  const world = problem(name, init)
  world.group(1, names(init.ranks), () => 0)
  world.run()
  return world
}
