// Opens runs whose data later releases read in another way. test/upgrade/stopped-runs/tables.py has one for each such rule.
import { globSync, readFileSync } from 'node:fs'
import { basename, join } from 'node:path'
import t from 'tap'
import { jsonLines } from '../../../processes/cluster.ts'
import { assertSameTensors, mesh, unpack } from '../../../upgrade/fixtures.ts'

const RUNS = {
  '0.2.0': ['spellings', 'index', 'metadata', 'codes', 'partitions', 'shards'],
  '0.3.0': ['forecast', 'reversed', 'integers', 'uncommitted', 'configurations', 'labels', 'clips', 'merged']
}
// Files that are given to a model are read with the current rules, which find other rows or cells in these, unless the URI names others.
const READ_DIFFERENTLY = { partitions: 1, shards: 1, uncommitted: 2, configurations: 2, labels: 2, merged: 2 } as Record<string, number>

for (const [release, names] of Object.entries(RUNS)) {
  for (const name of names) {
    t.test(`the run '${name}' of ${release} predicts and resumes as in that release`, async t => {
      const cluster = await unpack(t, release, 'translated')
      const path = (...parts: string[]) => join(cluster.folder, ...parts)
      const data = ['--data', path(readFileSync(path('resumed', `${name}.uri`), 'utf8').trim()), '--trainers', '1']
      const rules = name in READ_DIFFERENTLY ? ['--data-option', `table-rules=${READ_DIFFERENTLY[name]}`] : []
      await mesh(cluster, 'predict', path('runs', name), ...data, ...rules, '--out', path('found.jsonl'))
      const [all, released] = [path('found.jsonl'), path('resumed', `${name}.jsonl`)].map(file => jsonLines(readFileSync(file, 'utf8')))
      // That release has predicted only the test split of a folder of images.
      const nameOf = ({ id }: { id: unknown }) => basename(String(id))
      const found = name === 'labels' ? released.map(row => all.find(own => nameOf(own) === nameOf(row))) : all
      const numbers = (rows: typeof found) => rows.flatMap(({ scores, prediction }) => scores ?? prediction)
      t.equal(found.length, released.length)
      const expected = numbers(released)
      t.ok(numbers(found).every((value, i) => Math.abs(value - expected[i]) <= 1e-5 * Math.max(1, Math.abs(value))))

      await mesh(cluster, 'train', '--resume', path('runs', name), ...data, '--epochs', '2')
      const last = globSync(path('runs', name, 'checkpoints/*/state.safetensors'))
        .sort()
        .at(-1)!
      await assertSameTensors(t, last, path('resumed', `${name}.safetensors`))
    })
  }
}
