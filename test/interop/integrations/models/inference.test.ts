// starts processes
import { join } from 'node:path'
import t from 'tap'
import { runFeatures, runPredict, runTest, writeResults } from '../../../../inference/index.ts'
import { startEmbedded } from '../../../../node/index.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('sklearn', 'pandas', 'pyarrow', 'onnx')
const script = new URL('./inference.py', import.meta.url)

/** Returns the paths at which `actual` differs from a value in `expected`. */
function differences(actual: any, expected: any, path = ''): string[] {
  if (typeof expected === 'number') return Math.abs(actual - expected) < 1e-5 ? [] : [`${path} is ${actual}, not ${expected}`]
  return Object.entries(expected).flatMap(([key, value]) => differences(actual?.[key], value, `${path}.${key}`))
}

t.test('inference agrees with scikit-learn and pandas', { skip: python.skip, timeout: 300_000 }, async t => {
  const folder = t.testdir()
  const at = (name: string) => join(folder, name)
  const expected = JSON.parse(await runPython(python.path, script, ['write', folder]))
  const node = await startEmbedded({ trainers: 1, device: 'cpu' })
  t.teardown(() => node.close())
  const options = (name: string) => ({
    model: at(`${name}.onnx`),
    data: at(`${name}.${name === 'classes' ? 'parquet' : 'npz'}`),
    batch: 19
  })

  for (const [name, metrics] of Object.entries(expected)) {
    t.same(differences(await runTest(node, options(name)), metrics), [], `the metrics of ${name} equal scikit-learn's`)
  }
  const { job } = await runPredict(node, { ...options('classes'), out: at('out.parquet') })
  for (const name of ['out.csv', 'out.jsonl', 'out.npy']) await writeResults(node, job, at(name))
  await runFeatures(node, { ...options('classes'), layers: ['fc'], out: at('features.parquet') })
  t.equal(await runPython(python.path, script, ['read', folder]), 'ok\n', 'pandas and NumPy read the same values from every format')
})
