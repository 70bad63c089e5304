// starts processes
// `mesh python` on hosts that share no disk. The reference is plain Python on the script's host.
import { readFileSync } from 'node:fs'
import t, { type Test } from 'tap'
import { type Host, Network, networkUnavailable, startMesh, startNode } from '../../hosts/index.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const python = findPython('torch', 'cloudpickle')
const skip = networkUnavailable() ?? python.skip
const SCRIPT = new URL('../fixtures/scripts/own-loop.py', import.meta.url)

const numbersOf = (text: string): number[] => Array.from(text.matchAll(/^(?:loss|weights) (\S+)$/gm), ([, value]) => Number(value))

function checkSame(t: Test, text: string, expected: number[]): void {
  const actual = numbersOf(text)
  t.equal(actual.length, 13, text)
  t.ok(
    actual.every((value, i) => Math.abs(value / expected[i]! - 1) < 1e-10),
    `${actual} are ${expected}`
  )
}

t.test('mesh python', { skip }, async t => {
  const network = new Network(t, { python: python.path })
  const [a, b, c] = ['a', 'b', 'c'].map(name => network.addHost(name)) as [Host, Host, Host]
  const [home] = await startMesh([a, b], ['--python'])
  // The parts of its calls also exchange the sums of batch normalization.
  a.write({ 'project/train.py': readFileSync(SCRIPT, 'utf8').replace('nn.Tanh()', 'nn.BatchNorm1d(600), nn.Tanh()') })
  const start = (line: string) => a.start(line, { cwd: 'project' })
  const expected = numbersOf(await a.output('python train.py', { cwd: 'project' }))
  const lastJob = async () => (await home!.client.jobs()).at(-1)!
  const areDevicesFree = async () =>
    (await home!.client.status()).members.every(({ state, devices }) => state !== 'alive' || devices.every(({ free }) => free))

  await t.test('gives the script its own arguments, variables, input, descriptors and exit code', async t => {
    const probe = 'import os, sys; print(sys.argv, sys.path, input(), sorted(os.environ.items()), os.getpid() == int(sys.argv[1])); exit(7)'
    a.write({ 'project/probe.py': probe })
    const run = (command: string) => a.run(`exec ${command} probe.py $$ --node x -h -- --json <<<hello 2>/dev/null`, { cwd: 'project' })
    const withoutPid = ({ code, text }: { code: number | null; text: string }) => [code, text.replace(/'\d+'|\('_', .*?\)/g, '')]
    const alone = await run('python')
    t.match(alone, { code: 7, text: /hello/ })
    t.same(withoutPid(await run('mesh python')), withoutPid(alone))
  })

  await t.test('refuses more trainers than the mesh has, or an unknown node, before the script starts', async t => {
    t.match(await start('mesh python --trainers 5 train.py').ended, { code: 2, text: /^error: 5 trainers need as many devices.*\n$/ })
    t.match(await start('mesh python --node nope train.py').ended, { code: 2, text: /^error: .*nope.*\n$/ })
  })

  await t.test('frees the devices when the script is killed', async t => {
    const script = start('exec mesh python --trainers 2 train.py 1')
    await script.waitFor(/between the passes of step 1/)
    await until('the job to run', async () => /python train\.py 1 +running/.test(await a.output('mesh jobs')))
    t.notOk(await areDevicesFree())
    script.child.kill('SIGKILL')
    await until('the devices to be free', areDevicesFree)
    t.match(await lastJob(), { state: 'stopped', message: /its script was killed/ })
  })

  await t.test("gives plain Python's results through a power cut, a join and the loss of its own node", async t => {
    const script = start('mesh python --trainers 2 train.py 3 6 9')
    await script.waitFor(/between the passes of step 3/)
    b.powerOff()
    a.write({ 'project/go-3': '' })
    await script.waitFor(/between the passes of step 6/)
    await startNode(c, ['--python'], { invitedBy: home! })
    await script.waitFor(/cpu:0 of c .* has joined/)
    const before = c.traffic().sent
    a.write({ 'project/go-6': '' })
    await script.waitFor(/between the passes of step 9/)
    t.ok(c.traffic().sent - before > 600 * 600 * 8, 'the new host has sent gradients')
    home!.command.child.kill('SIGKILL')
    await script.waitFor(/cpu:0 of c .* has left/)
    a.write({ 'project/go-9': '' })
    const { code, text } = await script.ended
    t.equal(code, 0, text)
    checkSame(t, text, expected)
    t.match(text, /Sequential in training is divided: 6 of 12 rows here, 6 on cpu:0 of b/)
    t.match(text, /^mesh: divided [67] of 12 calls/m)
  })
})
