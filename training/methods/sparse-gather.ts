import { InvalidParametersError } from '../../common/index.ts'
import {
  checkOptionNames,
  type Group,
  type GroupLayout,
  type Range,
  rankedTrainers,
  type StrategyEffect,
  type StrategyOptions
} from '../toolkit/api.ts'
import { ChunkCodec, type ChunkSettings } from './chunk-codec.ts'

/** Like `checkOptionNames`, for a strategy that uses a {@link SparseGather}. @throws InvalidParametersError */
export function checkSparseOptionNames(strategy: string, options: StrategyOptions, known: readonly string[]): void {
  const replaced = ['codec', 'aggregate'].find(key => key in options)
  if (replaced !== undefined) {
    throw new InvalidParametersError(
      `strategy '${strategy}' does not support option '${replaced}': it compresses and averages updates by its own rule; it takes ${known.join(', ')}`
    )
  }
  checkOptionNames(strategy, options, known)
}

/**
 * One rank's end of the exchange of DeMo and SparseLoCo, for one generation. In each round, every rank compresses its error buffer,
 * removes from it what the payload holds, and sends the payload to all other ranks. All ranks then compute the same mean.
 *
 * A message holds the payload, the rank's sample count, and extra floats that are summed without compression. This rank's message is at the
 * start of arena `outgoing`, and arena `landing` holds the messages of all ranks.
 */
export class SparseGather {
  /** The sample count. After {@link finish} it holds the sum over all ranks. */
  readonly samples: Range
  /** The strategy fills this before {@link send}. After {@link finish} it holds the sum over all ranks. */
  readonly extra: Range
  /** The number of floats in a message. */
  readonly length: number
  readonly #codec: ChunkCodec
  readonly #group: Group
  readonly #trainers: string[]
  /** The transfers of this round that have not completed. */
  readonly #pending = new Set<string>()
  #round = 0
  #sending = false

  /** Returns the number of floats in a message. */
  static length(settings: ChunkSettings, layout: GroupLayout, extra: number): number {
    return new ChunkCodec(settings, layout).words + 1 + extra
  }

  /** Appends the receives of the first round to `effects`. */
  constructor(settings: ChunkSettings, group: Group, extra: number, effects: StrategyEffect[]) {
    this.#codec = new ChunkCodec(settings, group)
    this.#group = group
    this.#trainers = rankedTrainers(group)
    this.samples = { arena: 'outgoing', offset: this.#codec.words, length: 1 }
    this.extra = { arena: 'outgoing', offset: this.#codec.words + 1, length: extra }
    this.length = this.extra.offset + extra
    this.#startRound(effects)
  }

  /** Whether this rank is between {@link send} and {@link finish}. */
  get sending(): boolean {
    return this.#sending
  }

  /** Whether all ranks have this rank's message, and this rank has all of theirs. */
  get complete(): boolean {
    return this.#sending && this.#pending.size === 0
  }

  /** Sends the largest part of `buffer` and subtracts it there. A rank without samples sends no values and keeps its buffer. */
  send(buffer: Range, samples: number, effects: StrategyEffect[]): void {
    const codec = this.#codec
    const { rank } = this.#group
    const message: Range = { arena: 'outgoing', offset: 0, length: this.length }
    const payload: Range = { ...message, length: codec.words }
    if (samples > 0) {
      effects.push(
        { type: 'kernel', into: payload, inputs: [buffer], run: (into, from) => codec.encode(into, from) },
        { type: 'kernel', into: buffer, inputs: [payload], run: (into, payload) => codec.addMean(into, -1, [{ payload, weight: 1 }]) }
      )
    }
    effects.push({ type: 'fill', into: this.samples, value: samples }, { type: 'copy', into: this.#messageOf(rank), from: message })
    for (const [to, trainer] of this.#trainers.entries()) {
      if (to !== rank) effects.push({ type: 'send', id: this.#startTransfer(rank, to), to: trainer, range: message })
    }
    this.#sending = true
  }

  /** Records a `landed` or `sent` event. */
  transferred(id: string): void {
    this.#pending.delete(id)
  }

  /** Adds `factor` times the mean of the payloads, weighted by samples, to `into`. Call it once the round is {@link complete}. */
  finish(into: Range, factor: number, effects: StrategyEffect[]): void {
    const codec = this.#codec
    const messages = this.#trainers.map((_, rank) => this.#messageOf(rank))
    const sums: Range = { ...this.samples, length: 1 + this.extra.length }
    const run = (into: Float32Array, ...messages: Float32Array[]) => {
      const senders = messages.map(payload => ({ payload, weight: payload[codec.words] })).filter(({ weight }) => weight > 0)
      codec.addMean(into, factor, senders)
    }
    effects.push({ type: 'kernel', into, inputs: messages, run }, { type: 'fill', into: sums, value: 0 })
    for (const { arena, offset } of messages) {
      effects.push({ type: 'reduce', into: sums, from: { arena, offset: offset + codec.words, length: sums.length } })
    }
    this.#startRound(effects)
  }

  #startRound(effects: StrategyEffect[]): void {
    const { rank } = this.#group
    this.#round++
    this.#sending = false
    for (const [from, trainer] of this.#trainers.entries()) {
      if (from !== rank) effects.push({ type: 'receive', id: this.#startTransfer(from, rank), from: trainer, into: this.#messageOf(from) })
    }
  }

  #startTransfer(from: number, to: number): string {
    const id = `s${this.#group.generation}.${this.#round}.${from}-${to}`
    this.#pending.add(id)
    return id
  }

  #messageOf(rank: number): Range {
    return { arena: 'landing', offset: rank * this.length, length: this.length }
  }
}
