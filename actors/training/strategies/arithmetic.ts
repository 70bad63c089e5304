import { add, blend, combine } from '../../../native/index.ts'
import { codecNamed } from '../compression/codecs.ts'
import { aggregate, aggregationNamed } from '../exchange/aggregation.ts'
import { fillEmpty, multiply, orthonormalise } from '../exchange/matrices.ts'
import type { Arena, Range, StrategyEffect } from '../exchange/strategy.ts'

const arithmeticTypes = [
  'reduce',
  'copy',
  'blend',
  'combine',
  'fill',
  'offset',
  'multiply',
  'divide',
  'root',
  'encode',
  'decode',
  'matmul',
  'orthonormalise',
  'fill-empty',
  'aggregate',
  'kernel'
] as const
const arithmetic: ReadonlySet<string> = new Set(arithmeticTypes)

/** The effects that only compute on arenas. */
export type ArithmeticEffect = Extract<StrategyEffect, { type: (typeof arithmeticTypes)[number] }>

/** The float32 memory of each arena. */
export type Arenas = Record<Arena, Float32Array>

/** Whether {@link runArithmetic} can execute `effect`. */
export function isArithmetic(effect: StrategyEffect): effect is ArithmeticEffect {
  return arithmetic.has(effect.type)
}

/** Returns a view of the floats in `range`. @throws RangeError if the range is outside its arena, which is a bug in the caller */
export function view(arenas: Arenas, range: Range): Float32Array {
  const arena = arenas[range.arena]
  const end = range.offset + range.length
  if (!(range.offset >= 0 && range.length >= 0 && end <= arena.length)) {
    throw new RangeError(`range ${range.arena}[${range.offset}, ${end}) is outside the arena, which has ${arena.length} floats`)
  }
  return arena.subarray(range.offset, end)
}

/** Executes an arithmetic effect. Elements are processed in ascending order, so the result is bitwise identical on every machine. */
export function runArithmetic(effect: ArithmeticEffect, arenas: Arenas): void {
  const into = view(arenas, effect.into)
  if (effect.type === 'fill') {
    into.fill(effect.value)
    return
  }
  if (effect.type === 'kernel') {
    effect.run(into, ...effect.inputs.map(range => view(arenas, range)))
    return
  }
  if (effect.type === 'offset') {
    const value = Math.fround(effect.value)
    for (let i = 0; i < into.length; i++) into[i] = into[i]! + value
    return
  }
  if (effect.type === 'matmul') {
    const { rows, inner, columns, transposeA = false, transposeB = false, scale = 1, keep = 0 } = effect
    const [a, b] = [view(arenas, effect.a), view(arenas, effect.b)]
    if (into.length !== rows * columns || a.length !== rows * inner || b.length !== inner * columns) {
      throw new RangeError(`matmul of ${a.length} and ${b.length} floats into ${into.length} as ${rows} × ${inner} × ${columns}`)
    }
    multiply(into, a, b, { rows, inner, columns, transposeA, transposeB, scale, keep })
    return
  }
  if (effect.type === 'orthonormalise' || effect.type === 'fill-empty') {
    const { rows, columns } = effect
    if (into.length !== rows * columns) throw new RangeError(`${effect.type} of ${into.length} floats as ${rows} × ${columns}`)
    if (effect.type === 'orthonormalise') orthonormalise(into, rows, columns)
    else fillEmpty(into, rows, columns, effect.seed)
    return
  }
  const from = view(arenas, effect.from)
  switch (effect.type) {
    case 'encode':
      encode(effect, arenas)
      return
    case 'decode': {
      const before = into.slice()
      if (!codecNamed(effect.codec).decode(from, into)) into.set(before)
      return
    }
    case 'aggregate': {
      const tail = view(arenas, effect.tail)
      const tails = parts(view(arenas, effect.tails), tail.length)
      const vectors = tails.map((_, r) => from.subarray(r * into.length, (r + 1) * into.length))
      aggregate(aggregationNamed(effect.rule), { vectors, tails, samples: effect.samples, counts: effect.counts ?? 0 }, into, tail)
      return
    }
  }
  if (into.length !== from.length) throw new RangeError(`${effect.type} of ${from.length} floats into ${into.length}`)
  switch (effect.type) {
    case 'copy':
      into.set(from)
      return
    case 'reduce':
      add(into, from)
      return
    case 'blend':
      blend(into, from, effect.factor)
      return
    case 'combine':
      combine(into, from, effect.alpha, effect.beta)
      return
    case 'root':
      for (let i = 0; i < into.length; i++) into[i] = Math.sqrt(Math.fround(Math.max(0, from[i]!) + effect.epsilon))
      return
    case 'multiply':
    case 'divide': {
      const by = view(arenas, effect.by)
      if (by.length !== into.length && by.length !== 1) throw new RangeError(`${effect.type} of ${into.length} floats by ${by.length}`)
      // Read the scalar before the loop, because `by` may overlap `into`.
      const one = by.length === 1 ? by[0]! : undefined
      const multiply = effect.type === 'multiply'
      for (let i = 0; i < into.length; i++) {
        const b = one ?? by[i]!
        into[i] = multiply ? from[i]! * b : b === 0 ? 0 : from[i]! / b
      }
    }
  }
}

/** Splits `all` into views of `length` floats each. */
function parts(all: Float32Array, length: number): Float32Array[] {
  return Array.from({ length: all.length / length }, (_, i) => all.subarray(i * length, (i + 1) * length))
}

/** Keeps an overflow in one step from corrupting a trainer's residual permanently. */
const finiteOrZero = (x: number) => (Number.isFinite(x) ? x : 0)

function encode(effect: Extract<ArithmeticEffect, { type: 'encode' }>, arenas: Arenas): void {
  const [from, into] = [view(arenas, effect.from), view(arenas, effect.into)]
  const codec = codecNamed(effect.codec)
  const memory = effect.memory && view(arenas, effect.memory)
  const { seed, unit = 1 } = effect
  const encoding = { seed, unit, memory }
  if (effect.residual === undefined) {
    codec.encode(from, into, encoding)
    return
  }
  const residual = view(arenas, effect.residual)
  const velocity = effect.velocity && view(arenas, effect.velocity)
  // The velocity and the residual are stored per sample, because the next sum may cover a different number of samples.
  if (velocity !== undefined) combine(velocity, from, unit * (effect.momentum ?? 0), 1)
  combine(residual, velocity ?? from, unit, 1)
  codec.encode(residual, into, encoding)
  const sent = new Float32Array(residual.length)
  if (!codec.decode(into, sent)) sent.fill(0)
  for (let i = 0; i < residual.length; i++) {
    residual[i] = finiteOrZero((residual[i]! - sent[i]!) / unit)
    // Momentum that has been sent must not move the same element again.
    if (velocity !== undefined) velocity[i] = sent[i] === 0 ? finiteOrZero(velocity[i]! / unit) : 0
  }
  codec.clip?.(residual, encoding)
}
