// starts processes
import { existsSync, readdirSync } from 'node:fs'
import t, { type Test } from 'tap'
import { type Host, Network, networkUnavailable, startNode } from '../hosts/index.ts'
import { ip } from '../hosts/ip.ts'
import { until } from '../processes/cluster.ts'
import { findPython } from './programs.ts'

const python = findPython('torch')
const skip = networkUnavailable() ?? python.skip
const STEPS_PER_EPOCH = 10
const TIMEOUT_MS = 300_000

/** Each sample raises its own weight by 1. Files in /tmp, which each host has for itself, slow the script down, end it or fail it. */
const SCRIPT = `
import json, os, socket, time
import torch
from torch.utils.data import DataLoader
import gradmesh

model = torch.nn.Embedding.from_pretrained(torch.zeros(40, 1), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=4)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(100_000):
    for step in job.steps(DataLoader(range(40), batch_size=4, shuffle=True)):
        for x in step:
            time.sleep(1.5 if os.path.exists("/tmp/slow") else 0.2)
            assert not os.path.exists("/tmp/fail")
            (-model(x).mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        with open("/tmp/steps", "a") as file:
            print(job.step, len(x), file=file)
        if job.is_main and len(x) == 4 and os.path.exists("/tmp/cut"):
            for name in f"alone-{socket.gethostname()}.json", "last.json":
                with open(name, "w") as file:
                    json.dump(socket.gethostname(), file)
    if job.mean(float(os.path.exists("/tmp/end"))) > 0:
        break
if job.is_main:
    with open("counts.json", "w") as file:
        json.dump({"steps": job.step, "counts": model.weight.flatten().tolist()}, file)
`

/** Waits until a host has made more steps, with 4 samples each if it is alone and with 2 otherwise. */
async function trains(host: Host, how: 'alone' | 'together', steps = 3): Promise<void> {
  const lines = () => (existsSync(host.path('/tmp/steps')) ? host.read('/tmp/steps').split('\n') : [])
  const count = () => lines().filter(line => line.endsWith(how === 'alone' ? ' 4' : ' 2')).length
  const before = count()
  await until(`${host.name} to train ${how}`, () => count() >= before + steps, TIMEOUT_MS)
}

/** Each host is behind a router that forwards one port under another number, as on rented GPUs. */
async function startLab(t: Test) {
  const network = new Network(t, { python: python.path })
  const router = { randomPorts: true, forwards: { from: 40_022, to: 4001 } }
  const [a, b] = [network.addHome('a', '192.168.1', router), network.addHome('b', '192.168.2', router)]
  const flags = (host: Host) => ['--listen=/ip4/0.0.0.0/tcp/4001', `--announce=/ip4/10.77.0.${host === a ? 1 : 2}/tcp/40022`, '--python']
  await startNode(b, flags(b), { invitedBy: await startNode(a, flags(a)) })
  const forward = (value: string) => ip(`netns exec ${b.port.namespace} tee /proc/sys/net/ipv4/ip_forward`, value)
  const heal = () => forward('1')
  a.write({ 'project/train.py': SCRIPT })
  /** Both sides train, and the submitting one gets less far. */
  const cut = async () => {
    a.write({ '/tmp/slow': '', '/tmp/cut': '' })
    b.write({ '/tmp/cut': '' })
    forward('0')
    await Promise.all([trains(a, 'alone', 5), trains(b, 'alone', 40)])
    await until('the delivery of the branch', () => existsSync(a.path('project/alone-a.json')), TIMEOUT_MS)
    await a.output('rm /tmp/cut')
  }
  const checkResults = () => {
    const { steps, counts } = JSON.parse(a.read('project/counts.json'))
    t.same(counts, Array(40).fill(steps / STEPS_PER_EPOCH), 'each sample was applied once in each epoch')
    const written = readdirSync(a.path('project')).filter(name => name.startsWith('alone-'))
    t.same([written, a.read('project/last.json')], [['alone-b.json'], '"b"'], 'the project has only the files of the kept branch')
  }
  return { heal, a, b, flags, cut, checkResults }
}

t.test('a script on two hosts with one port each survives a power cut of each, and a cut between them', { skip }, async t => {
  const { heal, a, b, flags, cut, checkResults } = await startLab(t)
  t.notMatch(await a.output('mesh train train.py --detach --name two --checkpoint-every 4', { cwd: 'project' }), /pauses/)
  await trains(a, 'together')
  for (const lost of [a, b]) {
    lost.powerOff()
    await trains(lost === a ? b : a, 'alone')
    lost.powerOn()
    await startNode(lost, flags(lost))
    await trains(lost, 'together')
  }
  await cut()
  heal()
  await trains(a, 'together', 1)
  await a.output('rm /tmp/slow && touch /tmp/end')
  await until('the results', () => existsSync(a.path('project/counts.json')), TIMEOUT_MS)
  const log = await a.output('mesh logs two')
  checkResults()
  t.match(log, /keeps branch \w+ of b.*of branch \w+ on a.* are discarded with their files/)
  t.equal(log.match(/are discarded/g)?.length, 1, 'a power cut discards nothing')
  t.comment(log.replace(/^(epoch|checkpoint) .*\n/gm, ''))
})

