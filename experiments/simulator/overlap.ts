import { allowsSumsByTensor, tensorBuckets } from '../../training/simulation.ts'
import { byteTime, type NetworkSpec } from './network.ts'
import type { SimulationInit } from './types.ts'

/** The share of a step that its backward pass takes. */
export const BACKWARD_SHARE = 2 / 3

/** Returns the model of a run's overlap, unless a real script would exchange its gradients in one piece. */
export function overlapOf(init: SimulationInit, network: NetworkSpec): Overlap | undefined {
  const { overlap, strategy, options = {}, workload, computeMs } = init
  if (!overlap || strategy.name !== 'allreduce' || !allowsSumsByTensor(options)) return undefined
  const sizes = (workload.tensors ?? []).map(tensor => tensor.size).reverse()
  const total = sizes.reduce((sum, size) => sum + size, 0)
  const { stages } = options
  const { count, minFloats } = tensorBuckets(total, computeMs)
  const full = stages === undefined ? Math.max(total / count, minFloats) : total / Number(stages)
  const edges = [0]
  let floats = 0
  for (const size of sizes) {
    floats += size
    if (floats - edges.at(-1)! >= full || floats === total) edges.push(floats)
  }
  const shares = edges.map(edge => edge / total)
  return edges.length > 2 ? new Overlap(shares, network) : undefined
}

/**
 * Times a sum that overlaps the backward pass. The strategy gets all gradients when the first bucket is ready, which shows how long the
 * whole sum takes. The step then lasts until every later bucket could have been computed and summed too.
 *
 * A script's simulated allreduce leaves out micro-batches, and the smaller traffic of frozen, sparse and 16-bit gradients.
 */
export class Overlap {
  readonly #edges: number[]
  readonly #byteMs: number
  /** For each of the latest steps, the times at which all ranks have its buckets. */
  readonly #readyAt = new Map<number, number[]>()

  /** @param edges - the share of the gradients before each bucket, followed by 1 */
  constructor(edges: number[], { gbps, links = [] }: NetworkSpec) {
    this.#edges = edges
    this.#byteMs = byteTime(links.reduce((least, link) => Math.min(least, link.gbps ?? gbps), gbps))
  }

  /** Records a rank's computation, and returns when its first bucket is ready. */
  begin(step: number, start: number, duration: number): number {
    const own = this.#edges.slice(1).map(edge => start + duration * (1 - BACKWARD_SHARE * (1 - edge)))
    const latest = (this.#readyAt.get(step) ?? own).map((time, bucket) => Math.max(time, own[bucket]!))
    this.#readyAt.set(step, latest)
    this.#readyAt.delete(step - 2)
    return own[0]!
  }

  /** Returns when all ranks have the first bucket. None sends anything before that. */
  startsAt(step: number): number {
    return this.#readyAt.get(step)![0]!
  }

  /** Returns when the slowest rank's backward pass ends. */
  computedAt(step: number): number {
    return this.#readyAt.get(step)!.at(-1)!
  }

  /** Returns when the step ends for a rank that has the sum at `now`, and has sent `bytes` for it. */
  end(step: number, now: number, bytes: number): number {
    const readyAt = this.#readyAt.get(step)!
    const sumMs = Math.max(0, now - readyAt[0]!)
    // Earlier buckets take their bytes off a later one's sum, but none of its latency.
    const sendingMs = Math.min(sumMs, bytes * this.#byteMs)
    return Math.max(now, ...readyAt.map((time, bucket) => time + (sumMs - this.#edges[bucket]! * sendingMs)))
  }
}
