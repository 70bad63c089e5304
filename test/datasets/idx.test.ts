// runs long
import { truncate, writeFile } from 'node:fs/promises'
import path from 'node:path'
import { gzipSync } from 'node:zlib'
import * as fc from 'fast-check'
import t from 'tap'
import { AbortedError, GradmeshError, MalformedError, TooLargeError } from '../../common/index.ts'
import { storedSource } from '../../datasets/formats/byte-source.ts'
import { readIdx } from '../../datasets/formats/idx.ts'
import { openDataset } from '../../datasets/index.ts'
import { LocalStorage } from '../../datasets/storage/local.ts'
import { testSeed } from '../seed.ts'
import { idxBytes, writeIdxFolder } from './fixtures.ts'

const seed = testSeed()
t.comment('seed', seed)

const folder = t.testdir()
let files = 0

/** Reads `bytes` as an IDX file of `rank` dimensions. */
async function read(bytes: Uint8Array, rank: number, signal?: AbortSignal) {
  const name = path.join(folder, `file-${files++}`)
  await writeFile(name, bytes)
  return await readFile(name, rank, signal)
}

async function readFile(name: string, rank: number, signal?: AbortSignal) {
  const storage = new LocalStorage()
  try {
    return await readIdx(storedSource(storage, { ...(await storage.stat(name))!, displayName: 'FILE' }), rank, signal)
  } finally {
    await storage.close()
  }
}

const array = fc.tuple(fc.integer({ min: 1, max: 20 }), fc.integer({ min: 1, max: 12 }), fc.integer({ min: 1, max: 12 })).chain(dims => {
  const size = dims[0] * dims[1] * dims[2]
  return fc.record({ dims: fc.constant(dims), data: fc.uint8Array({ minLength: size, maxLength: size }), zip: fc.boolean() })
})

t.test('written arrays are read back, plain and gzip', async () => {
  await fc.assert(
    fc.property(array, async ({ dims, data, zip }) => {
      const bytes = idxBytes(dims, data)
      const found = await read(zip ? gzipSync(bytes) : bytes, 3)
      return found.dims.join() === dims.join() && Buffer.compare(found.data, data) === 0
    }),
    { seed, numRuns: 60 }
  )
})

t.test('a file truncated at any point is rejected with a one-line error, plain and gzip', async t => {
  await fc.assert(
    fc.property(array, fc.double({ min: 0, max: 0.999, noNaN: true }), async ({ dims, data, zip }, part) => {
      const bytes = zip ? gzipSync(idxBytes(dims, data)) : idxBytes(dims, data)
      const error = await read(bytes.subarray(0, Math.floor(bytes.length * part)), 3).catch(error => error)
      t.ok(error instanceof MalformedError)
      t.match(error.message, /^FILE: [^\n]*$/)
    }),
    { seed, numRuns: 60 }
  )
})

t.test('arbitrary bytes are either read or rejected with a GradmeshError', async t => {
  const header = fc.tuple(
    fc.constantFrom(0, 0, 0, 31),
    fc.constantFrom(0, 0, 0, 139),
    fc.constantFrom(8, 8, 9, 13),
    fc.integer({ min: 0, max: 4 })
  )
  const bytes = fc.tuple(header, fc.uint8Array({ maxLength: 60 })).map(([head, rest]) => Uint8Array.from([...head, ...rest]))
  await fc.assert(
    fc.property(bytes, fc.boolean(), async (bytes, zip) => {
      const error = await read(zip ? gzipSync(bytes) : bytes, 1).then(
        ({ dims, data }) => (dims[0] === data.length ? undefined : new Error('wrong size')),
        error => error
      )
      t.ok(error === undefined || error instanceof GradmeshError, String(error))
    }),
    { seed, numRuns: 200 }
  )
})

t.test('a flipped byte in a gzip file is detected or has no effect', async t => {
  const bytes = idxBytes(
    [50, 10, 10],
    Uint8Array.from({ length: 5000 }, (_, i) => (i * i) >> 3)
  )
  await fc.assert(
    fc.property(fc.nat(), fc.integer({ min: 1, max: 255 }), async (at, flip) => {
      const zipped = gzipSync(bytes)
      // Skip the ten-byte gzip header, whose timestamp and flags may not affect the result.
      const i = 10 + (at % (zipped.length - 10))
      zipped[i] = zipped[i]! ^ flip
      const found = await read(zipped, 3).catch(error => error)
      // The last byte of a deflate stream may have unused bits.
      if (found instanceof Error) t.ok(found instanceof GradmeshError, String(found))
      else t.equal(Buffer.compare(found.data, bytes.subarray(16)), 0, String(i))
    }),
    { seed, numRuns: 60 }
  )
})

