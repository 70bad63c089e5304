// starts processes
// `mesh python` while its job changes, and for a user with a token. The reference is plain Python on the script's host.
import { execFileSync } from 'node:child_process'
import { chmodSync, globSync, mkdtempSync, readFileSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { basename, join } from 'node:path'
import t, { type Test } from 'tap'
import { type Host, Network, networkUnavailable, startMesh, startNode } from '../../hosts/index.ts'
import { until } from '../../processes/cluster.ts'
import { findPython, runPython } from '../support/programs.ts'
import { remoteUser } from '../support/remote-user.ts'

const python = findPython('torch', 'cloudpickle')
const skip = networkUnavailable() ?? python.skip
const SCRIPT = new URL('../fixtures/scripts/own-loop.py', import.meta.url)
t.setTimeout(600_000)

const weightsOf = (text: string): number => Number(/^weights (\S+)$/m.exec(text)?.[1])

function checkSame(t: Test, { code, text }: { code: number | null; text: string }, expected: number): void {
  t.equal(code, 0, text)
  t.ok(Math.abs(weightsOf(text) / expected - 1) < 1e-10, `${weightsOf(text)} is ${expected}`)
}

t.test('a script outlives changes of its job', { skip, timeout: 400_000 }, async t => {
  const network = new Network(t, { python: python.path })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name)) as [Host, Host]
  const [home] = await startMesh([a, b], ['--python'])
  a.write({ 'project/train.py': SCRIPT, 'project/other.py': 'print("other job")' })
  const start = (line: string) => a.start(`rm -f go-*; ${line}`, { cwd: 'project' })
  const go = (step: number) => a.write({ [`project/go-${step}`]: '' })
  const expected = weightsOf(await a.output('python train.py', { cwd: 'project' }))
  const lastJob = async () => (await home!.client.jobs()).at(-1)!

  await t.test('a frozen host, and mesh stop', async t => {
    const script = start('mesh python --trainers 2 train.py 3 6 9')
    await script.waitFor(/between the passes of step 3/)
    b.signal('SIGSTOP')
    go(3)
    await script.waitFor(/between the passes of step 6/)
    b.signal('SIGCONT')
    await script.waitFor(/has left[\s\S]*has joined/)
    go(6)
    await script.waitFor(/between the passes of step 9/)
    await a.output(`mesh stop ${(await lastJob()).job}`)
    await script.waitFor(/was stopped/)
    go(9)
    checkSame(t, await script.ended, expected)
  })

  await t.test('a job with a higher priority', async t => {
    const script = start('mesh python --trainers 2 train.py 3')
    await script.waitFor(/between the passes of step 3/)
    t.match(await a.output('mesh run other.py --nnodes 2 --priority 9 --wait', { cwd: 'project' }), 'other job')
    await script.waitFor(/has left[\s\S]*has joined/)
    go(3)
    checkSame(t, await script.ended, expected)
  })

  await t.test('an idle script frees the devices, and takes them again', async t => {
    const script = start('mesh python --trainers 2 --idle 10s train.py 3 6')
    await script.waitFor(/between the passes of step 3/)
    const { job } = await lastJob()
    await until('the job to end', async () => !['running', 'starting'].includes((await lastJob()).state))
    go(3)
    await script.waitFor(/between the passes of step 6/)
    await until('another job', async () => (await lastJob()).job !== job)
    go(6)
    checkSame(t, await script.ended, expected)
  })

  await t.test('a script does not wait for a host that is silent', async t => {
    b.signal('SIGSTOP')
    const ended = await start('mesh python train.py').ended
    b.signal('SIGCONT')
    checkSame(t, ended, expected)
    t.match(ended.text, 'mesh: no call was divided')
  })
})

