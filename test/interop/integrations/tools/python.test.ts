// starts processes
// Installs the Python package as a user would, and runs its tests and the example notebook.
import { execFile } from 'node:child_process'
import { cpSync, existsSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import t from 'tap'
import { FASHION_MNIST_DEBIAN } from '../../../../datasets/fashion-mnist.ts'
import { version } from '../../../../jobs/version.ts'
import { findToolsPython } from '../../support/programs.ts'

const { path: python, skip } = findToolsPython('pip', 'setuptools', 'pandas', 'pyarrow', 'sklearn', 'nbconvert', 'ipykernel')
const root = fileURLToPath(new URL('../../../..', import.meta.url))
const notebook = join(root, 'examples', 'features.ipynb')
const folder = mkdtempSync(join(tmpdir(), 'gradmesh-python-'))
t.teardown(() => rmSync(folder, { recursive: true, force: true }))
t.setTimeout(900_000)

interface Cell {
  outputs?: { text?: string[]; data?: Record<string, string[]> }[]
}

/** Runs Python with the installed package and with a home folder of its own, and returns what it printed. */
async function run(args: string[], env: Record<string, string> = {}, cwd = folder): Promise<string> {
  const own = { HOME: folder, XDG_STATE_HOME: folder, PYTHONPATH: join(folder, 'site'), OMP_NUM_THREADS: '1', OPENBLAS_NUM_THREADS: '1' }
  const { stdout, stderr } = await promisify(execFile)(python, args, { cwd, env: { ...process.env, ...own, ...env } }).catch(error => {
    throw new Error(`${error.message}${error.stdout}`)
  })
  return stdout + stderr
}

t.before(async () => {
  if (skip) return
  // pip builds inside the source folder, so it gets a copy, laid out as in the npm package.
  const source = join(folder, 'package', 'python')
  mkdirSync(source, { recursive: true })
  for (const name of ['pyproject.toml', 'README.md', 'gradmesh', 'gradmesh_engine'])
    cpSync(join(root, 'python', name), join(source, name), { recursive: true })
  symlinkSync(join(root, 'cli'), join(folder, 'package', 'cli'))
  const offline = ['--no-index', '--no-build-isolation', '--no-deps', '--disable-pip-version-check']
  await run(['-m', 'pip', 'install', ...offline, '--target', join(folder, 'site'), source])
})

t.test('the installed package is typed and has the version of the npm package', { skip }, async t => {
  t.ok(existsSync(join(folder, 'site', 'gradmesh', 'py.typed')))
  t.ok(existsSync(join(folder, 'site', `gradmesh-${version}.dist-info`)), 'python/pyproject.toml has the version of package.json')
})

t.test('the client works against a private node', { skip }, async t => {
  t.match(await run([fileURLToPath(new URL('python.py', import.meta.url))]), /^Ran [1-9]\d* tests[\s\S]*^OK$/m)
})

const missingData = !existsSync(FASHION_MNIST_DEBIAN) && 'run apt-get install dataset-fashion-mnist'
t.test('the notebook runs on Fashion-MNIST, and testing reproduces the accuracy of training', { skip: skip || missingData }, async t => {
  const outputsOf = (path: string) => (JSON.parse(readFileSync(path, 'utf8')).cells as Cell[]).flatMap(cell => cell.outputs ?? [])
  t.same(outputsOf(notebook), [], 'it is committed without outputs')
  const copy = join(folder, 'features.ipynb')
  cpSync(notebook, copy)
  const env = { GRADMESH_EXAMPLE_SAMPLES: process.env.GRADMESH_EXAMPLE_SAMPLES ?? '2000' }
  await run(['-m', 'nbconvert', '--to', 'notebook', '--execute', '--inplace', copy], env)
  const outputs = outputsOf(copy)
  const text = outputs.flatMap(output => output.text ?? []).join('')
  t.comment(text)
  const accuracy = (name: string) => Number(new RegExp(`accuracy ${name}: (.*)`).exec(text)?.[1])
  t.ok(accuracy('reported by training') > 0.55, 'LeNet learns')
  t.equal(accuracy('of the saved model'), accuracy('reported by training'))
  t.ok(accuracy('of logistic regression on ip1') > 0.7, 'the features separate the classes')
  t.match(outputs.flatMap(output => output.data?.['text/html'] ?? []).join(''), /<progress value="1.0000"><\/progress> 100% done/)
})
