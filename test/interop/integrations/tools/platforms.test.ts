// Nodes with another Python or another build of PyTorch. The only index is a server of this test, and its PyTorch is a stand-in.
import { execFileSync } from 'node:child_process'
import { appendFileSync, mkdirSync } from 'node:fs'
import { dirname } from 'node:path'
import t from 'tap'
import { PackageLab, PUBLISHED, run, uv, versions, type Wheel } from '../../support/packages.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('pip', 'packaging')
const otherPython = process.env['GRADMESH_OTHER_PYTHON']
const timeout = 600_000
t.setTimeout(timeout)
const published = (release: string, ...headers: string[]) => ({ release, headers: [...PUBLISHED, ...headers] })

t.test('a node with an older Python', { skip: skip || (!otherPython && 'GRADMESH_OTHER_PYTHON is not set'), timeout }, async t => {
  const lab = new PackageLab(t, python)
  const minorOf = (path: string) => run(path, ['-c', 'import sys; print(sys.version_info.minor)'])
  const [newer, older] = [await minorOf(otherPython!), await minorOf(python)]
  const system = await run(python, ['-c', 'import sysconfig; print(sysconfig.get_platform().replace("-", "_").replace(".", "_"))'])
  const compiled = (wheel: Exclude<Wheel, string>, minor: string) => ({ ...wheel, tag: `cp3${minor}-cp3${minor}-${system}`, mark: minor })
  const { url } = await lab.index('wheels', [
    published(
      'app-1',
      'Requires-Dist: recent<3',
      'Requires-Dist: fast',
      'Requires-Dist: fresh',
      `Requires-Dist: backport; python_version < "3.${newer}"`
    ),
    ...[published('recent-1'), published('recent-2', `Requires-Python: >=3.${newer}`), published('recent-3'), published('backport-1')],
    ...[compiled(published('fast-1'), newer), compiled(published('fast-1'), older)],
    ...[compiled(published('fresh-1'), newer), compiled(published('fresh-2'), older)],
    published('unused-1', 'Requires-Dist: fast'),
    ...[published('optional-1', 'Requires-Dist: modern'), compiled(published('modern-1'), newer)]
  ])
  const a = await lab.node('a', url, ['app', 'optional', 'unused'], otherPython)
  const b = { ...(await lab.node('b', url, [])), fetchWheels: lab.wheelsOf(a) }
  const job = await lab.open((await lab.submit('auto', a, { script: 'import app' })).folder, b)

  await t.test('gets the releases, builds and further dependencies for that Python', async t => {
    t.equal(await versions(job.python, 'app recent fast backport'), `1, 1, ${older}, 1`)
    t.match(job.log(), /fresh is 2 instead of 1, recent is 1 instead of 2$/m)
    t.match(await run(job.python, ['-m', 'pip', 'check']), 'No broken requirements')
  })

  await t.test('does not show a library an optional package that it could not import', async t => {
    t.equal(await run(job.python, ['-c', 'import importlib.util; print(importlib.util.find_spec("optional"))']), 'None')
    t.notMatch(job.log(), 'cannot be installed')
  })

  await t.test('shows it one whose compiled dependencies are there, without installing it', async t => {
    t.equal(await run(job.python, ['-c', 'import importlib.util; print(bool(importlib.util.find_spec("unused")))']), 'True')
    t.notMatch(job.log(), 'unused')
    t.equal(await versions(job.python, 'unused'), '1')
  })
})

