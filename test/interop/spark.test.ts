// starts processes
// Starting Spark is slow, so spark.py writes every form in one session. To test another form, write it there and add it to FORMS.
import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import t from 'tap'
import { openDataset } from '../../datasets/index.ts'
import { findSparkPython, runPython } from './programs.ts'

/** The folders that hold the same samples as `npy`, in the same order. */
const FORMS = {
  vectors: 'Parquet with dense and sparse vectors in several files',
  partitioned: 'Parquet that is partitioned by the label',
  lists: 'Parquet with lists of floats and labels as doubles',
  text: 'a plain SequenceFile with Text keys',
  gzip: 'a SequenceFile with blocks of gzip',
  deflate: 'a SequenceFile with records of deflate',
  snappy: 'a SequenceFile with records of Snappy'
}

/** The SequenceFiles that have a source of their own. */
const OTHER_SOURCES = { 'wide-Snappy': 'wide.npz', 'wide-Lz4': 'wide.npz', tuples: 'images.npz' }

async function tensorsOf(uri: string) {
  const dataset = await openDataset(uri)
  try {
    const { inputs, labels } = await dataset.train.load(Uint32Array.from({ length: dataset.train.count }, (_, id) => id))
    // Adding 0 turns −0 into 0, because a sparse vector does not store the sign of a zero.
    return [...Object.values(inputs), labels].map(({ data, shape }) => ({ data: data.map(value => value + 0), shape }))
  } finally {
    await dataset.close?.()
  }
}

const python = findSparkPython()

await t.test('data written by Spark', { skip: python.skip, timeout: 400_000 }, async t => {
  const folder = t.testdir()
  await runPython(python.path, new URL('spark.py', import.meta.url), [folder])
  const source = await tensorsOf(`npy:${join(folder, 'npy')}`)
  t.strictSame(source[0].shape, [60, 8])
  for (const [name, form] of Object.entries(FORMS)) {
    t.strictSame(await tensorsOf(join(folder, name)), source, `${form} gives the tensors of its source`)
  }
  for (const [name, file] of Object.entries(OTHER_SOURCES)) {
    const [found, expected] = [await tensorsOf(join(folder, name)), await tensorsOf(join(folder, file))]
    t.ok(isDeepStrictEqual(found, expected), `the SequenceFile ${name} gives the tensors of ${file}`)
  }
  await t.rejects(tensorsOf(join(folder, 'bzip2')), { message: /'BZip2Codec' is not supported/ })
})
