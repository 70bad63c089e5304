import { type Dataset, type Split, sampleOrder } from '../../datasets/index.ts'

/** The training schedule. */
export interface LinearTraining {
  epochs: number
  /** The initial learning rate, which decays to one tenth over the epochs. */
  rate: number
}

const BATCH = 32
const MOMENTUM = 0.9

/**
 * Trains softmax regression almost to convergence, using SGD with momentum from zero weights.
 *
 * @returns the accuracy on the training split and on the test split
 */
export async function linearAccuracy(dataset: Dataset, { epochs, rate }: LinearTraining): Promise<{ train: number; test: number }> {
  const model = new Linear(
    dataset.shape.reduce((a, b) => a * b),
    dataset.classes
  )
  const { train } = dataset
  for (let epoch = 0; epoch < epochs; epoch++) {
    const order = sampleOrder(train.count, 'linear', epoch)
    const step = rate * 0.1 ** (epoch / epochs)
    for (let at = 0; at < train.count; at += BATCH) {
      model.learn(train, order.subarray(at, at + BATCH), step)
      if (at % 1024 === 0) await new Promise(resolve => setImmediate(resolve))
    }
  }
  return { train: model.accuracy(train), test: model.accuracy(dataset.test) }
}

class Linear {
  readonly #size: number
  readonly #classes: number
  readonly #weights: Float32Array
  readonly #velocity: Float32Array
  readonly #input: Float32Array
  readonly #labels = new Int32Array(BATCH)
  readonly #scores: Float64Array

  constructor(size: number, classes: number) {
    this.#size = size
    this.#classes = classes
    this.#weights = new Float32Array(classes * (size + 1))
    this.#velocity = new Float32Array(classes * (size + 1))
    this.#input = new Float32Array(BATCH * size)
    this.#scores = new Float64Array(classes)
  }

  learn(split: Split, ids: ArrayLike<number>, rate: number): void {
    const row = this.#size + 1
    split.read(ids, this.#input, this.#labels)
    const [size, input, velocity, weights] = [this.#size, this.#input, this.#velocity, this.#weights]
    for (let i = 0; i < velocity.length; i++) velocity[i]! *= MOMENTUM
    for (let n = 0; n < ids.length; n++) {
      this.#score(n)
      const scores = this.#scores
      const top = Math.max(...scores)
      let sum = 0
      for (let c = 0; c < this.#classes; c++) sum += scores[c] = Math.exp(scores[c]! - top)
      for (let c = 0; c < this.#classes; c++) {
        const slope = (rate / ids.length) * (scores[c]! / sum - (c === this.#labels[n] ? 1 : 0))
        for (let i = n * size, at = c * row; i < (n + 1) * size; i++) velocity[at++]! -= slope * input[i]!
        velocity[c * row + size]! -= slope
      }
    }
    for (let i = 0; i < weights.length; i++) weights[i]! += velocity[i]!
  }

  accuracy(split: Split): number {
    let right = 0
    for (let id = 0; id < split.count; id++) {
      split.read([id], this.#input, this.#labels)
      this.#score(0)
      if (this.#scores.indexOf(Math.max(...this.#scores)) === this.#labels[0]) right++
    }
    return right / split.count
  }

  #score(n: number): void {
    const [size, input, weights] = [this.#size, this.#input, this.#weights]
    const row = size + 1
    for (let c = 0; c < this.#classes; c++) {
      let sum = weights[c * row + size]!
      for (let i = n * size, at = c * row; i < (n + 1) * size; i++) sum += weights[at++]! * input[i]!
      this.#scores[c] = sum
    }
  }
}
