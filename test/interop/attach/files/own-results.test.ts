import { existsSync, globSync, writeFileSync } from 'node:fs'
import t from 'tap'
import { diskUsage } from '../../../../system/disk/index.ts'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { findPython } from '../../support/programs.ts'
import { hasWeights, plainResults, resultsIn, SAVES_EACH_EPOCH, WEIGHT_BYTES } from '../../support/saved-epochs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 600_000 }
t.setTimeout(options.timeout)

t.test('a run stores its large files once, and resumes without its own copies of them', options, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const [submitter] = await startMesh([a, b], ['--python'])
  // The results stay behind, so the other host gets them only from a resumed run.
  a.write({ 'project/train.py': SAVES_EACH_EPOCH, 'project/.gitignore': 'out\n' })
  const run = (command: string) => a.output(command, { cwd: 'project' })
  const [short, long] = [await plainResults(a, python, 3, 1), await plainResults(a, python, 4, 1)]
  const own = await diskUsage(a.path('plain-3-1'))
  const checkpoint = 2 * WEIGHT_BYTES
  const used = () => diskUsage(a.path('project'), submitter.stateDir)
  const before = await used()

  await run('mesh train train.py --trainers 2 --own-results --out runs/own -- 3 1')
  t.same(resultsIn(a, 'project'), short)
  t.same(globSync('{checkpoints/*,model.safetensors,project-files/out/*}', { cwd: a.path('project/runs/own') }), ['checkpoints/00000006'])
  const stored = await diskUsage(a.path('project'), `${submitter.stateDir}/jobs`)
  t.ok(stored < 1.1 * (own + checkpoint), `the project and the node's jobs take ${stored} bytes`)

  t.match(await run('mesh train train.py --trainers 2 --out runs/usual -- 3 2'), /--own-results saves \d+ MB in each run/)
  const other = resultsIn(a, 'project')
  t.same(resultsIn(a, 'project/runs/usual/project-files'), other)
  // The first run's files are now in replaced-files, and the second has two copies of its own, three checkpoints, a model and its pieces.
  const most = before + 3 * own + 4 * checkpoint + 2 * WEIGHT_BYTES
  t.ok((await used()) < 1.1 * most, `${await used()} bytes are in use`)
  await run('mesh clean --delete')
  t.same([resultsIn(a, 'project'), resultsIn(a, 'project/runs/usual/project-files')], [other, {}])

  t.notMatch(await run('mesh train train.py --trainers 2 --resume runs/own --no-skip-model -- 4 1'), /does not get/)
  t.same(resultsIn(a, 'project/runs/own/project-files'), long, "the script has found its own earlier files, and not the other run's")
  t.ok(hasWeights(a.path('project/runs/own/model.safetensors'), long['out/epoch-3.bin']))

  writeFileSync(a.path('project/out/epoch-1.bin'), 'edited')
  const { text } = await a.run('mesh train train.py --resume runs/usual/checkpoints/00000006 --detach -- 3 2', { cwd: 'project' })
  t.match(text, /does not get the run's version of out\/epoch-1.bin back/)
  t.ok(existsSync(a.path('project/runs/usual/delivered-files.json')))
})
