import { createRng, shuffle } from '../common/index.ts'
import { sampleOrder } from './order.ts'
import { createPace } from './pace.ts'

/** The number of samples to process between two checks of the clock. */
const CHUNK_SAMPLES = 2 ** 14
/** Orders this close to the newest one stay cached, because an asynchronous trainer may alternate between two epochs. */
const MAX_EPOCH_DISTANCE = 2

/**
 * Caches the sample orders of a trainer's current epochs. Shuffling 100 million samples takes seconds, so the order of the next epoch is
 * computed in the background in small chunks.
 */
export class EpochOrders {
  readonly #options: { count: number; seed: number | string; epochs: number }
  readonly #orders = new Map<number, Uint32Array>()
  #prefetching: Promise<void> | undefined

  /** @param options.epochs - the total number of epochs in the job */
  constructor(options: { count: number; seed: number | string; epochs: number }) {
    this.#options = options
  }

  /** See {@link sampleOrder}. */
  get(epoch: number): Uint32Array {
    const order = this.#orders.get(epoch) ?? this.#store(epoch, sampleOrder(this.#options.count, this.#options.seed, epoch))
    const next = epoch + 1
    if (next < this.#options.epochs && !this.#orders.has(next))
      this.#prefetching ??= this.#prefetch(next).finally(() => {
        this.#prefetching = undefined
      })
    return order
  }

  /** Resolves when no order is being computed in the background. */
  async idle(): Promise<void> {
    await this.#prefetching
  }

  #store(epoch: number, order: Uint32Array): Uint32Array {
    for (const other of this.#orders.keys()) if (Math.abs(other - epoch) > MAX_EPOCH_DISTANCE) this.#orders.delete(other)
    this.#orders.set(epoch, order)
    return order
  }

  async #prefetch(epoch: number): Promise<void> {
    const { count, seed } = this.#options
    const pace = createPace('shuffling an epoch')
    const order = new Uint32Array(count)
    for (let from = 0; from < count; from += CHUNK_SAMPLES) {
      for (let i = from; i < Math.min(count, from + CHUNK_SAMPLES); i++) order[i] = i
      if (pace.due()) await pace.rest()
    }
    const random = createRng(`${seed}/order/${epoch}`)
    for (let last = count - 1; last > 0; last -= CHUNK_SAMPLES) {
      shuffle(order, random, last, Math.max(0, last - CHUNK_SAMPLES))
      if (pace.due()) await pace.rest()
    }
    this.#store(epoch, order)
  }
}
