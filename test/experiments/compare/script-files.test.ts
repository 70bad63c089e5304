import { appendFileSync, utimesSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { reportedRuns } from '../../../experiments/compare/runs.ts'
import { openedFilesOf, scriptDigest } from '../../../experiments/compare/script-files.ts'
import { Store } from '../../../experiments/compare/store.ts'
import { experiment, result, versions } from './fixtures.ts'

function project(t: Test, script: string, settings = {}) {
  const folder = t.testdir({
    'train.py': script,
    'plot.py': 'import train',
    'evaluate.py': '',
    'prepare.py': '',
    'base.yaml': '',
    'notes.txt': '',
    nets: { '__init__.py': 'from . import (\r\n  small,\r\n)', 'small.py': 'def f():\n  import layers', 'unused.py': '' },
    src: { 'layers.py': '' }
  })
  const of = experiment({ script: join(folder, 'train.py'), project: folder, target: undefined, ...settings })
  const edit = (name: string) => appendFileSync(join(folder, name), '\n# edited')
  async function restarts(name: string): Promise<boolean> {
    const before = await scriptDigest(of)
    edit(name)
    return before !== (await scriptDigest(of))
  }
  return { folder, of, edit, restarts }
}

t.test('only the files that a script imports, starts or gets as arguments restart its study', async t => {
  const script = '\uFEFFimport os, nets\nos.system("python prepare.py")\njob.evaluate()  # plot it'
  const { restarts } = project(t, script, { args: ['--config=base.yaml', 'x'.repeat(300)] })
  for (const name of ['train.py', 'nets/__init__.py', 'nets/small.py', 'src/layers.py', 'prepare.py', 'base.yaml'])
    t.ok(await restarts(name), name)
  for (const name of ['plot.py', 'evaluate.py', 'nets/unused.py', 'notes.txt', 'new.py']) t.notOk(await restarts(name), name)
})

t.test('real runs of a script that imports by name depend on every Python file', async t => {
  t.ok(await project(t, 'importlib.import_module(name)', { mode: 'real' }).restarts('nets/unused.py'))
})

t.test('a stored run is repeated if the content of a file that it has opened changes, also during the run', async t => {
  const { folder, of, edit } = project(t, '')
  const [spec] = reportedRuns(of, new Map())
  const store = new Store(join(folder, 'out'), versions, '')
  const write = (began: number) => store.write({ ...result({ losses: [1], spec }), opened: openedFilesOf(spec, ['base.yaml'], began) }, [])
  write(Date.now() + 1)
  edit('notes.txt')
  utimesSync(join(folder, 'base.yaml'), 1, 1)
  t.ok(store.read(spec))
  edit('base.yaml')
  t.notOk(store.read(spec))
  write(0)
  t.notOk(store.read(spec))
})
