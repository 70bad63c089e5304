import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, jsonLines, Watch } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const python = findPython('torch')
const skip = python.skip
/** The embedding and the linear layer each have half of the parameters. */
const GRADIENT_BYTES = 2 * 4 * 4000 * 96
const SCRIPT = `import torch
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
`

t.setTimeout(600_000)

t.test('a script with an embedding under autocast sends a quarter of the bytes of its gradient', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const flags = ['--python', python.path, '--fabric', 'stream']
  const project = join(cluster.folder, 'project')
  mkdirSync(project)
  writeFileSync(join(project, 'train.py'), SCRIPT)
  const { client } = await cluster.join('a', flags)
  await cluster.join('b', flags)
  await cluster.members(2)
  const options = ['--trainers', '2', '--wait', '--log-every', '1', '--detach', '--json', '--node', join(cluster.folder, 'a')]
  const { child, output } = cluster.command(['train', 'train.py', ...options], {}, ['env', '-C', project])
  await ended(child)
  t.equal(child.exitCode, 0, output())
  const watch = new Watch(client, jsonLines(output()).find(record => record.type === 'submitted').job)
  await watch.over
  t.same(watch.generations(), [2])
  const metrics = watch.events.filter(event => event.type === 'metrics').filter(event => event.rank === 0)
  const [first, last] = [metrics[0], metrics.at(-1)!]
  const share = (last.bytesSent - first.bytesSent) / (last.step - first.step) / GRADIENT_BYTES
  t.ok(share > 0.1 && share < 0.27, `it sends ${share} of the gradient`)
})
