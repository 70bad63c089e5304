import { existsSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Network, networkUnavailable, startMesh } from '../../hosts/index.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(600_000)

t.test('jobs on hosts that share nothing leave the files that plain Python leaves', { skip: skip || networkUnavailable() }, async t => {
  t.setTimeout(590_000)
  const network = new Network(t, { python })
  const [home, away] = ['home', 'away'].map(name => network.addHost(name, { megabits: 20 }))
  for (const folder of ['project', 'plain']) {
    home.write({
      [`${folder}/train.py`]: new URL('../fixtures/attach/keeps_results.py', import.meta.url),
      [`${folder}/.gitignore`]: 'table.csv\nmodel.txt\n',
      [`${folder}/config.json`]: '{"target": 1}',
      [`${folder}/table.csv`]: 'target,learned\n9,9.00\n',
      [`${folder}/model.txt`]: '9.00',
      [`${folder}/runs/exp0/weight.txt`]: '9.00'
    })
  }
  await startMesh([home, away], ['--python', '--cpus', '1'])
  const inProject = { cwd: 'project' }

  const first = home.start('mesh train train.py --trainers 2 --name first --out runs/first --all-trainers -- --pause', inProject)
  await first.waitFor(/its last number is 1999999.*its last number is 1999999/s)
  t.match(first.output(), /first.pt has 0 MB/, 'a trainer takes steps while the file is on its way, and waits when it reads it')
  await until('the file in the project', () => existsSync(home.path('project/runs/exp1/first.pt')))
  home.write({ 'project/config.json': '{"target": 2}' })
  await home.output('mesh train train.py --trainers 2 --name second --after first --detach', inProject)
  home.write({ 'project/config.json': '{"target": 7}' })
  for (const host of [home, away]) {
    host.limit(1000)
    host.write({ continue: '' })
  }
  const { code, text } = await first.ended
  t.equal(code, 0, text)
  t.match(text, /replaced model.txt; what was there is in .*runs\/first\/replaced-files/)
  t.ok(existsSync(home.path('far.pt')), 'a result outside the project is on the submitting machine')
  t.equal(home.read('project/runs/first/replaced-files/model.txt'), '9.00')

  await home.output('mesh logs second')
  for (const target of [1, 2]) {
    home.write({ 'plain/config.json': JSON.stringify({ target }) })
    await home.output('python train.py', { cwd: 'plain', env: { PYTHONPATH: join(import.meta.dirname, '../../../python') } })
  }
  await until("the detached job's row", () => home.read('project/table.csv').includes('2,2'))
  const fetched = await home.output('mesh fetch second --out runs/second', inProject)
  for (const name of ['table.csv', 'model.txt', ...[0, 1, 2].map(number => `runs/exp${number}/weight.txt`)])
    t.equal(home.read(`project/${name}`), home.read(`plain/${name}`), name)
  t.match(fetched, /the job has replaced model.txt/)
  t.same(
    readdirSync(home.path('project/runs')).filter(name => name.startsWith('exp')),
    readdirSync(home.path('plain/runs'))
  )
  t.equal(home.read('project/config.json'), '{"target": 7}')
})
