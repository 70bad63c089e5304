// The conversation between the leader of a node and one follower in an asynchronous job. leader.ts and follower.ts are its two sides.
import type { BatchRange } from '../../../../datasets/index.ts'
import type { Progress } from '../../../../jobs/records.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import { transferName } from '../../../collectives/collective.ts'

/** Asks a follower for its share of a batch. */
export interface Order {
  /** The batch of the whole node. */
  batch: BatchRange
  /** The end of the batch's range, up to which a trainer may read ahead. */
  rangeEnd: number
  /** The receiver has share `index` of `count`. */
  index: number
  count: number
  /** The number of micro-batches in a share. */
  pieces: number
  progress: Progress
  /** The leader's loss scale, or 0. */
  lossScale: number
  /** See `ScriptControl.jobStep`. */
  jobStep: number
}

const ORDER_NUMBERS = 12

/** Returns a trainer's share of a batch. The first share is never empty. */
export function shareOf({ epoch, start, end }: BatchRange, { index, count }: Pick<Order, 'index' | 'count'>): BatchRange {
  const edge = (share: number) => start + Math.ceil(((end - start) * share) / count)
  return { epoch, start: edge(index), end: edge(index + 1) }
}

/** Returns a trainer's shares of up to `limit` batches that follow that of an order. */
export function sharesAfter(order: Order, limit: number): BatchRange[] {
  const { epoch, start, end } = order.batch
  const starts = Array.from({ length: limit }, (_, i) => end + i * (end - start)).filter(next => next < order.rangeEnd)
  return starts.map(next => shareOf({ epoch, start: next, end: Math.min(next + end - start, order.rangeEnd) }, order))
}

/**
 * A sequence of transfers that both sides make in the same order. Each resolves to whether it has succeeded. The first failure closes the
 * channel, so that both sides start again on a new one.
 */
export class Link {
  readonly #channel: BulkChannel
  readonly #signal: AbortSignal | undefined
  #transfers = 0
  #isBroken = false

  constructor(channel: BulkChannel, signal?: AbortSignal) {
    this.#channel = channel
    this.#signal = signal
    channel.onClose(() => {
      this.#isBroken = true
    })
  }

  get isBroken(): boolean {
    return this.#isBroken
  }

  send(values: ArrayBufferView): Promise<boolean> {
    return this.#transfer('send', values)
  }

  receive(into: ArrayBufferView): Promise<boolean> {
    return this.#transfer('receive', into)
  }

  sendNumber(value: number): Promise<boolean> {
    return this.send(Float64Array.of(value))
  }

  async receiveNumber(): Promise<number | undefined> {
    const value = new Float64Array(1)
    return (await this.receive(value)) ? value[0] : undefined
  }

  sendOrder({ batch, rangeEnd, index, count, pieces, progress, lossScale, jobStep }: Order): Promise<boolean> {
    const position = [progress.step, progress.epoch, progress.position]
    return this.send(Float64Array.of(batch.epoch, batch.start, batch.end, rangeEnd, index, count, pieces, lossScale, jobStep, ...position))
  }

  async receiveOrder(): Promise<Order | undefined> {
    const values = new Float64Array(ORDER_NUMBERS)
    if (!(await this.receive(values))) return undefined
    const [epoch, start, end, rangeEnd, index, count, pieces, lossScale, jobStep, ...position] = values
    const progress = { step: position[0], epoch: position[1], position: position[2] }
    return { batch: { epoch, start, end }, rangeEnd, index, count, pieces, progress, lossScale, jobStep }
  }

  async #transfer(role: 'send' | 'receive', { buffer, byteOffset, byteLength }: ArrayBufferView): Promise<boolean> {
    if (this.#isBroken) return false
    if (byteLength === 0) return true
    // An asynchronous job has only generation 1.
    const id = transferName(1, `node/${this.#transfers++}`)
    try {
      await this.#channel[role](id, new Uint8Array(buffer, byteOffset, byteLength), { signal: this.#signal })
      return true
    } catch {
      this.#isBroken = true
      void this.#channel.close()
      return false
    }
  }
}
