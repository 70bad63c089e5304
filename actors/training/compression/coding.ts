import { InvalidParametersError } from '../../../common/index.ts'
import { booleanOption, integerOption, numberOption } from '../strategies/options.ts'
import type { Range, StrategyEffect, StrategyOptions } from '../strategies/strategy.ts'
import { codecNamed } from './codecs.ts'

/**
 * How a strategy's updates are encoded: the one seam behind which every codec stands, for sums of all ranks (summation.ts) and for
 * gradients on their way to a shard's owner (shards.ts).
 *
 * What a codec leaves out, a trainer keeps for itself and adds to what it sends next (error feedback). It lies in arena `outgoing`, which
 * neither a checkpoint holds nor a newcomer is given: another's would be counted twice.
 */
export interface Coding {
  codec: string
  /** What is left out is kept. */
  feedback: boolean
  /** DGC's momentum correction: m of u ← m·u + g, whose sum is what is encoded. */
  correction: number
  /** DGC's warm-up: steps each of the shares 25, 6.25, 1.56 … %, down to the codec's own. */
  warmUp: number
}

/** Options that {@link codingBy} takes. */
export const codingOptions = ['codec', 'error-feedback', 'momentum-correction', 'warm-up'] as const

/** @returns undefined where updates travel as they are. @throws InvalidParametersError that says what a codec may be, or why two options exclude each other */
export function codingBy(strategy: string, options: StrategyOptions): Coding | undefined {
  const text = options['codec']
  const feedback = booleanOption(strategy, options, 'error-feedback', true)
  const correction = numberOption(strategy, options, 'momentum-correction', 0, { from: 0, below: 1 })
  const warmUp = integerOption(strategy, options, 'warm-up', 0, 0, 1_000_000)
  if (isPower(text)) {
    throw new InvalidParametersError(
      `strategy '${strategy}' takes no codec ${String(text)}: its factors are sums over all trainers; allreduce, local-sgd, bmuf, slowmo and diloco make such`
    )
  }
  const codec = codecNamed(String(text ?? 'none'))
  if (warmUp > 0 && codec.name !== 'top-k') throw excluded('warm-up', 'it warms the share of top-k up', codec.name)
  if (correction > 0 && !(codec.feedback && feedback)) {
    throw excluded('momentum-correction', 'it corrects what error feedback keeps', feedback ? codec.name : 'error-feedback=false')
  }
  return text === undefined ? undefined : { codec: String(text), feedback: feedback && codec.feedback, correction, warmUp }
}

/** Whether a codec's name is PowerSGD's, which no single trainer can encode with. */
export const isPower = (text: unknown): text is string => typeof text === 'string' && /^powersgd(:|$)/.test(text)

const excluded = (option: string, why: string, found: string) =>
  new InvalidParametersError(
    `option '${option}' makes no sense with ${found}: ${why}; name a codec that keeps what it leaves out, such as top-k:0.001`
  )

/** The codec of a step, from 1: the same on all trainers. */
export function codecAt({ codec, warmUp }: Coding, step: number): string {
  if (warmUp === 0) return codec
  const share = 0.25 ** (Math.floor((step - 1) / warmUp) + 1)
  return share > codecNamed(codec).share! ? `top-k:${share}` : codec
}

/** Floats of the words that n floats become after `step` steps. */
export function wordsAt(coding: Coding, n: number, step: number): number {
  return codecNamed(codecAt(coding, step)).words(n)
}

/** The most floats of words that n floats become in any step. */
export function mostWords(coding: Coding, n: number): number {
  return Math.max(codecNamed(coding.codec).words(n), wordsAt(coding, n, 1))
}

/** What a trainer keeps from step to step of one array of n floats: the residual, the momentum, the codec's own memory. */
export function keptOf(coding: Coding, n: number): number {
  const { memory } = codecNamed(coding.codec)
  return (coding.feedback ? n : 0) + (coding.correction > 0 ? n : 0) + memory
}

/** Arena `outgoing` from `offset` on, where an array's {@link keptOf} floats lie. */
export function keptAt(coding: Coding, n: number, offset: number): Range {
  return { arena: 'outgoing', offset, length: keptOf(coding, n) }
}

/**
 * Encodes an array.
 *
 * @param kept - {@link keptAt}; changed, so that whoever may have to take the step back encodes with a copy
 * @param seed - of codecs that round at random
 * @param unit - the samples that `from` is a sum over, where it is one; not 0
 */
export function encode(
  coding: Coding,
  { from, into, kept, step, seed, unit }: { from: Range; into: Range; kept: Range; step: number; seed: number; unit?: number | undefined }
): StrategyEffect {
  const codec = codecAt(coding, step)
  const { memory } = codecNamed(codec)
  let at = kept.offset
  const next = (length: number): Range => {
    at += length
    return { arena: kept.arena, offset: at - length, length }
  }
  return {
    type: 'encode',
    codec,
    from,
    into,
    seed,
    ...(coding.feedback && { residual: next(from.length) }),
    ...(coding.correction > 0 && { velocity: next(from.length), momentum: coding.correction }),
    ...(memory > 0 && { memory: next(memory) }),
    ...(unit !== undefined && { unit })
  }
}

/** Adds the floats of words to an array. */
export function decode(coding: Coding, from: Range, into: Range, step: number): StrategyEffect {
  return { type: 'decode', codec: codecAt(coding, step), from, into }
}
