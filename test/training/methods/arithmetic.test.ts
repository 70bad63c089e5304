import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { multiply } from '../../../training/exchange/matrices.ts'
import { packBits, quantize, unpackBits } from '../../../training/methods/quantization.ts'
import { createOptimizer, needsHost, parseOptimizer } from '../../../training/optimizers/index.ts'
import { testSeed } from '../../seed.ts'

const seed = String(testSeed())
t.comment('seed', seed)
const rng = createRng(seed)
const random = (length: number) => Float32Array.from({ length }, () => rng.normal())

t.test('the effect matmul gives the bits of a plain sum in float64, for any size and for a matrix times its own transpose', async t => {
  for (let run = 0; run < 100; run++) {
    const symmetric = run % 2 === 0
    const [rows, inner, transposeA] = [1 + rng.int(11), 1 + rng.int(11), rng.int(2) === 0]
    const [columns, transposeB] = symmetric ? [rows, !transposeA] : [1 + rng.int(11), rng.int(2) === 0]
    const a = random(rows * inner)
    const b = symmetric ? a : random(inner * columns)
    const into = random(rows * columns)
    const expected = into.map((before, at) => {
      const [i, j] = [Math.floor(at / columns), at % columns]
      let sum = 0
      for (let k = 0; k < inner; k++) sum += a[transposeA ? k * rows + i : i * inner + k] * b[transposeB ? j * inner + k : k * columns + j]
      return 0.5 * before - 3 * sum
    })
    multiply(into, a, b, { rows, inner, columns, transposeA, transposeB, keep: 0.5, scale: -3 })
    t.strictSame(into, expected)
  }
})

t.test('packed integers of any width are read back', async t => {
  for (let bits = 1; bits <= 31; bits++) {
    const values = Uint32Array.from({ length: 37 }, (_, i) => (i % 3 === 0 ? 2 ** bits - 1 : Math.floor(rng.float() * 2 ** bits)))
    const packed = random(Math.ceil((37 * bits) / 32))
    packBits(values, bits, packed)
    t.strictSame(unpackBits(packed.slice(), bits, 37), values)
  }
})

t.test('quantization keeps a single value and equal values, and does not hide a NaN', async t => {
  for (const values of [[3], [-2, -2, -2], [0, 0], [Number.NaN]]) {
    const table = new Float32Array(4)
    t.strictSame(
      Array.from(quantize(Float32Array.from(values), table), code => table[code]),
      values
    )
  }
})

t.test('muon treats a convolution kernel as a matrix, and a zero gradient changes nothing', async t => {
  const step = (shape: number[], gradients: Float32Array) => {
    const optimizer = createOptimizer(
      { name: 'muon' },
      { total: 36, parameters: [{ shape, offset: 0, size: 36, lrMult: 1, decayMult: 1 }] }
    )
    const parameters = new Float32Array(36).fill(1)
    optimizer.apply({ parameters, gradients, state: new Float32Array(optimizer.stateFloats), rate: 0.1, scale: 1 })
    return parameters
  }
  const gradients = random(36)
  t.strictSame(step([2, 2, 3, 3], gradients), step([2, 18], gradients))
  t.strictNotSame(step([2, 18], gradients), step([36], gradients))
  t.strictSame(step([2, 18], new Float32Array(36)), new Float32Array(36).fill(1))
})

t.test('muon runs on the host, also in a parameter group, and its settings are checked', async t => {
  t.ok(needsHost({ name: 'adamw', groups: [{ parameters: 'fc*', optimizer: { name: 'muon' } }] }))
  t.notOk(needsHost({ name: 'adamw' }))
  t.doesNotThrow(() => parseOptimizer({ name: 'muon', nesterov: true }))
  t.throws(() => parseOptimizer({ name: 'muon', iterations: 2.5 }), /'iterations' of optimizer 'muon' must be an integer from 1 to 99/)
  t.throws(() => parseOptimizer({ name: 'muon', scaling: 'none' }), /must be adamw or original/)
})
