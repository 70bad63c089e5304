import { add, blend, combine, scale as scaleBy } from '../../native/index.ts'
import { codecNamed } from '../compression/codecs.ts'
import { aggregate, aggregationNamed } from '../exchange/aggregation.ts'
import { fillEmpty, multiply, orthonormalise } from '../exchange/matrices.ts'
import type { Arena, Range, StrategyEffect } from '../exchange/strategy.ts'

/** The effects that only compute on arenas. */
export type ArithmeticEffect = Exclude<Extract<StrategyEffect, { into: Range }>, { type: 'receive' }>

/** The float32 memory of each arena. */
export type Arenas = Record<Arena, Float32Array>

/** Whether {@link runArithmetic} can execute `effect`. */
export function isArithmetic(effect: StrategyEffect): effect is ArithmeticEffect {
  return Object.hasOwn(operations, effect.type)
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
  const operation = operations[effect.type] as Operation<ArithmeticEffect>
  operation(effect, view(arenas, effect.into), arenas)
}

type Operation<Effect> = (effect: Effect, into: Float32Array, arenas: Arenas) => void

const operations: { [Type in ArithmeticEffect['type']]: Operation<ArithmeticEffect & { type: Type }> } = {
  fill: ({ value }, into) => into.fill(value),
  copy: (effect, into, arenas) => into.set(operand(effect, arenas)),
  reduce: (effect, into, arenas) => add(into, operand(effect, arenas)),
  blend: (effect, into, arenas) => blend(into, operand(effect, arenas), effect.factor),
  combine: (effect, into, arenas) => combine(into, operand(effect, arenas), effect.alpha, effect.beta),
  multiply: multiplyOrDivide,
  divide: multiplyOrDivide,
  offset(effect, into) {
    const value = Math.fround(effect.value)
    for (let i = 0; i < into.length; i++) into[i] = into[i]! + value
  },
  root(effect, into, arenas) {
    const from = operand(effect, arenas)
    for (let i = 0; i < into.length; i++) into[i] = Math.sqrt(Math.fround(Math.max(0, from[i]!) + effect.epsilon))
  },
  matmul(effect, into, arenas) {
    const { rows, inner, columns, transposeA = false, transposeB = false, scale = 1, keep = 0 } = effect
    const [a, b] = [view(arenas, effect.a), view(arenas, effect.b)]
    if (into.length !== rows * columns || a.length !== rows * inner || b.length !== inner * columns) {
      throw new RangeError(`matmul of ${a.length} and ${b.length} floats into ${into.length} as ${rows} × ${inner} × ${columns}`)
    }
    multiply(into, a, b, { rows, inner, columns, transposeA, transposeB, scale, keep })
  },
  orthonormalise: (effect, into) => orthonormalise(asMatrix(effect, into), effect.rows, effect.columns),
  'fill-empty': (effect, into) => fillEmpty(asMatrix(effect, into), effect.rows, effect.columns, effect.seed),
  encode,
  decode({ codec, from }, into, arenas) {
    const before = into.slice()
    if (!codecNamed(codec).decode(view(arenas, from), into)) into.set(before)
  },
  aggregate(effect, into, arenas) {
    const [from, tail] = [view(arenas, effect.from), view(arenas, effect.tail)]
    const tails = parts(view(arenas, effect.tails), tail.length)
    const vectors = tails.map((_, r) => from.subarray(r * into.length, (r + 1) * into.length))
    aggregate(aggregationNamed(effect.rule), { vectors, tails, samples: effect.samples, counts: effect.counts }, into, tail)
  },
  kernel: (effect, into, arenas) => effect.run(into, ...effect.inputs.map(range => view(arenas, range)))
}

/** Returns the input of an element-wise effect, which must be as long as its output. */
function operand({ type, into, from }: { type: string; into: Range; from: Range }, arenas: Arenas): Float32Array {
  if (into.length !== from.length) throw new RangeError(`${type} of ${from.length} floats into ${into.length}`)
  return view(arenas, from)
}

function asMatrix({ type, rows, columns }: { type: string; rows: number; columns: number }, values: Float32Array): Float32Array {
  if (values.length !== rows * columns) throw new RangeError(`${type} of ${values.length} floats as ${rows} × ${columns}`)
  return values
}

function multiplyOrDivide(effect: Extract<ArithmeticEffect, { by: Range }>, into: Float32Array, arenas: Arenas): void {
  const [from, by] = [operand(effect, arenas), view(arenas, effect.by)]
  if (by.length !== into.length && by.length !== 1) throw new RangeError(`${effect.type} of ${into.length} floats by ${by.length}`)
  // Read the scalar before the loop, because `by` may overlap `into`.
  const one = by.length === 1 ? by[0]! : undefined
  const multiply = effect.type === 'multiply'
  const distance = effect.from.arena === effect.into.arena ? Math.abs(effect.from.offset - effect.into.offset) : into.length
  if (one !== undefined && (multiply || hasExactInverse(one)) && (distance === 0 || distance >= into.length)) {
    if (distance > 0) into.set(from)
    scaleBy(into, multiply ? one : 1 / one)
  } else if (one !== undefined && one !== 0 && !multiply) divideBy(into, from, one)
  else {
    for (let i = 0; i < into.length; i++) {
      const b = one ?? by[i]!
      into[i] = multiply ? from[i]! * b : b === 0 ? 0 : from[i]! / b
    }
  }
}

/** Whether multiplying by the inverse rounds as dividing does, because the number is a power of two. */
const hasExactInverse = (x: number) => Number.isInteger(x) && x >= 1 && x <= 2 ** 30 && (x & (x - 1)) === 0

function divideBy(into: Float32Array, from: Float32Array, divisor: number): void {
  const { length } = into
  for (let i = 0; i < length; i++) into[i] = from[i]! / divisor
}

/** Splits `all` into views of `length` floats each. */
function parts(all: Float32Array, length: number): Float32Array[] {
  return Array.from({ length: all.length / length }, (_, i) => all.subarray(i * length, (i + 1) * length))
}

/** Keeps an overflow in one step from corrupting a trainer's residual permanently. */
const finiteOrZero = (x: number) => (Number.isFinite(x) ? x : 0)

function encode(effect: Extract<ArithmeticEffect, { type: 'encode' }>, into: Float32Array, arenas: Arenas): void {
  const from = view(arenas, effect.from)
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
