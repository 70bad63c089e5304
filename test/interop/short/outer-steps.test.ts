// Compares the outer rules with a NumPy version of each paper's algorithm.
import { execFileSync } from 'node:child_process'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import type { TestTrainer } from '../../training/strategies/harness.ts'
import { model, world } from '../../training/strategies/shards.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('numpy')
const RATE = 0.05
const MINIMA = [
  [1, -2, 3, 0.5, -1, 2],
  [2, 1, -1, 0.25, 4, 0],
  [-3, 2, 2, 1, 1, -1]
]
const PACES_MS = [10, 17.3, 41.9]
const TOKENS = [8, 3, 20]
const OUTER = { 'outer-lr': 0.6, 'outer-momentum': 0.8 }
const indexOf = ({ name }: TestTrainer) => Number(name.slice(1))

/** Trains three trainers of different speeds over an instant network, and reports each step. */
function train(strategy: string, options: object, onStep: (trainer: TestTrainer) => void) {
  const trainers = world(strategy, 3, 'reference', {
    ...{ options: { ...OUTER, ...options }, latency: 1e-9, samples: trainer => TOKENS[indexOf(trainer)] },
    computeDelay: trainer => PACES_MS[indexOf(trainer)],
    engine: {
      gradients() {},
      apply(trainer) {
        trainer.arenas.parameters.set(trainer.arenas.parameters.map((x, i) => x - RATE * (x - MINIMA[indexOf(trainer)][i])))
        onStep(trainer)
      }
    }
  })
  let isOver = false
  trainers.at(1005, () => {
    isOver = true
  })
  trainers.run(() => isOver)
  return model(trainers)
}

function differenceFromNumpy(actual: number[], settings: object): number {
  const input = JSON.stringify({ minima: MINIMA, rate: RATE, tokens: TOKENS, ...OUTER, ...settings })
  const expected: number[] = JSON.parse(
    execFileSync(python, [fileURLToPath(new URL('outer_steps.py', import.meta.url))], { input }).toString()
  )
  return Math.max(...expected.map((value, i) => Math.abs(value - actual[i])))
}

t.test('async-diloco without a grace period is the delayed Nesterov update', { skip }, async t => {
  const arrivals: number[] = []
  const actual = train(
    'async-diloco',
    { h: 4, shards: 2, grace: 0 },
    trainer => trainer.applied % 4 === 0 && arrivals.push(indexOf(trainer))
  )
  t.equal(arrivals.length, 25 + 14 + 5)
  const difference = differenceFromNumpy(actual, { strategy: 'async-diloco', h: 4, arrivals })
  t.ok(difference < 1e-12, `the difference is ${difference}`)
})

t.test('decoupled-diloco merges the fragments in turn, weighted by tokens', { skip }, async t => {
  const rounds = [[0, 0, 0]]
  // The fastest trainer calls a round after every third step.
  const actual = train('decoupled-diloco', { h: 9, fragments: 3 }, trainer => {
    if (++rounds.at(-1)![indexOf(trainer)] === 3) rounds.push([0, 0, 0])
  })
  t.equal(rounds.length, 34)
  const difference = differenceFromNumpy(actual, { strategy: 'decoupled-diloco', fragments: 3, rounds: rounds.slice(0, -1) })
  t.ok(difference < 1e-12, `the difference is ${difference}`)
})