t.test('each kind of damage has its own message, with the sizes involved', async t => {
  const good = idxBytes([4, 3, 3], new Uint8Array(36))
  const with_ = (at: number, value: number): Buffer => {
    const bytes = Buffer.from(good)
    bytes[at] = value
    return bytes
  }
  const cases: [Uint8Array, RegExp][] = [
    [Buffer.from('this is no IDX file'), /^FILE: is not an IDX file: it starts with 0x74686973/],
    [new Uint8Array(0), /^FILE: is not an IDX file: it has only 0 bytes/],
    [with_(2, 13), /holds values of IDX type 0x0d; only 0x08/],
    [with_(3, 1), /has 1 dimensions where 3 are expected; it looks like a label file/],
    [with_(3, 4), /has 4 dimensions where 3 are expected/],
    [with_(7, 0), /is empty: its header declares 0 × 3 × 3/],
    [good.subarray(0, 9), /is truncated: expected 16 bytes of header, found 9/],
    [good.subarray(0, 50), /is truncated: expected 52 bytes, found 50/],
    [Buffer.concat([good, Buffer.alloc(1)]), /contains more than the 52 bytes its header declares/],
    [gzipSync(good).subarray(0, 25), /is truncated/],
    [gzipSync(good).subarray(0, -3), /is truncated: its gzip data ends unexpectedly; copy it again/],
    [gzipSync(good.subarray(0, 50)), /is truncated: expected 52 bytes, found 50/],
    [gzipSync(Buffer.concat([good, Buffer.alloc(1)])), /contains more than the 52 bytes its header declares/],
    [Buffer.from([0x1f, 0x8b, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11]), /its gzip data is damaged/]
  ]
  for (const [bytes, message] of cases) await t.rejects(read(bytes, 3), { name: 'MalformedError', message }, String(message))
  await t.rejects(read(good, 1), { message: /it looks like an image file, not a label file/ })
})

t.test('a header that claims more than the file can hold allocates nothing', async t => {
  const claim = (dims: number[]): Buffer => idxBytes(dims, new Uint8Array(100))
  const before = process.memoryUsage().arrayBuffers
  for (const dims of [
    [4294967295, 4096, 4096],
    [4294967295, 1, 1],
    [2000000, 28, 28]
  ]) {
    await t.rejects(read(claim(dims), 3), MalformedError, dims.join())
    await t.rejects(
      read(gzipSync(claim(dims)), 3),
      { name: 'MalformedError', message: /which \d+ compressed bytes cannot hold/ },
      dims.join()
    )
  }
  await t.rejects(read(claim([1, 65536, 65536]), 3), TooLargeError)
  await t.rejects(read(claim([1, 4294967295, 4294967295]), 3), TooLargeError)
  t.ok(process.memoryUsage().arrayBuffers - before < 256 * 1024 * 1024, 'each claims 1.5 GB or more')
})

t.test('decompression of a gzip bomb stops at the size that its header declares', async t => {
  // The header claims 9 bytes, and 64 MiB of zeros follow it.
  const bomb = gzipSync(idxBytes([1, 3, 3], new Uint8Array(64 * 1024 * 1024)))
  await t.rejects(read(bomb, 3), { name: 'MalformedError', message: /contains more than the 25 bytes its header declares/ })
})

t.test('a valid file that is too large for memory is rejected', async t => {
  const name = path.join(folder, 'sparse')
  await writeFile(name, idxBytes([2 ** 24 - 1, 28, 28], new Uint8Array(0)))
  const size = 16 + (2 ** 24 - 1) * 784
  await truncate(name, size)
  await t.rejects(readFile(name, 3), TooLargeError)
})

t.test('reading can be aborted', async t => {
  await t.rejects(read(idxBytes([5], new Uint8Array(5)), 1, AbortSignal.abort()), AbortedError)
  await t.rejects(openDataset('idx:anything', { signal: AbortSignal.abort() }), AbortedError)
})

