// Two hosts behind routers, with a script whose weights count its samples.
import { existsSync, readdirSync } from 'node:fs'
import type { Test } from 'tap'
import { type Host, Network, networkUnavailable, startNode } from '../../hosts/index.ts'
import { ip } from '../../hosts/ip.ts'
import { until } from '../../processes/cluster.ts'
import { findPython } from './programs.ts'

const python = findPython('torch')
export const skip = networkUnavailable() ?? python.skip
export const STEPS_PER_EPOCH = 10
export const TIMEOUT_MS = 300_000

/** Each sample raises its own weight by 1. Files in /tmp, which each host has for itself, slow the script down, end it or fail it. */
export const SCRIPT = `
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
        with open("/tmp/.steps", "a") as file:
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
export async function trains(host: Host, how: 'alone' | 'together', steps = 3): Promise<void> {
  const lines = () => (existsSync(host.path('/tmp/.steps')) ? host.read('/tmp/.steps').split('\n') : [])
  const count = () => lines().filter(line => line.endsWith(how === 'alone' ? ' 4' : ' 2')).length
  const before = count()
  await until(`${host.name} to train ${how}`, () => count() >= before + steps, TIMEOUT_MS)
}

/** Each host is behind a router that forwards one port under another number, as on rented GPUs. */
export async function startLab(t: Test) {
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
  const checkCounts = () => {
    const { steps, counts } = JSON.parse(a.read('project/counts.json'))
    t.same(counts, Array(40).fill(steps / STEPS_PER_EPOCH), 'each sample was applied once in each epoch')
  }
  const checkResults = () => {
    checkCounts()
    const written = readdirSync(a.path('project')).filter(name => name.startsWith('alone-'))
    t.same([written, a.read('project/last.json')], [['alone-b.json'], '"b"'], 'the project has only the files of the kept branch')
  }
  return { heal, a, b, flags, cut, checkCounts, checkResults }
}
