// Opens runs whose data later releases read in another way. test/upgrade/stopped-runs/tables.py writes that data.
import { globSync, readFileSync, rmSync, writeFileSync } from 'node:fs'
import { basename, join } from 'node:path'
import t from 'tap'
import { openDataset } from '../../../../datasets/index.ts'
import { Cluster, jsonLines } from '../../../processes/cluster.ts'
import { assertSameTensors, mesh, unpack } from '../../../upgrade/fixtures.ts'

const RUNS = {
  '0.2.0': ['spellings', 'index', 'metadata', 'codes', 'partitions', 'shards', 'quotes', 'pictures'],
  '0.3.0': ['forecast', 'reversed', 'future', 'integers', 'uncommitted', 'configurations', 'versions', 'labels', 'short', 'clips', 'merged']
}
// Files that are given to a model are read with the current rules, which find other rows or cells in these, unless the URI names others.
const READ_DIFFERENTLY = new Map([
  ...['partitions', 'shards', 'quotes'].map(name => [name, 1] as const),
  ...['uncommitted', 'configurations', 'versions', 'labels', 'merged'].map(name => [name, 2] as const)
])

const lastState = (run: string): string => globSync(join(run, 'checkpoints/*/state.safetensors')).sort().at(-1)!

/** Whether the current rules read the data in another way than the first ones, or refuse it. */
async function needsRules(uri: string): Promise<boolean> {
  try {
    const dataset = await openDataset(uri)
    await dataset.close()
    return dataset.uri.includes('table-rules=')
  } catch (error) {
    return /lacks 1 of 2 shards|has versions or configurations/.test((error as Error).message)
  }
}

/** Leaves what a killed run has. A release writes the preprocessing only with the model, so the checkpoint's digests are all there is. */
function removeModel(run: string): void {
  for (const name of ['model.onnx', 'model.description.json']) rmSync(join(run, name))
  const { preprocessing, classNames, ...config } = JSON.parse(readFileSync(join(run, 'config.json'), 'utf8'))
  writeFileSync(join(run, 'config.json'), JSON.stringify(config))
}

for (const [release, names] of Object.entries(RUNS)) {
  for (const name of names) {
    t.test(`the run '${name}' of ${release} predicts as in that release, and resumes from its checkpoint alone`, async t => {
      const cluster = await unpack(t, release, 'translated')
      const path = (...parts: string[]) => join(cluster.folder, ...parts)
      const data = ['--data', path(readFileSync(path('resumed', `${name}.uri`), 'utf8').trim()), '--trainers', '1']
      // The rule for integers follows from the model.
      if (name !== 'integers') t.ok(await needsRules(data[1]), 'the data depends on a rule')
      const rules = READ_DIFFERENTLY.has(name) ? ['--data-option', `table-rules=${READ_DIFFERENTLY.get(name)}`] : []
      await mesh(cluster, 'predict', path('runs', name), ...data, ...rules, '--out', path('found.jsonl'))
      const [all, released] = [path('found.jsonl'), path('resumed', `${name}.jsonl`)].map(file => jsonLines(readFileSync(file, 'utf8')))
      // That release has predicted only the test split of a folder of images.
      const nameOf = ({ id }: { id: unknown }) => basename(String(id))
      const found = ['labels', 'short'].includes(name) ? released.map(row => all.find(own => nameOf(own) === nameOf(row))) : all
      const numbers = (rows: typeof found) => rows.flatMap(({ scores, prediction }) => scores ?? prediction)
      t.equal(found.length, released.length)
      const expected = numbers(released)
      // That release has forecast from the empty targets at the end. A forecast now starts after the last known one.
      if (name === 'future') t.same([found[0].id, released[0].id], [56, 59])
      else t.ok(numbers(found).every((value, i) => Math.abs(value - expected[i]) <= 1e-5 * Math.max(1, Math.abs(value))))

      removeModel(path('runs', name))
      await mesh(cluster, 'train', '--resume', path('runs', name), ...data, '--epochs', '2')
      await assertSameTensors(t, lastState(path('runs', name)), path('resumed', `${name}.safetensors`))
    })
  }
}

t.test('a run whose data needs table rules 2 resumes with them, and ends like one that was never stopped', async t => {
  const cluster = await Cluster.create(t)
  const [data, stopped, whole] = ['codes.jsonl', 'stopped', 'whole'].map(name => join(cluster.folder, name))
  const rows = Array.from({ length: 60 }, (_, i) => ({ code: ['007', '010', '120'][i % 3], label: i % 3 === 0 ? 'yes' : 'no' }))
  writeFileSync(data, rows.map(row => `${JSON.stringify(row)}\n`).join(''))
  const flags = ['--model', 'mlp?hidden=4', '--data', data, '--batch', '4', '--lr', '0.02', '--trainers', '1']
  await mesh(cluster, 'train', ...flags, '--epochs', '2', '--out', whole)
  await mesh(cluster, 'train', ...flags, '--epochs', '1', '--out', stopped)
  await mesh(cluster, 'train', '--resume', stopped, '--epochs', '2')
  await assertSameTensors(t, lastState(stopped), lastState(whole))
})
