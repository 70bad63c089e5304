import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, jsonLines, Watch } from '../../../processes/cluster.ts'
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

t.test('a script sends a quarter of the bytes once no trainer runs release 0.7.0, and keeps its bits', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const released = machineWithAddon(cluster, '0.7.0')
  const flags = ['--python', python.path, '--fabric', 'stream']
  const project = join(cluster.folder, 'project')
  mkdirSync(project)
  writeFileSync(join(project, 'train.py'), SCRIPT)
  const old = await cluster.join('a', flags, released)
  const { client } = await cluster.join('b', flags)

  async function train(launcher?: typeof released.launcher) {
    await cluster.members(2)
    const options = ['--trainers', '2', '--wait', '--log-every', '1', '--detach', '--json', '--node', join(cluster.folder, 'a')]
    const { child, output } = cluster.command(['train', 'train.py', ...options], {}, ['env', '-C', project], launcher)
    await ended(child)
    t.equal(child.exitCode, 0, output())
    const watch = new Watch(client, jsonLines(output()).find(record => record.type === 'submitted').job)
    await watch.over
    t.same(watch.generations(), [2])
    const metrics = watch.events.filter(event => event.type === 'metrics').filter(event => event.rank === 0)
    const [first, last] = [metrics[0], metrics.at(-1)!]
    const share = (last.bytesSent - first.bytesSent) / (last.step - first.step) / GRADIENT_BYTES
    return { share, weights: /weights (\w{64})/.exec(JSON.stringify(watch.events))![1] }
  }

  const mixed = await train(released.launcher)
  old.process.kill('SIGTERM')
  await ended(old.process)
  await cluster.join('a', flags)
  const upgraded = await train()
  t.ok(mixed.share > 0.85, `a mixed group sends ${mixed.share} of the gradient`)
  t.ok(upgraded.share < 0.27, `an upgraded group sends ${upgraded.share}`)
  t.equal(upgraded.weights, mixed.weights)
})
