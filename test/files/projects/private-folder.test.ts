// runs long
import { execFileSync } from 'node:child_process'
import { existsSync, lstatSync, readdirSync, readFileSync, truncateSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { submit, textsIn, write } from '../job.ts'

t.test('a job has its project as it was submitted, and reads what has not travelled where a machine has it', async t => {
  const files = { '.gitignore': 'data/*\nlocal.py', 'config.json': 'first', 'local.py': 'own', data: { train: { a: 'sample' } } }
  const { root, project, node } = await submit(t, files)
  write(project, 'config.json', 'edited')
  write(project, 'later.py', 'code')
  write(root, 'beside/b', 'sample')
  const home = await node('home', { hasOriginal: true })
  t.same(textsIn(home.cwd), { 'train.py': 'code', 'config.json': 'first', 'local.py': 'own', 'data/train/a': 'sample' })
  t.equal(readFileSync(`${home.cwd}/../beside/b`, 'utf8'), 'sample')
  t.equal(await home.working.save(), undefined, 'none of that is a result')
})

t.test('the names of earlier results travel, but no ignored file', async t => {
  const { node } = await submit(t, {
    '.gitignore': '*.csv\ndata\nimages\nlightning_logs\ncheckpoints',
    ...{ 'results_cifar10.csv': 'row', 'patients.csv': 'row' },
    runs: { exp0: { 'best.pt': 'weights', 'checkpoint-500': {} }, tokenized: {}, detect: { train2: {} } },
    lightning_logs: { version_3: { 'metrics.csv': 'row' } },
    checkpoints: { run1: {}, bert: {} },
    data: { run1: {} },
    images: { train: {} }
  })
  const { cwd } = await node('away')
  t.same(textsIn(cwd), { 'train.py': 'code' })
  const names = ['runs/exp0', 'runs/detect/train2', 'lightning_logs/version_3', 'checkpoints/run1']
  t.same(
    [...names, 'data', 'images', 'checkpoints/bert', 'runs/tokenized', 'runs/exp0/checkpoint-500'].filter(name =>
      existsSync(join(cwd, name))
    ),
    names
  )
})

t.test("another trainer's file does not pass through a link into a large folder, and a write that does is named", async t => {
  const samples = Object.fromEntries(Array.from({ length: 2001 }, (_, i) => [i, '']))
  const { project, node, lines, tick } = await submit(t, { '.gitignore': 'data\n*.h5', 'large.h5': '', data: { train: samples } })
  truncateSync(join(project, 'large.h5'), 20e6)
  const [home, away] = [await node('home', { hasOriginal: true }), await node('away')]
  t.ok(lstatSync(join(home.cwd, 'data')).isSymbolicLink())
  write(away.cwd, 'data/index', 'new')
  await home.working.update(await away.working.save())
  t.same(readdirSync(join(project, 'data')), ['train'])
  t.equal(Object.keys(textsIn(join(home.cwd, 'data'))).length, 2002)
  await tick()
  write(home.cwd, 'large.h5', 'native')
  t.equal(await home.working.save(), undefined)
  t.match(lines, [/project\/large.h5 has changed on home during the job/])
})

t.test("gradmesh's folders do not travel, and Git sees none of them in the private folder", async t => {
  const run = {
    'config.json': JSON.stringify({ job: 'a', spec: { model: 'train.py' } }),
    'metrics.jsonl': '{}',
    'model.safetensors': 'weights'
  }
  const runs = { 'train.py-1': run, 'train.py-2': { 'metrics.jsonl': '' }, exp0: { 'config.json': '{}', 'metrics.jsonl': '{}' } }
  const { project, node } = await submit(t, { runs, '.gradmesh': { '.gitignore': '*', 'a.json': '{}' } })
  execFileSync('git', ['init', '--quiet'], { cwd: project })
  const [home, away] = [await node('home', { hasOriginal: true }), await node('away')]
  const status = execFileSync('git', ['status', '--porcelain', '--untracked-files=all'], { cwd: home.cwd, encoding: 'utf8' })
  t.equal(status, '?? runs/exp0/config.json\n?? runs/exp0/metrics.jsonl\n?? train.py\n')
  t.equal(readFileSync(join(home.cwd, 'runs/train.py-1/model.safetensors'), 'utf8'), 'weights')
  t.same(readdirSync(join(away.cwd, 'runs')), ['exp0'])
  t.equal(await home.working.save(), undefined)
})
