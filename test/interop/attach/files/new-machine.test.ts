// A host with only PyTorch joins a running job of the Trainer. No host has a route to a package index.
import { chmodSync, existsSync, globSync, mkdtempSync, rmSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { type Host, Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython, runPython } from '../../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch', 'transformers', 'datasets', 'accelerate', 'onnx')
const skip = noPython || networkUnavailable()
const timeout = 900_000
t.setTimeout(timeout)

const fixture = (name: string) => new URL(`../../fixtures/projects/${name}`, import.meta.url)
const DISTANCE = `from safetensors.numpy import load_file
a, b = (load_file(f"{name}/out/model.safetensors") for name in ("joined", "reference"))
print(max(abs(a[name] - b[name]).max() for name in b), abs(b["classifier.bias"]).max())`

t.test("a new machine gets the job's packages from the other nodes", { skip, timeout }, async t => {
  const folder = mkdtempSync(join(tmpdir(), 'gm-venvs-'))
  t.teardown(() => rmSync(folder, { recursive: true }))
  chmodSync(folder, 0o755)
  const [full, bare] = ['full', 'bare'].map(name => join(folder, name, 'bin/python')) as [string, string]
  // gradmesh itself depends on NumPy and pandas.
  const base = ['torch', 'numpy', 'pandas', 'pip']
  await runPython(python, fixture('make_venv.py'), [join(folder, 'bare'), ...base])
  await runPython(python, fixture('make_venv.py'), [join(folder, 'full'), ...base, 'transformers', 'datasets', 'accelerate', 'onnx'])
  writeFileSync(join(folder, globSync('full/lib/python3.*/site-packages', { cwd: folder })[0]!, 'labtools.pth'), '/home/user/lab\n')

  const network = new Network(t, { python, folders: [folder], env: { HF_HUB_OFFLINE: '1' } })
  const [a, b, c] = ['a', 'b', 'c'].map(name => network.addHost(name)) as [Host, Host, Host]
  a.write({ 'lab/labtools.py': 'RATE = 0.1\n', '/tmp/slow': '' })
  b.write({ 'lab/labtools.py': 'RATE = 0.5\n' })
  for (const name of ['joined', 'reference', 'second']) a.write({ [`${name}/train.py`]: fixture('trainer.py') })
  t.match(await c.run([bare, '-c', 'import transformers']), { code: 1, text: /ModuleNotFoundError/ })
  const [first] = await startMesh([a, b], ['--python', full, '--allow-requirements'])
  const stepsOf = (host: Host) => (existsSync(host.path('/tmp/.steps')) ? host.read('/tmp/.steps').split('\n').length - 1 : 0)
  const train = 'mesh train train.py --requirements auto'

  const job = a.start(train, { cwd: 'joined' })
  const waitFor = (what: string, condition: () => boolean) =>
    until(what, () => condition() || job.child.exitCode !== null, timeout).then(() => t.ok(condition(), what, { output: job.output() }))
  await waitFor('two hosts train', () => stepsOf(a) > 0 && stepsOf(b) > 0)
  await startNode(c, ['--python', bare], { invitedBy: first! })
  const environments = () => globSync('.local/state/gradmesh/node/environments/*/complete', { cwd: c.path() }).sort()
  t.same(environments(), [], 'nothing is installed unasked')
  await c.output('mesh allow requirements')
  await job.waitFor(/installing \d+ packages: accelerate/)
  const before = stepsOf(a)
  const trainerCode = () => globSync('.local/state/gradmesh/node/environments/*/lib/*/site-packages/transformers', { cwd: c.path() })
  await waitFor('the packages are installed', () => trainerCode().length > 0)
  t.ok(stepsOf(a) > before, 'the others train meanwhile')
  await waitFor('the third host trains', () => stepsOf(c) > 0)
  await a.output('rm /tmp/slow')
  const { code, text } = await job.ended
  t.equal(code, 0, text)
  t.notMatch(text, /other code|cannot be installed/)
  t.ok(stepsOf(c) > 10)
  t.notMatch(text, 'has not trained')
  // PyTorch asks where ONNX is, but the script does not use it.
  t.same(globSync('.local/state/gradmesh/node/environments/*/lib/*/site-packages/onnx', { cwd: c.path() }), [])

  await a.output(`${train} --exclude c`, { cwd: 'reference' })
  const [distance, learned] = (await a.output([full, '-c', DISTANCE])).split(' ').map(Number) as [number, number]
  // Three trainers add the same gradients in another order than two.
  t.ok(distance < 1e-5 && learned > 1e-3, `the weights differ by ${distance} from those of a run without it, and have moved by ${learned}`)

  const [installed, steps, { received }] = [environments(), stepsOf(c), c.traffic()]
  t.notMatch(await a.output(`${train} --trainers 3 --steps 3`, { cwd: 'second' }), /installing/, 'a second job installs nothing')
  t.same(environments(), installed)
  t.ok(stepsOf(c) > steps)
  t.ok(c.traffic().received - received < received / 20, 'and receives no wheels')
})
