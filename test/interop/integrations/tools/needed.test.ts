// A node gets the packages that a job uses, when it uses them. The only index is a server of this test.
import { globSync } from 'node:fs'
import { basename } from 'node:path'
import t from 'tap'
import { silentLogger } from '../../../../common/index.ts'
import { Environments } from '../../../../jobs/index.ts'
import { type FetchWheels, openEnvironment } from '../../../../jobs/python/index.ts'
import { until } from '../../../processes/cluster.ts'
import { PackageLab, run, versions } from '../../support/packages.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('pip', 'packaging')
const timeout = 600_000
t.setTimeout(timeout)

t.test('a node', { skip, timeout }, async t => {
  const lab = new PackageLab(t, python)
  const { at, write, siteOf } = lab
  const chooses = 'import importlib.util\nVERSION = importlib.util.find_spec("backend") and __import__("backend").VERSION\n'
  const { url } = await lab.index('wheels', [
    ...['first-1:dependency', 'dependency-1', 'backend-1', 'late-1:dependency', 'old-1', 'old-2', 'tool-1', 'unused-1', 'many-1', 'lost-1'],
    { release: 'chooser-1', files: { 'chooser.py': chooses } },
    { release: 'host-1', files: { 'shared/__init__.py': 'VERSION = "host"\n' } },
    { release: 'guest-1', files: { 'shared/guest/__init__.py': 'VERSION = "guest"\n' } },
    { release: 'early-1', files: { 'early.pth': 'import os; os.environ["EARLY"] = "ran"\n' } }
  ])
  const a = await lab.node('a', url, 'first backend late old tool unused many lost chooser host guest early'.split(' '))
  write({ [`${siteOf('a')}/lost-1.dist-info/direct_url.json`]: '{"url": "file:///lost", "dir_info": {}}' })
  const fromA: FetchWheels = async request => {
    const { lost: _, ...wheels } = await lab.wheelsOf(a)(request)
    return wheels
  }
  const b = { ...(await lab.node('b', url, ['old==1', 'host'])), fetchWheels: fromA }
  const installed = (cache = 'b-cache') =>
    globSync(`${cache}/*/lib/*/site-packages/*.dist-info`, { cwd: lab.root })
      .map(path => basename(path).split('-')[0])
      .sort()
      .join(' ')
  write({ [at('project/helper.py')]: 'import chooser\ndef never():\n    import unused\n' })
  const { folder } = await lab.submit('auto', { python: a.python }, { script: 'import first\nfrom helper import never\n' })
  const job = await lab.open(folder, b)
  const evaluate = (code: string) => run(job.python, ['-c', code])

  await t.test("first gets what the script's imports load, with its dependencies", async t => {
    t.equal(installed(), 'backend chooser dependency early first')
    t.match(job.log(), /^installing 5 packages: backend, chooser, dependency, early, first \([\d.]+ kB\)$/)
    t.equal(await evaluate('import os; print(os.environ["EARLY"])'), 'ran')
  })

  await t.test("shows a library the submitting node's packages without installing them", async t => {
    const code = `import importlib.metadata as m, importlib.util as u
print(u.find_spec("unused") is not None, m.version("unused"), m.version("old"), m.packages_distributions()["unused"])
print(*m.entry_points(group="console_scripts", name="unused-version").names, u.find_spec("nowhere"))`
    const before = installed()
    t.equal(await evaluate(code), await run(a.python, ['-c', code]))
    t.equal(installed(), before)
  })

  await t.test('gets any other package when that is imported or run', async t => {
    t.equal(await versions(job.python, 'late old'), '1, 2')
    t.equal(await run('env', [`PATH=${job.env['PATH']}`, 'tool-version']), '1')
    t.same(await Promise.all([1, 2, 3].map(() => versions(job.python, 'many'))), ['1', '1', '1'])
    t.equal(job.log().match(/installing 1 package: many/g)?.length, 1)
    t.notMatch(installed(), 'unused')
  })

  await t.test("gets one whose place is asked for, but none that the script's folder hides", async t => {
    write({ [at('own/unused.py')]: '' })
    await run(job.python, ['-c', 'import unused'], at('own'))
    t.notMatch(installed(), 'unused')
    t.match(await evaluate('import importlib.util; print(open(importlib.util.find_spec("unused").origin).read())'), "VERSION = '1'")
  })

  await t.test('imports packages together that install into one folder', async t => {
    t.equal(await evaluate('import shared.guest; print(shared.VERSION, shared.guest.VERSION)'), 'host guest')
    write({ [at('requirements.txt')]: 'guest\n' })
    const { python } = await lab.submit(at('requirements.txt'), { ...b, environments: at('of-file') })
    t.equal(await run(python, ['-c', 'import shared.guest; print(shared.VERSION, shared.guest.VERSION)']), 'host guest')
  })

  await t.test('warns of a package that it cannot get only once that is imported', async t => {
    t.notMatch(job.log(), 'lost')
    await t.rejects(versions(job.python, 'lost'), /No module named 'lost'/)
    t.match(job.log(), /cannot be installed.*: lost 1 \(no node can send it\)$/m)
  })

  await t.test('finishes the installation of a worker that has ended', async t => {
    const environments = new Environments(b.python, at('finished'), true)
    const clock = { setTimer: () => () => {} }
    environments.start({ clock, logger: silentLogger, closed: new AbortController().signal } as never)
    environments.fetchWheels = fromA
    const ended = new AbortController()
    const fetchWheels: FetchWheels = request => {
      const fetching = environments.fetchForWorker(request, [])
      ended.abort()
      return fetching
    }
    const node = { ...b, ...environments.forWorker, fetchWheels }
    await t.rejects(openEnvironment({ requirements: 'auto' }, node, { folder, signal: ended.signal }), { name: 'AbortedError' })
    await until('the packages', () => installed('finished').includes('first'), 120_000)
    const next = await lab.open(folder, { ...node, fetchWheels: () => t.fail('asked for wheels') as never })
    t.equal(await versions(next.python, 'first chooser'), '1, 1')
  })

  await t.test("needs no permission for its own packages, also in a run's copy of their list", async t => {
    const stored = `${folder}/requirements.safetensors`
    t.equal((await lab.submit(stored, { python: a.python })).python, a.python)
    await t.rejects(lab.submit(stored, { python: b.python }), /run mesh allow requirements/)
    await t.rejects(lab.open(folder, { python: b.python }), /run mesh allow requirements/)
  })

  await t.test("gets an editable package's ignored data, and the job names what stays behind", async t => {
    write({
      [`${siteOf('a')}/lab.pth`]: at('lab'),
      [at('lab/.gitignore')]: '*.json\ntables/\nnotes/\n',
      [at('lab/tables/one.csv')]: '',
      [at('lab/notes/one.txt')]: '',
      [at('lab/lab/.env')]: '',
      [at('lab/lab/data/words.json')]: 'words',
      [at('lab/lab/__init__.py')]: `import pathlib
HERE = pathlib.Path(__file__).parent
VERSION, TABLES = (HERE / "data/words.json").read_text(), HERE.parent / "tables"`
    })
    const { folder, warnings } = await lab.submit('auto', a)
    t.equal(await versions((await lab.open(folder, b)).python, 'lab'), 'words')
    t.match(warnings, { length: 1, 0: /lab travels without tables;/ })
    t.same(globSync('b-cache/*/requirements/*/lab/lab/.env', { cwd: lab.root }), [])
  })
})