t.test('all file name variants give the same samples', async t => {
  const fingerprints = new Set<string>()
  for (const gzip of [false, true]) {
    for (const separator of ['-', '.'] as const) {
      const dataset = await openDataset(
        `idx:${await writeIdxFolder(path.join(folder, `${gzip}${separator}`), { gzip, separator, size: [9, 7] })}`
      )
      t.strictSame(dataset.shape, [1, 9, 7])
      t.equal(dataset.train.count, 60)
      t.equal(dataset.test.count, 20)
      fingerprints.add(JSON.stringify(dataset.fingerprint))
    }
  }
  t.equal(fingerprints.size, 1)
  const other = await openDataset(`idx:${await writeIdxFolder(path.join(folder, 'other'), { size: [9, 7], seed: 2 })}`)
  t.notOk(fingerprints.has(JSON.stringify(other.fingerprint)), 'other bytes have another digest')
})

t.test('samples are scaled by 1/256 and carry their labels', async t => {
  const at = await writeIdxFolder(path.join(folder, 'values'), { train: 3, size: [2, 2] })
  await writeFile(
    path.join(at, 'train-images-idx3-ubyte'),
    idxBytes([3, 2, 2], Uint8Array.from([0, 1, 2, 3, 10, 20, 30, 40, 255, 128, 64, 32]))
  )
  await writeFile(path.join(at, 'train-labels-idx1-ubyte'), idxBytes([3], Uint8Array.from([7, 0, 9])))
  const { train } = await openDataset(`idx:${at}`)
  const into = new Float32Array(8)
  const labels = new Int32Array(2)
  train.read([2, 0], into, labels)
  t.strictSame(
    Array.from(into, x => x * 256),
    [255, 128, 64, 32, 0, 1, 2, 3]
  )
  t.strictSame([...labels], [9, 7])
  t.throws(() => train.read([3], into, labels), { name: 'InvalidParametersError', message: /no sample 3: ids range from 0 to 2/ })
  for (const id of [-1, 0.5, Number.NaN]) t.throws(() => train.read([id], into, labels), { name: 'InvalidParametersError' })
  t.throws(() => train.read([0, 1, 2], into, labels), {
    message: /3 samples need space for 12 floats and 3 labels; the buffers hold 8 and 2/
  })
})

t.test('inconsistent files in a folder are rejected', async t => {
  const at = await writeIdxFolder(path.join(folder, 'mixed'))
  const labels = path.join(at, 'train-labels-idx1-ubyte')
  await writeFile(labels, idxBytes([59], new Uint8Array(59)))
  await t.rejects(openDataset(`idx:${at}`), {
    name: 'MalformedError',
    message: /train-labels-idx1-ubyte: has 59 labels for the 60 images of/
  })

  const wrong = new Uint8Array(60)
  wrong[41] = 10
  await writeFile(labels, idxBytes([60], wrong))
  await t.rejects(openDataset(`idx:${at}`), {
    name: 'MalformedError',
    message: /train-images-idx3-ubyte, image 41: its label is 10, outside the range 0 to 9; add --data-option classes=N/
  })
  t.equal((await openDataset(`idx:${at}?classes=11`)).classes, 11)

  await writeIdxFolder(at)
  await writeFile(path.join(at, 't10k-images-idx3-ubyte'), idxBytes([20, 27, 28], new Uint8Array(20 * 27 * 28)))
  await t.rejects(openDataset(`idx:${at}`), {
    name: 'MalformedError',
    message: /t10k-images-idx3-ubyte: its samples are 1×27×28, but those of .* are 1×28×28/
  })
})

t.test('a bare folder of IDX files gives the samples of idx:, plain or compressed', async t => {
  const root = t.testdir()
  // The plain training file has two blocks, and the last sample is in the second.
  for (const fixture of [
    { train: 9, test: 1, size: [720, 730] as [number, number] },
    { train: 9, gzip: true, separator: '.' as const }
  ]) {
    const folder = await writeIdxFolder(path.join(root, fixture.gzip ? 'gzip' : 'plain'), fixture)
    const [classic, streamed] = [await openDataset(`idx:${folder}`), await openDataset(folder)]
    const [wanted, found] = [await classic.train.load([8, 0]), await streamed.train.load([8, 0])]
    t.strictSame([found.labels, streamed.shape, streamed.test.count], [wanted.labels, classic.shape, classic.test.count])
    t.ok(Buffer.from(found.inputs['data']!.data.buffer).equals(Buffer.from(wanted.inputs['data']!.data.buffer)))
    await streamed.close()
  }
  await truncate(path.join(root, 'plain', 'train-images-idx3-ubyte'), 100)
  await t.rejects(openDataset(path.join(root, 'plain')), { exitCode: 2, message: /has 100 bytes, but its header declares/ })
})