t.test(
  'a resumed job starts although the other host is lost before its first step, and keeps the earlier checkpoints',
  { skip },
  async t => {
    const { a, b, flags } = await startLab(t)
    const waits = 'import os, time\nopen("/tmp/started", "w")\nwhile os.path.exists("/tmp/wait"):\n    time.sleep(0.1)\n'
    a.write({ 'project/train.py': waits + SCRIPT })
    await a.output('mesh train train.py --steps 4 --out runs/two', { cwd: 'project' })
    const [earlier] = readdirSync(a.path('project/runs/two/checkpoints'))
    for (const host of [a, b]) await host.output('rm -f /tmp/started && touch /tmp/wait')
    const command = a.start('mesh train --resume runs/two --steps 100000', { cwd: 'project' })
    await until('the script to start', () => existsSync(b.path('/tmp/started')), TIMEOUT_MS)
    b.powerOff()
    await a.output('rm /tmp/wait')
    await trains(a, 'alone')
    b.powerOn()
    await b.output('rm -f /tmp/wait')
    await startNode(b, flags(b))
    await trains(b, 'together')
    a.write({ '/tmp/end': '' })
    const { code, text } = await command.ended
    t.equal(code, 0, text)
    t.match(text, /continues from step 4 on a/)
    const { steps, counts } = JSON.parse(a.read('project/counts.json'))
    t.same(counts, Array(40).fill(steps / STEPS_PER_EPOCH), 'each sample was applied once in each epoch')
    t.ok(existsSync(a.path(`project/runs/two/checkpoints/${earlier}/manifest.json`)))
    t.equal((await a.output('mesh jobs')).match(/ train\.py /g)?.length, 2, 'both jobs are listed under the name of the script')
  }
)

t.test('a branch that finishes during a cut is the result of the command on the other side', { skip }, async t => {
  const { heal, a, b, cut, checkResults } = await startLab(t)
  const command = a.start('mesh train train.py --checkpoint-every 4', { cwd: 'project' })
  await trains(a, 'together')
  await cut()
  b.write({ '/tmp/end': '' })
  await until('the end on b', async () => /"state":"done"/.test(await b.output('sleep 2; mesh jobs --json')), TIMEOUT_MS)
  heal()
  const { code, text } = await command.ended
  t.equal(code, 0, text)
  checkResults()
})

t.test('a stop on one side of a cut ends both, and the branch that got further is saved', { skip }, async t => {
  const { heal, a, b, cut } = await startLab(t)
  await a.output('mesh train train.py --detach --name two', { cwd: 'project' })
  await trains(a, 'together')
  await cut()
  await a.output('mesh stop two')
  const reached = Number.parseInt(b.read('/tmp/steps').trim().split('\n').at(-1)!, 10)
  heal()
  const stepOf = async (host: Host) => Number(/"checkpoint":"(\d+)"/.exec(await host.output('sleep 2; mesh jobs --json'))?.[1])
  for (const host of [a, b]) await until(`the result on ${host.name}`, async () => (await stepOf(host)) >= reached - 1, TIMEOUT_MS)
  await until('the files of the kept branch', () => a.read('project/last.json') === '"b"', TIMEOUT_MS)
  await a.output('mesh fetch two --out run', { cwd: 'project' })
  // A node lists an old checkpoint for another minute, and both branches share those from before the cut.
  const [fork] = JSON.parse(a.read('project/run/.branch.json')).lineage
  const steps = readdirSync(a.path('project/run/checkpoints')).map(Number)
  t.same(
    steps.filter(step => step > fork.step),
    [await stepOf(b)]
  )
})

t.test('a healthy branch is kept although a failed one got further, and the failed host joins it', { skip }, async t => {
  const { heal, a, b, cut } = await startLab(t)
  const command = a.start('mesh train train.py', { cwd: 'project' })
  await trains(a, 'together')
  await cut()
  b.write({ '/tmp/fail': '' })
  const hasState = async (state: string) => (await b.output('sleep 2; mesh jobs --json')).includes(`"state":"${state}"`)
  await until('the failure on b', () => hasState('failed'), TIMEOUT_MS)
  await b.output('rm /tmp/fail /tmp/cut')
  heal()
  await trains(b, 'together', 1)
  await a.output('rm /tmp/slow && touch /tmp/end')
  const { code, text } = await command.ended
  t.equal(code, 0, text)
  const { steps, counts } = JSON.parse(a.read('project/counts.json'))
  t.same(counts, Array(40).fill(steps / STEPS_PER_EPOCH), 'each sample was applied once in each epoch')
  t.notOk(existsSync(a.path('project/alone-b.json')))
  t.ok(await hasState('done'))
})

t.test('a host that has just given up its branch continues the other one if that host dies', { skip }, async t => {
  const { heal, a, b, cut, checkResults } = await startLab(t)
  const command = a.start('mesh train train.py', { cwd: 'project' })
  await trains(a, 'together')
  await cut()
  heal()
  await command.waitFor(/are discarded/)
  b.powerOff()
  await a.output('rm /tmp/slow /tmp/steps && touch /tmp/end')
  const { code, text } = await command.ended
  t.equal(code, 0, text)
  t.ok(Number.parseInt(a.read('/tmp/steps'), 10) > 40, 'it has the steps of the other branch')
  checkResults()
})