t.test("the script's link carries the weights once for three hosts, also after one loses power", { skip, timeout: 400_000 }, async t => {
  const network = new Network(t, { python: python.path })
  const hosts = ['a', 'b', 'c', 'd'].map(name => network.addHost(name))
  const [a, , c] = hosts as [Host, Host, Host]
  await startMesh(hosts, ['--python'])
  a.write({ 'project/train.py': SCRIPT })
  const expected = weightsOf(await a.output('python train.py', { cwd: 'project' }))
  const script = a.start('mesh python --trainers 4 train.py 1 4 5 7 10', { cwd: 'project' })
  const trafficAt = async (step: number) => {
    await script.waitFor(new RegExp(`between the passes of step ${step}$`, 'm'))
    return a.traffic()
  }
  const go = (step: number) => a.write({ [`project/go-${step}`]: '' })
  const checkThreeSteps = async (first: number) => {
    const before = await trafficAt(first)
    go(first)
    const after = await trafficAt(first + 3)
    go(first + 3)
    for (const direction of ['sent', 'received'] as const) {
      const copies = (after[direction] - before[direction]) / 3 / (8 * 601 * 620)
      t.ok(copies > 0.9 && copies < 1.3, `it has ${direction} the model ${copies} times in a step`)
    }
  }
  await checkThreeSteps(1)
  await trafficAt(5)
  c.powerOff()
  go(5)
  await checkThreeSteps(7)
  checkSame(t, await script.ended, expected)
})

t.test('a user with a token divides calls from a laptop', { skip, timeout: 300_000 }, async t => {
  const { laptop, mesh } = await remoteUser(t, { python: python.path, files: {} })
  laptop.write({ 'project/train.py': readFileSync(SCRIPT) })
  const expected = weightsOf(await laptop.output('python train.py', { cwd: 'project' }))
  const ended = await mesh('python', '--trainers', '3', 'train.py')
  checkSame(t, ended, expected)
  t.match(ended.text, 'divided 12 of 12 calls')
})

t.test('the advised commands give a trainer the package of a model', { skip, timeout: 300_000 }, async t => {
  const fixture = (name: string) => new URL(`../fixtures/projects/${name}`, import.meta.url)
  const folder = mkdtempSync(join(tmpdir(), 'gm-venvs-'))
  t.teardown(() => rmSync(folder, { recursive: true }))
  chmodSync(folder, 0o755)
  const layer = { release: 'layers-1', files: { 'layers/__init__.py': 'from torch import nn\nclass Tanh(nn.Tanh): pass\n' } }
  await runPython(python.path, fixture('wheels.py'), [folder, JSON.stringify(layer), 'plots-1'])
  const [own, other] = ['own', 'other'].map(name => join(folder, name, 'bin/python')) as [string, string]
  for (const name of ['own', 'other'])
    await runPython(python.path, fixture('make_venv.py'), [join(folder, name), 'torch', 'numpy', 'pip', 'cloudpickle'])
  execFileSync(own, ['-m', 'pip', 'install', '--no-index', '--find-links', folder, 'layers', 'plots'])
  const network = new Network(t, { python: python.path, folders: [folder] })
  const [a, b] = [network.addHost('a'), network.addHost('b')]
  const home = await startNode(a, ['--python', own])
  await startNode(b, ['--python', other], { invitedBy: home })
  await until('both nodes', async () => (await home.client.status()).members.filter(member => member.python).length === 2)
  a.write({ 'project/train.py': `import layers, plots\n${readFileSync(SCRIPT, 'utf8').replaceAll('nn.Tanh', 'layers.Tanh')}` })
  const run = (flags: string) => a.run(`mesh python --python ${own} --trainers 2 ${flags} train.py`, { cwd: 'project' })
  const expected = weightsOf(await a.output(`${own} train.py`, { cwd: 'project' }))

  const without = await run('')
  checkSame(t, without, expected)
  t.match(without.text, /cannot load Sequential .*layers.*--requirements auto/)
  await b.output('mesh allow requirements')
  const matched = await run('--requirements auto')
  checkSame(t, matched, expected)
  t.match(matched.text, 'divided 12 of 12 calls')
  const installed = globSync('.local/state/gradmesh/node/environments/*/lib/*/site-packages/*.dist-info', { cwd: b.path() })
  t.same(
    installed.map(path => basename(path)),
    ['layers-1.dist-info'],
    'a package that only the script imports stays at home'
  )
})
