import { hash } from 'node:crypto'
import { appendFileSync, existsSync, globSync, readFileSync, statSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { diskUsage } from '../../../../system/disk/index.ts'
import { Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'
import { hasWeights, plainResults, resultsIn, SAVES_EACH_EPOCH, WEIGHT_BYTES } from '../../support/saved-epochs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 600_000 }
t.setTimeout(options.timeout)

const LAST_STATE = 'checkpoints/00000006/state.safetensors'

t.test("a job's checkpoints and its model reach the second host without being sent, and it can serve them alone", options, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const nodes = await startMesh([a, b], ['--python'])
  const expected = await plainResults(a, python, 3, 1)
  a.write({ 'project/train.py': SAVES_EACH_EPOCH })
  const before = [a, b].map(host => host.traffic().sent)
  const [, job] = /job (\w+), results in/.exec(await a.output('mesh train train.py --trainers 2 --out run -- 3 1', { cwd: 'project' }))!
  t.ok(hasWeights(a.path('project/run/model.safetensors'), expected['out/epoch-2.bin']))

  const folder = join(nodes[1].stateDir, 'jobs', job!)
  const count = (pattern: string) => globSync(pattern, { cwd: folder }).length
  const hasAll = () => count('tensors/*') === 3 && count('snapshots/*.object') === 4 && count(LAST_STATE) === 1 && count('.mirrors/*') === 0
  await until('the copies', hasAll, 60_000)
  // Both hosts send the same gradients. The script's own files have five times the size of the weights, and a checkpoint twice.
  const surplus = a.traffic().sent - before[0]! - (b.traffic().sent - before[1]!)
  t.ok(surplus < 5.8 * WEIGHT_BYTES, `the first host has sent ${(surplus / WEIGHT_BYTES).toFixed(2)} times the weights more`)
  const state = readFileSync(a.path(`project/run/${LAST_STATE}`))
  t.equal(statSync(join(folder, 'tensors', hash('sha256', state))).ino, statSync(join(folder, LAST_STATE)).ino)
  t.ok((await diskUsage(join(folder, 'tensors'))) < state.length + 1e6)

  a.powerOff()
  await until('the loss of the first host', async () => (await b.run(`mesh fetch ${job} --out again`)).code === 0, 120_000)
  t.ok(hasWeights(b.path('again/model.safetensors'), expected['out/epoch-2.bin']))
})

t.test('on a single node, a fetch after edits of linked files brings all the others, and names what is lost', options, async t => {
  const network = new Network(t, { python })
  const a = network.addHost('a')
  await startNode(a, ['--python'])
  const { 'out/epoch-0.bin': _, ...others } = await plainResults(a, python, 3, 1)
  a.write({ 'project/train.py': SAVES_EACH_EPOCH })
  await a.output('mesh train train.py --name edited --out run -- 3 1', { cwd: 'project' })

  appendFileSync(a.path('project/run/project-files/out/epoch-0.bin'), 'edit')
  const first = await a.output('mesh fetch edited --out first')
  t.same(first.match(/^warning: .*/gm), [
    "warning: the nodes have lost the job's out/epoch-0.bin, which has been edited in place through a hard link; the script's other files are complete"
  ])
  t.same(resultsIn(a, 'first/project-files'), others)
  t.ok(hasWeights(a.path('first/model.safetensors'), others['out/epoch-2.bin']) && existsSync(a.path(`first/${LAST_STATE}`)))

  appendFileSync(a.path(`project/run/${LAST_STATE}`), 'edit')
  const { code, text } = await a.run('mesh fetch edited --out second')
  t.not(code, 0)
  t.match(text, /have lost checkpoints\/00000006 and model.safetensors of job \w+, because the checkpoint has been edited in place/)
  t.same(resultsIn(a, 'second/project-files'), others)
  t.ok(hasWeights(a.path('project/run/model.safetensors'), others['out/epoch-2.bin']))
})
