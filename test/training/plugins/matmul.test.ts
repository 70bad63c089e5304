import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { multiply } from '../../../training/exchange/matrices.ts'
import { matmul, setMatmulThreads } from '../../../training/toolkit/matmul.ts'
import { testSeed } from '../../seed.ts'

const seed = String(testSeed())
t.comment('seed', seed)
t.teardown(() => setMatmulThreads(1))
const rng = createRng(seed)
const random = (length: number) => Float32Array.from({ length }, () => rng.normal())
const bytes = (floats: Float32Array) => Buffer.from(floats.buffer)

function transposed(matrix: Float32Array, rows: number, columns: number): Float32Array {
  return matrix.map((_, at) => matrix[(at % rows) * columns + Math.floor(at / rows)])
}

t.test('a large product has the bits of its single sums, which run in JavaScript, in any order and with any threads', async t => {
  const [rows, inner, columns] = [21, 512, 19]
  const cases: Record<string, (length: number, isLeft: boolean) => Float32Array> = {
    normal: random,
    'wide-ranging': length => random(length).map(x => x * 2 ** (rng.int(40) - 20)),
    subnormal: (length, isLeft) => random(length).map(x => x * (isLeft ? 1e-41 : 1e20)),
    'signed zero': (length, isLeft) => new Float32Array(length).fill(isLeft ? -1 : 0),
    // The partial sums grow as large as they can and then cancel, so a single rounded addition would show in the result.
    cancelling: (length, isLeft) =>
      Float32Array.from({ length }, (_, at) => (2 - 1e-4 * rng.float()) * (isLeft && at % inner >= inner / 2 ? -1 : 1))
  }
  for (const [name, values] of Object.entries(cases)) {
    const [a, bTransposed] = [values(rows * inner, true), values(columns * inner, false)]
    const line = (matrix: Float32Array, i: number) => matrix.slice(i * inner, (i + 1) * inner).reverse()
    const expected = new Float32Array(rows * columns)
    for (let at = 0; at < expected.length; at++) {
      const [row, column] = [line(a, Math.floor(at / columns)), line(bTransposed, at % columns)]
      matmul(expected.subarray(at, at + 1), row, column, { rows: 1, inner, columns: 1 })
    }
    setMatmulThreads(1 + rng.int(3))
    for (const transposeA of [false, true]) {
      for (const transposeB of [false, true]) {
        const into = random(rows * columns)
        const left = transposeA ? transposed(a, rows, inner) : a
        const right = transposeB ? bTransposed : transposed(bTransposed, columns, inner)
        matmul(into, left, right, { rows, inner, columns, transposeA, transposeB })
        t.ok(bytes(into).equals(bytes(expected)), `${name} values, transposed ${transposeA} and ${transposeB}`)
      }
    }
  }
})

t.test('a product is close to the sum in float64, also in place and for a matrix times its own transpose', async t => {
  for (const side of [1, 5, 40]) {
    for (const transposeA of [false, true]) {
      for (const transposeB of [false, true]) {
        const shape = { rows: side, inner: side, columns: side, transposeA, transposeB, keep: 0.5, scale: -3 }
        const x = random(side * side)
        const expected = x.slice()
        multiply(expected, x, x, shape)
        matmul(x, x, x, shape)
        const error = Math.max(...x.map((value, i) => Math.abs(value - expected[i])))
        t.ok(error < 1e-6 * Math.max(1, ...expected.map(Math.abs)), `the error is ${error}`)
      }
    }
  }
})

t.test('a value that is not finite is not hidden, and a wrong shape is refused', async t => {
  for (const value of [Number.NaN, Number.POSITIVE_INFINITY]) {
    const [into, a] = [new Float32Array(1600), random(1600).fill(value, 0, 1)]
    matmul(into, a, random(1600), { rows: 40, inner: 40, columns: 40 })
    t.ok(into.every((x, at) => Number.isNaN(x) === at < 40))
  }
  t.throws(() => matmul(random(4), random(6), random(5), { rows: 2, inner: 3, columns: 2 }), /matmul of 6 and 5 floats into 4 as 2 × 3 × 2/)
})
