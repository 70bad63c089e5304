import { InvalidParametersError } from '../../common/index.ts'
import { booleanOption, integerOption, numberOption } from '../exchange/options.ts'
import type { Range, StrategyEffect, StrategyOptions } from '../exchange/strategy.ts'
import { codecNamed } from './codecs.ts'

/**
 * The compression settings of a strategy. They apply both to reductions over all ranks (collectives/reduction.ts) and to gradients that are
 * pushed to the owner of a shard (strategies/sharded/).
 *
 * With error feedback, a trainer keeps what the codec dropped and adds it to its next update. This residual is stored in arena `outgoing`,
 * which is neither checkpointed nor copied to a joining trainer, because a copied residual would be applied twice.
 */
export interface Coding {
  codec: string
  /** Whether error feedback is on. */
  feedback: boolean
  /** The momentum m of DGC's momentum correction. The velocity u ← m·u + g is accumulated and encoded in place of the gradient. */
  correction: number
  /** DGC's warm-up: the number of steps at each of the fractions 25 %, 6.25 %, 1.56 % and so on, down to the codec's own fraction. */
  warmUp: number
}

/** The options that {@link codingBy} reads. */
export const codingOptions = ['codec', 'error-feedback', 'momentum-correction', 'warm-up'] as const

/** @returns undefined if updates are not compressed. @throws InvalidParametersError if an option is invalid or two options conflict */
export function codingBy(strategy: string, options: StrategyOptions): Coding | undefined {
  const text = options['codec']
  const feedback = booleanOption(strategy, options, 'error-feedback', true)
  const correction = numberOption(strategy, options, 'momentum-correction', 0, { from: 0, below: 1 })
  const warmUp = integerOption(strategy, options, 'warm-up', 0, 0, 1_000_000)
  if (isPowerSgd(text)) {
    throw new InvalidParametersError(
      `strategy '${strategy}' does not support codec ${String(text)}: its factors are sums over all trainers; use allreduce, local-sgd, bmuf, slowmo or diloco`
    )
  }
  const codec = codecNamed(String(text ?? 'none'))
  if (warmUp > 0 && codec.name !== 'top-k') throw conflictError('warm-up', 'it gradually lowers the fraction that top-k sends', codec.name)
  if (correction > 0 && !(codec.feedback && feedback)) {
    throw conflictError('momentum-correction', 'it corrects the residual of error feedback', feedback ? codec.name : 'error-feedback=false')
  }
  return text === undefined ? undefined : { codec: String(text), feedback: feedback && codec.feedback, correction, warmUp }
}

/** Whether `text` names PowerSGD, which is not a {@link Codec} because a single trainer cannot encode with it. */
export const isPowerSgd = (text: unknown): text is string => typeof text === 'string' && /^powersgd(:|$)/.test(text)

const conflictError = (option: string, why: string, found: string) =>
  new InvalidParametersError(
    `option '${option}' cannot be used with ${found}: ${why}; choose a codec with error feedback, such as top-k:0.001`
  )

/** The codec for a step, counted from 1. It is the same on all trainers. */
export function codecAt({ codec, warmUp }: Coding, step: number): string {
  if (warmUp === 0) return codec
  const fraction = 0.25 ** (Math.floor((step - 1) / warmUp) + 1)
  return fraction > codecNamed(codec).fraction! ? `top-k:${fraction}` : codec
}

/** The payload size, in floats, for n floats in the given step. */
export function payloadSize(coding: Coding, n: number, step: number): number {
  return codecNamed(codecAt(coding, step)).words(n)
}

/** The largest payload size, in floats, for n floats in any step. */
export function maxPayloadSize(coding: Coding, n: number): number {
  return Math.max(codecNamed(coding.codec).words(n), payloadSize(coding, n, 1))
}

/** The number of floats that a trainer keeps between steps for an array of n floats: the residual, the velocity and the codec's state. */
export function encoderStateSize(coding: Coding, n: number): number {
  const { memory } = codecNamed(coding.codec)
  return (coding.feedback ? n : 0) + (coding.correction > 0 ? n : 0) + memory
}

/** The range of arena `outgoing`, starting at `offset`, that holds an array's encoder state. */
export function encoderStateRange(coding: Coding, n: number, offset: number): Range {
  return { arena: 'outgoing', offset, length: encoderStateSize(coding, n) }
}

/**
 * Returns the effect that encodes an array.
 *
 * @param kept - the {@link encoderStateRange}. Encoding modifies it, so pass a copy if the step may have to be undone.
 * @param seed - the seed for stochastic rounding
 * @param unit - if `from` is a sum over samples, their number, which must not be 0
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

/** Returns the effect that decodes a payload and adds it to an array. */
export function decode(coding: Coding, from: Range, into: Range, step: number): StrategyEffect {
  return { type: 'decode', codec: codecAt(coding, step), from, into }
}
