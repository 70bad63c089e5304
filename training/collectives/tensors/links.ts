import { AbortedError, FencedError, UnreachableError } from '../../../common/index.ts'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import { transferName } from '../collective.ts'

export interface LinksInit {
  generation: number
  /** Tells apart the transfers of several objects between the same ranks. */
  name?: string
  trainers: readonly string[]
  rank: number
  channel(trainer: string): (Pick<BulkChannel, 'send' | 'receive'> & { wake?(): void }) | undefined
  fault(trainer: string, error: Error): void
  /** The generation's signal. Whoever aborts it must cancel the generation's transfers. */
  signal: AbortSignal
}

type Words = Float32Array | Uint32Array

/** Transfers between this rank and all others. A failed one is reported as a fault, and rejects with `AbortedError`. */
export class Links {
  readonly rank: number
  readonly world: number
  readonly signal: AbortSignal
  readonly #init: LinksInit

  constructor(init: LinksInit) {
    this.#init = init
    this.rank = init.rank
    this.world = init.trainers.length
    this.signal = init.signal
  }

  /** Returns the links among some ranks, which must include this one. */
  among(ranks: readonly number[], name: string): Links {
    const trainers = ranks.map(rank => this.#init.trainers[rank]!)
    return new Links({ ...this.#init, name: `${this.#init.name ?? ''}${name}`, trainers, rank: ranks.indexOf(this.rank) })
  }

  wake(): void {
    for (const trainer of this.#init.trainers) this.#init.channel(trainer)?.wake?.()
  }

  send(id: string, dataFor: (rank: number) => Words): Promise<unknown> {
    return this.#withAll('send', id, dataFor)
  }

  receive(id: string, bufferFor: (rank: number) => Words): Promise<unknown> {
    return this.#withAll('receive', id, bufferFor)
  }

  /** Reports that a rank has sent data that cannot be used, and returns the error that ends the sum. */
  blame(rank: number, cause: Error): AbortedError {
    if (!(this.signal.aborted || cause instanceof FencedError)) this.#init.fault(this.#init.trainers[rank]!, cause)
    return new AbortedError(`the sum of the gradients has stopped: ${cause.message}`, { cause })
  }

  #withAll(role: 'send' | 'receive', id: string, wordsOf: (rank: number) => Words): Promise<unknown> {
    this.signal.throwIfAborted()
    // Start with the next rank, so that the ranks do not all send to the same peer first.
    const others = Array.from({ length: this.world - 1 }, (_, i) => (this.rank + 1 + i) % this.world)
    const all = Promise.all(others.map(other => this.#transfer(role, id, other, wordsOf(other))))
    // The failure has been reported, and the caller may stop at an earlier one.
    all.catch(() => {})
    return all
  }

  async #transfer(role: 'send' | 'receive', id: string, other: number, words: Words): Promise<void> {
    if (words.length === 0) return
    const trainer = this.#init.trainers[other]!
    const bytes = new Uint8Array(words.buffer, words.byteOffset, words.byteLength)
    try {
      const channel = this.#init.channel(trainer)
      if (channel === undefined) throw new UnreachableError(`the channel to ${trainer} has closed`)
      await channel[role](transferName(this.#init.generation, `tensors${this.#init.name ?? ''}/${id}`), bytes)
    } catch (error) {
      throw this.blame(other, error as Error)
    }
  }
}