t.test('a node with an older glibc', { skip, timeout }, async t => {
  const lab = new PackageLab(t, python)
  const { at, write, siteOf } = lab
  const system = await run(python, ['-c', 'import sysconfig; print(sysconfig.get_platform().replace("-", "_").replace(".", "_"))'])
  const built = (release: string) => ({ ...published(release), tag: `py3-none-${system}` })
  const { url } = await lab.index('wheels', [])
  await lab.wheels('own', [built('newer-1'), built('usual-1'), 'kernels-1'])
  const a = await lab.node('a', url, ['--find-links', 'own', 'newer', 'usual'])
  const b = { ...(await lab.node('b', url, ['--find-links', 'own', 'kernels'])), fetchWheels: lab.wheelsOf(a) }
  write({
    [at('libc.c')]: 'int getpid() { return 0; }',
    [at('libc.map')]: 'GLIBC_2.999 { getpid; };',
    [at('module.c')]: 'int getpid(); int pid() { return getpid(); }',
    [`${siteOf('a')}/kernels.pth`]: at('kernels'),
    [`${siteOf('a')}/kernels-1.dist-info/direct_url.json`]: JSON.stringify({
      url: `file://${at('kernels')}`,
      dir_info: { editable: true }
    }),
    [at('kernels/kernels/__init__.py')]: 'VERSION = "of the newer system"'
  })
  const compile = (...flags: string[]) => run('gcc', ['-shared', '-fPIC', ...flags], lab.root)
  await compile('-nostdlib', 'libc.c', '-o', 'future.so', '-Wl,-soname,libc.so.6,--version-script=libc.map')
  for (const folder of [`${siteOf('a')}/newer`, at('kernels/kernels')])
    await compile('-nostdlib', 'module.c', 'future.so', '-o', `${folder}/_C.so`)
  await compile('module.c', '-o', `${siteOf('a')}/usual/_C.so`)
  for (const name of ['newer', 'usual']) appendFileSync(`${siteOf('a')}/${name}-1.dist-info/RECORD`, `${name}/_C.so,,\n`)
  const load = (interpreter: string, name: string) =>
    run(interpreter, ['-c', `import ctypes, ${name}; ctypes.CDLL(${name}.__path__[0] + "/_C.so")`])
  await t.rejects(load(a.python, 'newer'), /version `GLIBC_2.999' not found/, "this machine's loader refuses the library")

  const job = await lab.open((await lab.submit('auto', a, { script: 'import newer, usual, kernels' })).folder, b)
  await t.resolves(load(job.python, 'usual'))
  await t.rejects(versions(job.python, 'newer'), /No module named 'newer'/)
  t.match(job.log(), /cannot be installed.*: newer 1 \(its build needs glibc 2.999 instead of this node's 2.\d+/)
  t.equal(await versions(job.python, 'kernels'), '1')
  t.match(job.log(), /kernels is compiled for another .*glibc.*, so the node's own copy stays/)
})

t.test('a node with another build of PyTorch', { skip, timeout }, async t => {
  const lab = new PackageLab(t, python)
  const { at, write, siteOf } = lab
  const torch = (version: string, ...needs: string[]) => ({
    ...published(`torch-${version}`, ...needs.map(need => `Requires-Dist: ${need}`)),
    files: { 'torch/__init__.py': `VERSION = "${version}"`, 'torch/version.py': `"${version}"` }
  })
  // Like the real one, it asks for any build, and works with only one.
  const vision = (version: string, build: string) => ({
    ...published(`torchvision-${version}`, `Requires-Dist: torch==${build.split('+')[0]}`),
    files: { 'torchvision/__init__.py': `import torch\nassert torch.VERSION == "${build}"\nVERSION = "${version}"` }
  })
  const { url } = await lab.index('wheels', [
    ...[torch('2.6', 'sympy==1', 'nvidia-cudnn==1'), torch('2.10+cpu', 'sympy>=2'), torch('2.10+xpu', 'sympy>=2')],
    ...[vision('0.21', '2.6'), vision('0.25', '2.10'), vision('0.25+cpu', '2.10+cpu'), vision('0.25+cu130', '2.10+cu130')],
    ...['sympy-1', 'sympy-2', 'solver-1:sympy', 'nvidia_cudnn-1', 'nvidia_dali-1', 'scatter-1']
  ])
  process.env['UV_DEFAULT_INDEX'] = url
  const a = await lab.node('a', url, ['torch==2.6', 'torchvision', 'nvidia-dali', 'scatter'])
  const cpu = { ...(await lab.node('cpu', url, ['torch==2.10+cpu', 'scatter'])), fetchWheels: lab.wheelsOf(a) }
  const xpu = { ...(await lab.node('xpu', url, ['torch==2.10+xpu'])), fetchWheels: lab.wheelsOf(a) }
  const dependencies = '["torch==2.6", "torchvision", "solver", "nvidia-dali"]'
  write({
    [at('project/pyproject.toml')]: `[project]\nname = "p"\nversion = "1"\nrequires-python = ">=3.10"\ndependencies = ${dependencies}\n`
  })

  for (const name of ['pyproject.toml', 'uv.lock']) {
    const skip = name === 'uv.lock' && uv === '' && 'uv is not on the PATH'
    await t.test(`installs ${name} of another build, with the torchvision of its own`, { skip, timeout }, async t => {
      if (name === 'uv.lock') await run(uv, ['lock'], at('project'))
      const { python, warnings } = await lab.submit(at('project', name), cpu)
      t.equal(await versions(python, 'torch torchvision sympy solver nvidia_dali'), '2.10+cpu, 0.25+cpu, 2, 1, 1')
      await t.rejects(versions(python, 'nvidia_cudnn'), /ModuleNotFoundError/)
      if (name === 'uv.lock') t.match(warnings.join(), "sympy (the node's PyTorch needs sympy>=2, so 2 stays)")
    })
  }

  await t.test('leaves out a torchvision that it cannot import, and says so', async t => {
    const { python, warnings } = await lab.submit(at('project/pyproject.toml'), xpu)
    await t.rejects(versions(python, 'torchvision'), /No module named 'torchvision'/)
    t.match(warnings.join(), 'the package index has no build of it for torch 2.10+xpu')
  })

  /** Compiles a library that is linked against libtorch. */
  const compile = (path: string): void => {
    mkdirSync(dirname(path), { recursive: true })
    const build = (...flags: string[]) => execFileSync('g++', ['-shared', '-xc++', '/dev/null', '-xnone', ...flags])
    build('-o', at('libtorch_cpu.so'))
    build('-o', path, `-L${lab.root}`, '-Wl,--no-as-needed', '-ltorch_cpu')
  }

  await t.test('keeps its own extensions, whatever their metadata says, and gets the other packages', async t => {
    for (const [node, name] of [
      ['a', 'scatter'],
      ['a', 'torchvision']
    ] as const) {
      compile(`${siteOf(node)}/${name}/_C.so`)
      appendFileSync(`${siteOf(node)}/${name}-${name === 'scatter' ? 1 : 0.21}.dist-info/RECORD`, `${name}/_C.so,,\n`)
    }
    compile(at('kernels/kernels/_C.so'))
    write({
      [`${siteOf('a')}/scatter/__init__.py`]: 'VERSION = "of the other build"',
      [`${siteOf('a')}/kernels.pth`]: at('kernels'),
      [`${siteOf('a')}/kernels-1.dist-info/direct_url.json`]: JSON.stringify({
        url: `file://${at('kernels')}`,
        dir_info: { editable: true }
      }),
      [at('kernels/kernels/__init__.py')]: 'VERSION = "of the other build"'
    })
    await lab.wheels('own', ['kernels-1'])
    await lab.install('cpu', ['own/kernels-1-py3-none-any.whl'])
    const { folder } = await lab.submit('auto', a, { script: 'import scatter, kernels, torchvision, nvidia_dali' })
    const job = await lab.open(folder, cpu)
    t.equal(await versions(job.python, 'scatter kernels torchvision nvidia_dali sympy'), '1, 1, 0.25+cpu, 1, 2')
    t.match(job.log(), "kernels is compiled for another Python, glibc or build of PyTorch, so the node's own copy stays")
    t.notMatch(job.log(), 'cudnn')
    t.match((await lab.open(folder, xpu)).log(), 'scatter 1 (it is compiled for another build of PyTorch)')
  })
})
