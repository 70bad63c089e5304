import t, { type Test } from 'tap'
import { openDataset } from '../../datasets/index.ts'
import { npy } from './fixtures.ts'

type Files = Record<string, Buffer>

const open = (t: Test, files: Files) => openDataset(`npy:${t.testdir(files)}`)
const both = (x: Buffer, y: Buffer): Files => ({ 'x_train.npy': x, 'y_train.npy': y, 'x_test.npy': x, 'y_test.npy': y })

t.test('NumPy arrays with class labels are read, whatever their dtype', async t => {
  const x = [1.5, 2, 3, 4, 5, 6]
  for (const made of [Float32Array.from(x), Float64Array.from(x)]) {
    const { shape, classes, positions, targets, train } = await open(t, both(npy([3, 2], made), npy([3], BigInt64Array.of(0n, 4n, -1n))))
    t.strictSame({ shape, classes, positions, targets }, { shape: [2], classes: 5, positions: undefined, targets: undefined })
    const [into, labels] = [new Float32Array(4), new Int32Array(2)]
    train.read([2, 0], into, labels)
    t.strictSame([...into, ...labels], [5, 6, 1.5, 2, -1, 0])
  }
  const bytes = await open(t, both(npy([2, 1, 1, 2], Uint8Array.of(0, 255, 7, 8)), npy([2], Uint8Array.of(1, 0))))
  t.match(bytes, { shape: [1, 1, 2], classes: 2 })
})

t.test('float labels are regression targets and keep their exact bits', async t => {
  const y = Float32Array.of(0.1, -2.5, 1e-9, 3)
  const data = await open(t, both(npy([2], Int32Array.of(1, 2)), npy([2, 2], y)))
  t.match(data, { shape: [1], classes: 2, positions: 2, targets: true, fingerprint: { targets: true, positions: 2 } })
  const labels = new Int32Array(4)
  data.test.read([0, 1], new Float32Array(2), labels)
  t.strictSame(new Float32Array(labels.buffer), y)
})

t.test('an invalid array is rejected with its file name', async t => {
  const good = npy([2], Int32Array.of(1, 2))
  const wrong: [Files, RegExp][] = [
    [{ 'x_train.npy': good }, /x_train\.npy is the only training array.*y_train\.npy/],
    [both(good.subarray(0, -1), good), /x_(train|test)\.npy: is truncated or damaged: shape \[2\] needs 136 bytes, but the file has 135/],
    [both(Buffer.from('PK'), good), /x_(train|test)\.npy: is not a \.npy file/],
    [both(good, npy([1], Int32Array.of(1))), /y_train\.npy: \[1\] does not have a label for each of the 2 samples/]
  ]
  for (const [files, message] of wrong) await t.rejects(open(t, files), { exitCode: 2, message })
})
