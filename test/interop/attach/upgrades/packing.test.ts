import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, jsonLines, type Machine, Watch } from '../../../processes/cluster.ts'
import { machineWithAddon, releasesUnavailable } from '../../../upgrade/released-nodes.ts'
import { findPython } from '../../support/programs.ts'

const python = findPython('torch')
const skip = python.skip || releasesUnavailable
/** The embedding and the linear layer each have half of the parameters. */
const GRADIENT_BYTES = 2 * 4 * 4000 * 96
const SCRIPT = `import hashlib
import torch
import gradmesh

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Embedding(4000, 96), torch.nn.Linear(96, 4000))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.randint(4000, (144,)), batch_size=12)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(loader):
        for tokens in step:
            with torch.autocast("cpu"):
                loss = torch.nn.functional.cross_entropy(model(tokens), tokens)
            loss.backward()
        optimizer.step()
        optimizer.zero_grad()
print("weights", hashlib.sha256(repr([tensor.tolist() for tensor in model.parameters()]).encode()).hexdigest())
`

t.setTimeout(600_000)

t.test('beside a trainer of 0.8.0, a script sends a quarter of the bytes that 0.7.0 sent, and keeps its bits', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const [dense, previous] = [machineWithAddon(cluster, '0.7.0'), machineWithAddon(cluster, '0.8.0')]
  const flags = ['--python', python.path, '--fabric', 'stream']
  const project = join(cluster.folder, 'project')
  mkdirSync(project)
  writeFileSync(join(project, 'train.py'), SCRIPT)
  const nodes = { a: await cluster.join('a', flags, dense), b: await cluster.join('b', flags, dense) }

  async function upgrade(name: 'a' | 'b', machine?: Machine) {
    nodes[name].process.kill('SIGTERM')
    await ended(nodes[name].process)
    nodes[name] = await cluster.join(name, flags, machine)
    await cluster.members(2)
  }

  async function train({ launcher }: Machine) {
    await cluster.members(2)
    const options = ['--trainers', '2', '--wait', '--log-every', '1', '--detach', '--json', '--node', join(cluster.folder, 'a')]
    const { child, output } = cluster.command(['train', 'train.py', ...options], {}, ['env', '-C', project], launcher)
    await ended(child)
    t.equal(child.exitCode, 0, output())
    const watch = new Watch(nodes.b.client, jsonLines(output()).find(record => record.type === 'submitted').job)
    await watch.over
    t.same(watch.generations(), [2])
    const metrics = watch.events.filter(event => event.type === 'metrics').filter(event => event.rank === 0)
    const [first, last] = [metrics[0], metrics.at(-1)!]
    const share = (last.bytesSent - first.bytesSent) / (last.step - first.step) / GRADIENT_BYTES
    return { share, weights: /weights (\w{64})/.exec(JSON.stringify(watch.events))![1] }
  }

  const before = await train(dense)
  await upgrade('a', previous)
  await upgrade('b', previous)
  await upgrade('b')
  const after = await train(previous)
  t.ok(before.share > 0.85, `0.7.0 sends ${before.share} of the gradient`)
  t.ok(after.share < 0.27, `the mixed group sends ${after.share}`)
  t.equal(after.weights, before.weights)
})
