// starts processes
// Starting Spark is slow, so spark.py writes every form in one session. To test another form, write it there and add it to FORMS.
import { execFile } from 'node:child_process'
import { mkdtempSync, readdirSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { isDeepStrictEqual, promisify } from 'node:util'
import t from 'tap'
import { openDataset } from '../../../../datasets/index.ts'
import { findSparkPython, runPython } from '../../support/programs.ts'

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

// GRADMESH_SPARK_MASTER='local-cluster[2,1,1024]' runs this test on two executors with a JVM each.
await t.test('gradmesh.spark trains on a DataFrame and returns features for MLlib', { skip: python.skip, timeout: 400_000 }, async t => {
  const master = process.env['GRADMESH_SPARK_MASTER'] ?? 'local[2]'
  const executors = Number(/^local-cluster\[(\d+)/.exec(master)?.[1] ?? 1)
  // The path of tap's folder is too long for a node's socket.
  const folder = mkdtempSync(join(tmpdir(), 'gm-spark-'))
  t.teardown(() => rmSync(folder, { recursive: true, force: true }))
  const [script, PYTHONPATH] = ['spark_mesh.py', '../../../../python'].map(path => fileURLToPath(new URL(path, import.meta.url)))
  const env = { ...process.env, PYTHONPATH, TMPDIR: folder }
  const { stdout, stderr } = await promisify(execFile)(python.path, [script, master, String(executors)], { env, cwd: folder })
  const facts = JSON.parse(stdout)

  t.match(facts.scheme, /^InvalidParametersError: gradmesh cannot read ftp:.*hdfs/)
  t.match(facts.badFlag, /^InvalidParametersError: the node on .* did not start: --cpus .*many/)
  t.strictSame(facts.afterFailedStart, [], 'a failed start leaves no node and no state folder')

  t.equal(facts.nodes, executors, 'each executor has one node, however many tasks it runs')
  t.equal(facts.commands.length, executors + 1, 'the only other node is that of the driver')
  t.equal(facts.trainers, executors)
  t.ok(facts.invite.length > 50)
  t.notOk(
    [stderr, ...facts.commands].some(text => text.includes(facts.invite.slice(-40))),
    'no log or command line has the invite'
  )

  t.ok(facts.accuracy > 0.75, `the network's accuracy is ${facts.accuracy}`)
  t.ok(Math.abs(facts.predictionAccuracy - facts.accuracy) < 1e-6, 'the predictions belong to their rows')
  t.strictSame(facts.columns, {
    features: [
      ['id', 'bigint'],
      ['features', 'vector'],
      ['label', 'bigint'],
      ['ip1', 'vector'],
      ['relu1', 'vector']
    ],
    predictions: ['id', 'features', 'prediction', 'scores']
  })
  t.strictSame(
    facts.ids,
    Array.from({ length: 400 }, (_, id) => id)
  )
  t.ok(facts.largestDifference < 1e-5, 'each row has the features of its own input, although the rows are in several files')
  t.ok(facts.regressionAccuracy > 0.75, `logistic regression on the features has an accuracy of ${facts.regressionAccuracy}`)
  t.match(facts.taken, /^InvalidParametersError: the DataFrame already has a column 'relu1'/)

  t.strictSame(facts.afterError, [], 'an exception in the block stops the nodes and deletes their state')
  t.equal(facts.staged, 4, 'only the inputs and results of the two returned DataFrames outlive the client')
  t.strictSame(readdirSync(join(folder, 'staged data 100%')), [], 'Spark deletes them when it ends')
})
