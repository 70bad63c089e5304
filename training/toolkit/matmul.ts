/**
 * A fast matrix product that gives the same bits on every machine.
 *
 * Replicas apply their updates independently and are never compared, so an update must not depend on the processor. An optimized product
 * does, because the order of its additions changes with the instruction set and the number of threads. The order stops mattering if no
 * addition has to round. So each row of the left operand and each column of the right one is first rounded to a multiple of a power of two,
 * chosen so that every partial sum of their products fits into the 53 bits of a float64. ONNX Runtime and plain JavaScript then compute the
 * same exact sums.
 */
import { formulaModel } from '../../models/index.ts'
import { createSession, type NativeSession, nativeReport } from '../../native/index.ts'
import { multiply, type ProductShape } from '../exchange/matrices.ts'
import { loadOnnxRuntime } from '../platform/load-onnx-runtime.ts'

const FLOAT64_BITS = 53
const FLOAT32_EXPONENT = 0x7f80_0000
/** A product with fewer multiplications takes less time in JavaScript than a call of ONNX Runtime does. */
const MIN_SESSION_MULTIPLICATIONS = 2 ** 15
/** The most floats of scratch space that are kept for the next product. */
const MAX_KEPT_FLOATS = 2 ** 24

let threads = 1
let scratch = new Float32Array(0)
/** The session for each combination of transpositions. It is undefined if this process cannot run sessions synchronously. */
const sessions = new Map<string, NativeSession | undefined>()

/** Sets the number of threads that large products use. It does not affect their results. */
export function setMatmulThreads(count: number): void {
  threads = count
  sessions.clear()
}

/**
 * Computes into ← keep·into + scale·op(a)·op(b) for row-major matrices, where op(a) is rows × inner and op(b) is inner × columns. `into`
 * may be one of the operands. On Linux with the native addon, large products run in ONNX Runtime on the trainer's CPU threads.
 *
 * The result is the same on every machine. For that, each row of op(a) and each column of op(b) is rounded to ⌊(53 − log₂ inner) / 2⌋ bits
 * of its largest magnitude, which is 21 bits for an `inner` of 2,048.
 *
 * @throws RangeError if the length of an array does not match the shape
 */
export function matmul(into: Float32Array, a: Float32Array, b: Float32Array, shape: ProductShape): void {
  const { rows, inner, columns, transposeA = false, transposeB = false, scale = 1, keep = 0 } = shape
  if (a.length !== rows * inner || b.length !== inner * columns || into.length !== rows * columns) {
    throw new RangeError(`matmul of ${a.length} and ${b.length} floats into ${into.length} as ${rows} × ${inner} × ${columns}`)
  }
  const space = scratchOf(into.length + a.length + b.length)
  const product = space.subarray(0, into.length)
  const left = space.subarray(into.length, into.length + a.length)
  const symmetric = a === b && transposeA !== transposeB && rows === columns
  const right = symmetric ? left : space.subarray(into.length + a.length)
  const bits = (FLOAT64_BITS - (32 - Math.clz32(inner - 1))) >> 1
  if (transposeA) roundColumns(left, a, rows, bits)
  else roundRows(left, a, inner, bits)
  if (!symmetric) {
    if (transposeB) roundRows(right, b, inner, bits)
    else roundColumns(right, b, columns, bits)
  }

  const session = rows * inner * columns < MIN_SESSION_MULTIPLICATIONS ? undefined : sessionFor(transposeA, transposeB)
  if (session === undefined) multiply(product, left, right, { rows, inner, columns, transposeA, transposeB })
  else {
    const feeds = {
      a: { type: 'float32', dims: transposeA ? [inner, rows] : [rows, inner], data: left },
      b: { type: 'float32', dims: transposeB ? [columns, inner] : [inner, columns], data: right }
    }
    session.run(feeds, { product: { type: 'float32', dims: [rows, columns], data: product } })
  }
  // Adding 0 turns −0 into 0. The sign of a zero is the one thing in which exact sums can differ.
  if (keep === 0) for (let i = 0; i < into.length; i++) into[i] = scale * (product[i] + 0)
  else for (let i = 0; i < into.length; i++) into[i] = keep * into[i] + scale * (product[i] + 0)
}

function scratchOf(floats: number): Float32Array {
  if (floats > MAX_KEPT_FLOATS) return new Float32Array(floats)
  if (floats > scratch.length) scratch = new Float32Array(floats)
  return scratch.subarray(0, floats)
}

function sessionFor(transposeA: boolean, transposeB: boolean): NativeSession | undefined {
  const key = `${transposeA} ${transposeB}`
  if (!sessions.has(key)) {
    // onnxruntime-node's own sessions are asynchronous, so without the addon there is no reason to load it.
    const usable = nativeReport().problem === undefined && loadOnnxRuntime().telemetryIsConfigured
    sessions.set(key, usable ? createSession(productModel(transposeA, transposeB), threads) : undefined)
  }
  return sessions.get(key)
}

/** Returns an ONNX model that multiplies two float32 matrices in float64. */
function productModel(transposeA: boolean, transposeB: boolean): Uint8Array {
  const [FLOAT, DOUBLE] = [1, 11]
  const a = { type: 'float32' as const, shape: transposeA ? ['inner', 'rows'] : ['rows', 'inner'] }
  const b = { type: 'float32' as const, shape: transposeB ? ['columns', 'inner'] : ['inner', 'columns'] }
  return formulaModel({ a, b }, apply => {
    const operands = ['a', 'b'].map(name => apply('Cast', [name], { to: DOUBLE }))
    const product = apply('Gemm', operands, { transA: Number(transposeA), transB: Number(transposeB) })
    return { product: apply('Cast', [product], { to: FLOAT }) }
  }).model
}

const wordsOf = (floats: Float32Array) => new Int32Array(floats.buffer, floats.byteOffset, floats.length)
const power = new Float32Array(1)
const powerWord = wordsOf(power)

/**
 * Returns the number c for which x + c − c rounds x to `bits` bits of a line's largest magnitude. The sum has no bits below that unit.
 *
 * @param exponent - the largest exponent field among the line's floats. With an infinity or a NaN, the whole line becomes NaN.
 */
function rounderFor(exponent: number, bits: number): number {
  // Subnormal numbers have the unit of the smallest normal ones.
  powerWord[0] = Math.max(exponent, 1 << 23)
  return 1.5 * power[0] * (1 << 26) * (1 << (FLOAT64_BITS - 26 - bits))
}

function roundRows(into: Float32Array, from: Float32Array, width: number, bits: number): void {
  const words = wordsOf(from)
  for (let start = 0; start < from.length; start += width) {
    const end = start + width
    let exponent = 0
    for (let i = start; i < end; i++) exponent = Math.max(exponent, words[i] & FLOAT32_EXPONENT)
    const c = rounderFor(exponent, bits)
    for (let i = start; i < end; i++) into[i] = from[i] + c - c
  }
}

function roundColumns(into: Float32Array, from: Float32Array, width: number, bits: number): void {
  const words = wordsOf(from)
  const exponents = new Int32Array(width)
  for (let start = 0; start < from.length; start += width) {
    for (let j = 0; j < width; j++) exponents[j] = Math.max(exponents[j], words[start + j] & FLOAT32_EXPONENT)
  }
  const c = new Float64Array(width)
  for (let j = 0; j < width; j++) c[j] = rounderFor(exponents[j], bits)
  for (let start = 0; start < from.length; start += width) {
    for (let j = 0; j < width; j++) into[start + j] = from[start + j] + c[j] - c[j]
  }
}
