import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, jsonLines, Watch } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const SCRIPT = `import time
import torch
import gradmesh

print("loading")
time.sleep(15)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.ones(40, 2), torch.ones(40, 1)), batch_size=4)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(loader):
        for x, y in step:
            torch.nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(1)
`

t.setTimeout(600_000)

t.test('two attached scripts that load for many time slices share one device, and each loads once', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const { client } = await cluster.join('a', ['--python', python])
  const project = join(cluster.folder, 'project')
  mkdirSync(project)
  writeFileSync(join(project, 'train.py'), SCRIPT)
  const args = ['train', join(project, 'train.py'), '--node', join(cluster.folder, 'a'), '--slice', '1s', '--detach', '--json']
  const train = async (owner: string) => {
    const { child, output } = cluster.command(args, { GRADMESH_OWNER: owner })
    await ended(child)
    t.equal(child.exitCode, 0, output())
    const { job } = jsonLines(output()).find(record => record.type === 'submitted')
    const watch = new Watch(client, job)
    await watch.over
    t.match(await client.job(job), { state: 'done', step: 10, preempted: 0 })
    t.equal(watch.events.filter(event => event.type === 'log' && event.message === 'loading').length, 1)
  }
  await Promise.all([train('alice'), train('bob')])
})
