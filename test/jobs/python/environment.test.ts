import { createHash } from 'node:crypto'
import { readFileSync, utimesSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import t from 'tap'
import { environmentSpec, extractArchive, listProject, projectFolder, withoutSecrets } from '../../../files/projects/index.ts'
import { describeDifferences } from '../../../jobs/python/packages-core.ts'
import { MAIN_FILE, packRequirements } from '../../../jobs/python/requirements.ts'

t.test('a requirements file travels with the local files that it names, and with no others', async t => {
  const lines = [
    'tqdm>=4 ; python_version > "3.9"  # see more/notes.txt',
    '-r more/base.txt',
    '--find-links=wheels',
    '-e ./tool[fast]',
    'one-1.0-py3-none-any.whl \\\n  --hash=sha256:00',
    'two @ https://packages.invalid/two.zip',
    'git+https://packages.invalid/three.git',
    '--index-url https://packages.invalid/simple',
    '/shared/four.whl'
  ]
  const root = t.testdir({
    in: {
      'dev.txt': lines.join('\r\n'),
      '.gitignore': '*.whl\n',
      more: { 'base.txt': '-c limits.txt\n-r base.txt', 'limits.txt': '' },
      wheels: { 'a.whl': '' },
      tool: { 'setup.py': '', '.env': '' },
      'one-1.0-py3-none-any.whl': '',
      'train.py': ''
    }
  })
  const entries = await extractArchive(await packRequirements(join(root, 'in/dev.txt')), join(root, 'out'))
  t.same(
    entries.map(entry => entry.path),
    [MAIN_FILE, 'more/base.txt', 'more/limits.txt', 'wheels/a.whl', 'tool/setup.py', 'one-1.0-py3-none-any.whl']
  )
  t.equal(readFileSync(join(root, 'out', MAIN_FILE), 'utf8'), lines.join('\r\n'))
})

t.test('packed requirements change with the content of a wheel, but not with its time', async t => {
  const root = t.testdir({ 'requirements.txt': './a.whl', 'a.whl': '1' })
  const pack = async () => buffer(await packRequirements(join(root, 'requirements.txt')))
  const digest = async () =>
    createHash('sha256')
      .update(await pack())
      .digest('hex')
  const first = await digest()
  utimesSync(join(root, 'a.whl'), 1000, 1000)
  t.equal(await digest(), first)
  writeFileSync(join(root, 'a.whl'), '2')
  t.not(await digest(), first)
})

t.test('requirements that cannot travel are refused', async t => {
  const root = t.testdir({ 'a.whl': '', in: { 'outside.txt': '../a.whl', 'missing.txt': '-r gone.txt' } })
  const refusals = { 'outside.txt': /is outside/, 'missing.txt': /names gone\.txt, but .* does not exist/, 'none.txt': /there is no file/ }
  for (const [name, message] of Object.entries(refusals))
    await t.rejects(packRequirements(join(root, 'in', name)), { exitCode: 2, message })
})

t.test("a project leaves out credentials, nodes' state and the folders of runs", async t => {
  const root = t.testdir({
    '.ssh': { id: '' },
    state: { 'state.sqlite': '', machine: '' },
    named: { 'state.sqlite': '', 'control.token': '' },
    earlier: { 'metrics.jsonl': '{}', model: { 'project.safetensors': '' } },
    starting: { 'metrics.jsonl': '' },
    data: { 'metrics.jsonl': '{}' }
  })
  t.same(
    (await listProject(root)).map(entry => entry.path),
    ['data', 'data/metrics.jsonl']
  )
})

t.test('the flags give the folder and the variables, and a stored specification has no values', async t => {
  t.same([projectFolder('/a', 'b/x.py'), projectFolder('/a', '/b/x.py'), projectFolder('/a', 'b/x.py', 'b')], ['/a', '/b', '/a/b'])
  const spec = environmentSpec({ env: ['A', 'B=x=y'], requirements: 'r.txt' }, { cwd: '/a', env: { A: '1' } })
  t.same(spec, { env: { A: '1', B: 'x=y' }, requirements: '/a/r.txt' })
  t.same(withoutSecrets(spec), { env: { A: '', B: '' }, requirements: '/a/r.txt' })
})

t.test('differences between packages are named with their versions, the most important first', async t => {
  const wanted = { abc: '1', numpy: '2.0', pip: '25', torch: '2.10.0' }
  t.equal(describeDifferences(wanted, { ...wanted, pip: '26' }), undefined)
  t.equal(
    describeDifferences(wanted, { aaa: '3', numpy: '1.26', torch: '2.9.0' }),
    'torch is 2.9.0 instead of 2.10.0, numpy is 1.26 instead of 2.0, abc 1 is missing, aaa 3 is extra'
  )
  t.match(describeDifferences({}, Object.fromEntries([...'abcdefghij'].map(name => [name, '1']))), /h 1 is extra, and 2 more$/)
})
