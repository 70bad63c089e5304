// Nodes of this release and of 0.8.0 give each other the packages of a job. They have no package index.
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended } from '../../../processes/cluster.ts'
import { machineWithAddon, releasesUnavailable } from '../../../upgrade/released-nodes.ts'
import { run } from '../../support/packages.ts'
import { findPython, runPython } from '../../support/programs.ts'

const python = findPython('torch', 'pip', 'packaging')
const skip = python.skip || releasesUnavailable
const PACKAGES = join(import.meta.dirname, '../../../../python')
const fixture = (name: string) => new URL(`../../fixtures/projects/${name}`, import.meta.url)
const scriptWith = (name: string) => `import torch
import gradmesh
import ${name}

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
loader = torch.utils.data.DataLoader(torch.randn(48, 4), batch_size=8)
job = gradmesh.attach(model, optimizer, scheduler)
for epoch in job.epochs(2):
    for step in job.steps(loader):
        for x in step:
            (model(x) - float(${name}.VERSION)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
print("bias", model.bias.item())
`
const biasIn = (text: string): number => Number(/^bias (\S+)$/m.exec(text)?.[1])

t.setTimeout(600_000)
process.env['PIP_NO_INDEX'] = '1'

t.test('--requirements auto brings a private wheel to a node of release 0.8.0, and from one', { skip, timeout: 600_000 }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (...names: string[]) => join(cluster.folder, ...names)
  const released = machineWithAddon(cluster, '0.8.0')
  await runPython(python.path, fixture('wheels.py'), [cluster.folder, 'of_old-2', 'of_new-3'])
  for (const [name, wheel, machine] of [
    ['old', 'of_old-2', released],
    ['new', 'of_new-3', undefined]
  ] as const) {
    await runPython(python.path, fixture('make_venv.py'), [at(`${name}-venv`), 'torch', 'numpy', 'pip'])
    await run(at(`${name}-venv/bin/python`), ['-m', 'pip', 'install', at(`${wheel}-py3-none-any.whl`)])
    await cluster.join(name, ['--python', at(`${name}-venv/bin/python`), '--allow-requirements', '--fabric', 'stream'], machine)
  }
  await cluster.members(2)

  for (const [name, launcher] of [
    ['new', undefined],
    ['old', released.launcher]
  ] as const) {
    const project = at(`${name}-project`)
    mkdirSync(project)
    writeFileSync(join(project, 'train.py'), scriptWith(`of_${name}`))
    const expected = biasIn(await run('env', [`PYTHONPATH=${PACKAGES}`, at(`${name}-venv/bin/python`), 'train.py'], project))
    const flags = ['--requirements', 'auto', '--trainers', '2', '--node', at(name)]
    const { child, output } = cluster.command(['train', 'train.py', ...flags], {}, ['env', '-C', project], launcher)
    await ended(child)
    t.equal(child.exitCode, 0, `the ${name} node submits a job`, { output: output() })
    t.match(output(), 'started 2 trainers')
    t.notMatch(output(), /may differ|other code|cannot be installed/)
    t.ok(Math.abs(biasIn(output()) - expected) < 1e-5, `the bias is that of plain Python, ${expected}`, { output: output() })
  }
})
