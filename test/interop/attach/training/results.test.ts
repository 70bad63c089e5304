// python/tests/test_script_results.py has more kinds of script, on a stand-in for the nodes.
import { execFileSync } from 'node:child_process'
import { existsSync, mkdtempSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
t.setTimeout(600_000)

const scriptWith = (layer: string, afterStep: string) => `import json, os, signal, sys, time, torch, gradmesh
from torch import nn
torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randint(3, (64,))), 8)
model = nn.Sequential(nn.Linear(4, 6), ${layer}, nn.Linear(6, 3))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
other = torch.optim.SGD([nn.Parameter(torch.ones(1))], 0.1)
job = gradmesh.attach(model, optimizer)
history = []
for epoch in job.epochs(4):
    total = 0.0
    for step in job.steps(loader):
        for x, y in step:
            loss = nn.functional.cross_entropy(model(x), y)
            loss.backward()
            total += loss.item() * len(x)
        optimizer.step()
        optimizer.zero_grad()
        ${afterStep}
    if job.is_main:
        history.append(total)
json.dump(history + model[0].weight.flatten().tolist(), open("result.json", "w"))
`

t.test('a job has the result of plain Python, or stops', { skip, timeout: 600_000 }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const resultIn = (project: string): number[] => JSON.parse(readFileSync(join(project, 'result.json'), 'utf8'))

  function projectWith(script: string): string {
    const project = mkdtempSync(join(cluster.folder, 'project-'))
    writeFileSync(join(project, 'train.py'), script)
    return project
  }

  async function mesh(project: string, ...args: string[]) {
    const { child, output } = cluster.command(args, {}, ['env', '-C', project])
    await ended(child)
    return { code: child.exitCode, output: output() }
  }

  const train = (project: string, ...args: string[]) =>
    mesh(project, 'train', 'train.py', '--embedded', '--python', python, '--trainers', '2', '--out', `${project}-run`, ...args)

  function distanceFromPlain(project: string, layer: string): number {
    const plain = projectWith(scriptWith(layer, 'pass'))
    execFileSync(python, ['train.py'], { cwd: plain, env: { ...process.env, PYTHONPATH: join(import.meta.dirname, '../../../../python') } })
    const found = resultIn(project)
    return Math.max(...resultIn(plain).map((value, i) => Math.abs(value - found[i])))
  }

  for (const layer of ['nn.Tanh()', 'nn.BatchNorm1d(6)']) {
    await t.test(`a running loss and the main trainer's history outlast that trainer, with ${layer}`, async t => {
      const dies = 'if job.step == 20 and job.is_main and not os.path.exists(sys.argv[1]): open(sys.argv[1], "w"); os.kill(os.getpid(), 9)'
      const project = projectWith(scriptWith(layer, dies))
      const { code, output } = await train(project, '--', `${project}-died`)
      t.same([code, existsSync(`${project}-died`)], [0, true], output)
      t.equal(output.includes('batches stay whole'), layer.includes('BatchNorm'))
      t.notMatch(output, 'resynchronized')
      t.ok(distanceFromPlain(project, layer) < 1e-4)
    })
  }

  await t.test('a difference stops the job after a checkpoint, and the command that it prints goes on', async t => {
    const project = projectWith(scriptWith('nn.Tanh()', 'if job.step == 13: other.step()'))
    const stopped = await train(project)
    t.match(stopped, { code: 1, output: /steps a SGD that is not attached.*checkpoints\/00000013/ }, stopped.output)
    const resumed = await mesh(project, ...stopped.output.match(/resume from it with: .*?mesh (train .*)/)![1].split(' '))
    t.equal(resumed.code, 0, resumed.output)
    t.ok(distanceFromPlain(project, 'nn.Tanh()') < 1e-4)
  })

  await t.test('weights that come apart stop the job', async t => {
    const stopped = await train(projectWith(scriptWith('nn.Tanh()', 'model[0].bias.data += job.is_main')))
    t.match(
      stopped,
      { code: 1, output: /differed from the reference replica.*resume from it with: .*--accept-differences/ },
      stopped.output
    )
  })
})
