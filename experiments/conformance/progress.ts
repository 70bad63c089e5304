// Measures how far a constant gradient moves a model. Without momentum and at an outer rate of 1, the built-in strategies make this
// progress with p trainers. Those that wait make the common number of steps. `gossip` makes the fastest trainer's steps, and up to half as
// much again if steps end at different times. `ad-psgd` and `async-diloco` make the mean of the trainers' steps, also if a script's
// fast trainers take larger batches instead of more steps. `decoupled-diloco` weights that mean by the steps, and `softsync` counts a
// gradient 1/max(1, τ). `easgd` and `eamsgd` make the sum of the steps divided by p + 1. `gosgd` makes at most p times the slowest
// trainer's steps, because that trainer collects the weight. `dc-asgd`, `fasgd` and `downpour` make one update for each step of any
// trainer. A momentum m multiplies the progress by 1/(1 − m).
import { InvalidParametersError } from '../../common/index.ts'
import type { ExchangeStrategy, StrategyOptions } from '../../training/strategies/index.ts'
import { parseNetwork, type SimulationInit, simulate, type Workload } from '../simulator/index.ts'
import { quadraticWorkload, SIZE } from './quadratic.ts'

/** A run with plain SGD and a constant gradient, in which each step of one trainer alone would add 1 to every weight. */
export interface ProgressRun {
  /**
   * What happens to one of the trainers: nothing (`equal`), it is ten times slower (`straggler`), it stops computing for half of the
   * nominal duration (`pause`), or it joins, is killed (`loss`) or leaves after a quarter of it.
   */
  condition: 'equal' | 'straggler' | 'pause' | 'join' | 'loss' | 'leave'
  /** The mean of the final model's weights. */
  progress: number
  /** The steps of all trainers in order, each with its trainer's own step number and the number of live trainers. */
  steps: { trainer: string; step: number; trainers: number }[]
  /** The values of staleness that each trainer has reported, in ascending order. */
  staleness: Record<string, number[]>
}

export interface ProgressSettings extends Partial<Pick<SimulationInit, 'trainers' | 'network' | 'seed' | 'signal'>> {
  options?: StrategyOptions
  /** The steps per initial trainer, if all are equally fast. */
  steps?: number
  stragglers?: number
}

export const CONDITIONS: readonly ProgressRun['condition'][] = ['equal', 'straggler', 'pause', 'join', 'loss', 'leave']

const COMPUTE_MS = 10
const SLOWDOWN = 10

/** Simulates a strategy with a constant gradient. @throws InvalidParametersError if the run does not finish */
export async function measureProgress(
  strategy: ExchangeStrategy<any>,
  condition: ProgressRun['condition'],
  settings: ProgressSettings = {}
): Promise<ProgressRun> {
  const { options, trainers = 3, steps = 200, stragglers = 1, network = parseNetwork('0.1ms/1gbps'), seed = 1, signal } = settings
  const time = (steps * COMPUTE_MS) / 4
  const environments: Record<typeof condition, Pick<SimulationInit, 'delay' | 'churn'>> = {
    equal: {},
    straggler: { delay: { model: 'straggler', factor: SLOWDOWN, count: stragglers } },
    pause: { delay: { model: 'pause', start: time, length: 2 * time } },
    join: { churn: { events: [{ time, event: 'join', slot: trainers }] } },
    loss: { churn: { events: [{ time, event: 'kill', slot: 0 }] } },
    leave: { churn: { events: [{ time, event: 'leave', slot: 0 }] } }
  }
  const change = Number(condition === 'join') - Number(condition === 'loss' || condition === 'leave')
  const taken: ProgressRun['steps'] = []
  const budget = trainers * steps
  const result = await simulate({
    ...{ strategy, options, trainers, batch: 1, budget, computeMs: COMPUTE_MS, network, seed, signal },
    workload: constantGradient(budget),
    delay: { model: 'lognormal', sigma: 0.1 },
    detection: COMPUTE_MS,
    ...environments[condition],
    onStep: ({ trainer, step, time: now }) => taken.push({ trainer, step, trainers: trainers + (now > time ? change : 0) })
  })
  if (result.incomplete || result.final === undefined) {
    throw new InvalidParametersError(`the strategy stops after ${result.samples} of ${budget} samples`)
  }
  const staleness = result.trainers.map(({ name, accounts }) => [name, accounts.staleness.flatMap((n, value) => Array(n).fill(value))])
  return { condition, progress: -result.final.loss, steps: taken, staleness: Object.fromEntries(staleness) }
}

/** A problem whose gradient is −1 everywhere. Its test loss is the negative mean of the weights. */
function constantGradient(samples: number): Workload {
  const sgd = quadraticWorkload(() => 1, samples)
  return {
    ...sgd,
    open() {
      const work = sgd.open()
      work.gradients = ({ start, end }) => {
        const count = end - start
        work.arenas!.gradients.fill(-count).set([0, count, 0, count], SIZE)
        return undefined
      }
      return work
    },
    evaluate: async parameters => ({ loss: -parameters.reduce((sum, x) => sum + x, 0) / SIZE, accuracy: 0 })
  }
}
