import { createRng } from '../../common/index.ts'
import { type Arenas, matricesOf } from '../../training/strategies/index.ts'
import type { TrainerWork, Workload } from '../simulator/index.ts'

/** The parameters of the test problem: two layers, each with a matrix and a bias. */
export const TENSORS = [
  { name: 'first.weight', offset: 0, size: 48, shape: [8, 6] },
  { name: 'first.bias', offset: 48, size: 8, shape: [8] },
  { name: 'second.weight', offset: 56, size: 24, shape: [3, 8] },
  { name: 'second.bias', offset: 80, size: 3, shape: [3] }
]
export const SIZE = 83
/** The step statistics after the gradients: the loss, its denominator, the correct predictions and the samples. */
const TAIL = 4
/** The standard deviation of each trainer's own minimum around the common one. */
export const SPREAD = 0.2

export function normalFloats(length: number, seed: string): Float32Array {
  const rng = createRng(seed)
  return Float32Array.from({ length }, () => rng.normal())
}

/** The minimum of the test problem. Training starts at zero. */
export const MINIMUM = normalFloats(SIZE, 'minimum')

/** Returns half the mean squared distance between the parameters and a minimum. */
export function lossAt(parameters: Float32Array, minimum = MINIMUM): number {
  return minimum.reduce((sum, x, i) => sum + (parameters[i]! - x) ** 2, 0) / (2 * SIZE)
}

/** A quadratic problem that is trained with plain SGD. Each trainer has a minimum of its own, so replicas agree only if they exchange. */
export function quadraticWorkload(rate: (step: number) => number, samples: number): Workload {
  let opened = 0
  function open(): TrainerWork {
    const minimum = normalFloats(SIZE, `trainer ${opened++}`).map((x, i) => MINIMUM[i]! + SPREAD * x)
    const empty = () => new Float32Array(0)
    const own = { optimizer: empty(), outgoing: empty(), landing: empty(), state: empty() }
    const arenas: Arenas = { parameters: new Float32Array(SIZE), gradients: new Float32Array(SIZE + TAIL), ...own }
    return {
      arenas,
      resize(sizes) {
        for (const name of ['outgoing', 'landing', 'state'] as const) {
          if (arenas[name].length !== sizes[name]) arenas[name] = new Float32Array(sizes[name])
        }
      },
      gradients({ start, end }) {
        const { parameters, gradients } = arenas
        const count = end - start
        for (let i = 0; i < SIZE; i++) gradients[i] = count * (parameters[i]! - minimum[i]!)
        gradients.set([count * lossAt(parameters, minimum), count, 0, count], SIZE)
        return undefined
      },
      rate,
      apply(step, scale) {
        const { parameters, gradients } = arenas
        const denominator = gradients[SIZE + 1]!
        if (denominator > 0) for (let i = 0; i < SIZE; i++) parameters[i]! -= (rate(step) * scale * gradients[i]!) / denominator
      },
      stepStatistics: () => ({ lossSum: arenas.gradients[SIZE]!, denominator: arenas.gradients[SIZE + 1]! })
    }
  }
  return {
    ...{ size: SIZE, tail: TAIL, optimizer: 0, matrices: matricesOf(TENSORS), tensors: TENSORS, samples, engineMs: 0, light: true, open },
    evaluate: async parameters => ({ loss: lossAt(parameters), accuracy: 0 }),
    close: async () => {}
  }
}
