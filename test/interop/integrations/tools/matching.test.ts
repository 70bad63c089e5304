// Gives one interpreter the packages of another, without nodes. The only index is a server of this test.
import { existsSync, globSync, readFileSync, rmSync, utimesSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import t from 'tap'
import { silentLogger } from '../../../../common/index.ts'
import { Environments } from '../../../../jobs/index.ts'
import type { NodePython } from '../../../../jobs/python/index.ts'
import { DEFAULT_RETENTION } from '../../../../jobs/retention/rules.ts'
import { PackageLab, run, uv, versions } from '../../support/packages.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('pip', 'packaging')
const timeout = 600_000
t.setTimeout(timeout)

t.test('the packages of another node', { skip, timeout }, async t => {
  const lab = new PackageLab(t, python)
  const { root, at, write, siteOf } = lab
  const releases = ['same-1', 'old-1', 'old-2', 'absent-1', 'fromgit-1', 'torch-2.9', 'torch-2.10', 'torchvision-0.24:torch==2.9']
  const { url, requests } = await lab.index('wheels', [...releases, 'torchvision-0.25:torch==2.10'])
  process.env['UV_DEFAULT_INDEX'] = url
  const submitter = await lab.node('a', url, ['same', 'old==2', 'absent', 'fromgit', 'torch==2.10'])
  const other = await lab.node('b', url, ['same', 'old==1', 'torch==2.9'])
  const fromGit = JSON.stringify({ url: 'https://example.invalid/fromgit', vcs_info: { vcs: 'git', commit_id: 'a'.repeat(40) } })
  write({
    [join(siteOf('a'), 'fromgit-1.dist-info/direct_url.json')]: fromGit,
    [join(siteOf('a'), 'fromgit/__init__.py')]: 'VERSION = "of the commit"\n',
    [join(siteOf('a'), 'lab.pth')]: `${at('lab/src')}\n`,
    [join(siteOf('a'), 'lab-3.dist-info/direct_url.json')]: JSON.stringify({ url: `file://${at('lab')}`, dir_info: { editable: true } }),
    [join(siteOf('a'), 'lab-3.dist-info/METADATA')]: 'Name: lab\nVersion: 3\n',
    [join(siteOf('a'), 'lab-3.dist-info/entry_points.txt')]: '[console_scripts]\nlab-tool = lab:main\n',
    [at('lab/.gitignore')]: '_version.py\nprivate.txt\n',
    [at('lab/private.txt')]: '',
    [at('lab/config.txt')]: 'first',
    [at('lab/src/lab/_version.py')]: '',
    [at('lab/src/lab/__init__.py')]: `import pathlib, lab._version
VERSION = (pathlib.Path(__file__).parents[2] / "config.txt").read_text()
def main(): print(VERSION)`,
    [join(siteOf('b'), 'lab.py')]: 'VERSION = "another checkout"\n'
  })

  const submit = (requirements: string, node = submitter) =>
    lab.submit(requirements, node, { script: 'import same, old, absent, fromgit, lab' })
  const open = (folder: string, node: NodePython) => lab.open(folder, node)
  const fetchWheels = lab.wheelsOf(submitter)

  await t.test('come from that node, except for PyTorch and those that are the same', async t => {
    const { folder, python: own } = await submit('auto')
    t.equal(own, submitter.python)
    requests.length = 0
    const { python, env, log } = await open(folder, { ...other, fetchWheels })
    t.equal(await versions(python, 'same old absent fromgit lab torch'), '1, 2, 1, of the commit, first, 2.9')
    t.match(log(), 'installing 3 packages: absent, fromgit, old')
    t.match(log(), 'torch is 2.9 instead of 2.10')
    t.same(requests, [])
    t.equal(await versions(other.python, 'old lab'), '1, another checkout', "the node's own packages stay")
    t.equal(await run('env', [`PATH=${env['PATH']}`, 'sh', '-c', 'old-version; lab-tool']), '2\nfirst')
    const found = (pattern: string) => globSync(`b-cache/*/${pattern}`, { cwd: root })
    t.equal(found('share/absent.txt').length, 1)
    t.equal(found('lib/*/site-packages/fromgit/__pycache__/*.pyc').length, 1)
    t.same(JSON.parse(readFileSync(at(found('lib/*/*/fromgit-1.dist-info/direct_url.json')[0]!), 'utf8')), JSON.parse(fromGit))
    t.same(found('**/private.txt'), [])
  })

  await t.test('are not installed again after an edit of an editable package', async t => {
    write({ [at('lab/config.txt')]: 'second' })
    const { python, log } = await open((await submit('auto')).folder, { ...other, fetchWheels: () => t.fail('asked for wheels') as never })
    t.equal(await versions(python, 'old lab'), '2, second')
    t.notMatch(log(), 'installing')
  })

  await t.test('come from the index if no node sends them, but never in place of one from Git', async t => {
    const { python, log } = await open((await submit('auto')).folder, { ...other, environments: at('indexed') })
    t.equal(await versions(python, 'old absent'), '2, 1')
    t.match(log(), /cannot be installed.*: fromgit 1 \(no node can send it\)$/m)
    t.notMatch(requests.join(), 'fromgit')
  })

  await t.test('are installed by the next job if the transfer fails', async t => {
    const node = { ...other, environments: at('failed'), fetchWheels: () => Promise.reject(new Error('the disk is full')) }
    await t.rejects(open((await submit('auto')).folder, node), /the disk is full/)
    t.equal(await versions((await open((await submit('auto')).folder, { ...node, fetchWheels })).python, 'old absent'), '2, 1')
  })

  await t.test('are refused if a name would be an option of the installer', async t => {
    const { folder } = await submit('auto')
    const archive = join(folder, 'requirements.safetensors')
    writeFileSync(archive, readFileSync(archive, 'latin1').replace('"name":"absent"', '"name":"--user"'), 'latin1')
    await t.rejects(open(folder, other), /invalid name, version or path/)
  })

  const dependencies = 'dependencies = ["absent", "torch>=2.10", "torchvision==0.25"]'
  write({
    [at('project/pyproject.toml')]: `\ufeff[project]\r\nname = "p"\r\nversion = "1"\r\nrequires-python = ">=3.10"\r\n${dependencies}\r\n`,
    [at('project/script.py')]: `# /// script\r\n# ${dependencies}\r\n# ///\r\nprint()\r\n`
  })
  for (const name of ['pyproject.toml', 'script.py', 'uv.lock']) {
    await t.test(`of ${name} keep the node's PyTorch`, { skip: name === 'uv.lock' && uv === '' && 'uv is not on the PATH' }, async t => {
      if (name === 'uv.lock') await run(uv, ['lock'], at('project'))
      const { python, warnings } = await submit(at('project', name), other)
      t.equal(await versions(python, 'absent torch torchvision'), '1, 2.9, 0.24')
      t.match(warnings, [/torch is 2.9 instead of (>=)?2.10, torchvision is 0.24 instead of 0.25$/])
    })
  }

  await t.test('of a file that lists none are refused in one line', async t => {
    const files = {
      'bad/a.py': ['print()', /needs exactly one header/],
      'bad/a.toml': ['[project', /line 1|end of document/],
      'bad/b.toml': ['[tool.poetry.dependencies]', /no table \[project\]/],
      'bad/c.toml': ['[project]\ndependencies = ["--index-url=x"]', /is not a requirement/]
    } as const
    for (const [name, [text, message]] of Object.entries(files)) {
      write({ [at(name)]: text })
      await t.rejects(submit(at(name)), { exitCode: 2, message })
    }
  })

  await t.test('of a requirements file come from the submitting node if this one has no index', async t => {
    write({ [at('project/requirements.txt')]: 'torchvision\n' })
    const { folder } = await submit(at('project/requirements.txt'))
    process.env['PIP_NO_INDEX'] = '1'
    const { python, log } = await open(folder, { ...other, fetchWheels })
    t.equal(await versions(python, 'torchvision old'), '0.25, 2')
    t.match(log(), 'takes the packages of the submitting node')
    t.notMatch((await open(folder, other)).log(), 'installing')
  })

  await t.test('are deleted when no job has used them for the maximum age, and so is an interrupted installation', async t => {
    const markers = globSync('b-cache/*/complete', { cwd: root }).map(path => at(path))
    const [old, interrupted, ...kept] = markers as [string, string, ...string[]]
    utimesSync(old, 0, 0)
    rmSync(interrupted)
    const retention = { status: async () => ({ ...DEFAULT_RETENTION, bytes: 0 }) }
    await new Environments(other.python, other.environments).sweep({ retention, logger: silentLogger } as never)
    t.same(markers.map(dirname).filter(existsSync), kept.map(dirname))
  })
})
