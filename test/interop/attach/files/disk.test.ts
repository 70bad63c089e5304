// starts processes
import { hash } from 'node:crypto'
import { existsSync, globSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import t from 'tap'
import { digestId } from '../../../../actors/index.ts'
import { diskUsage } from '../../../../system/disk/index.ts'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 600_000 }
t.setTimeout(options.timeout)

/** It trains a head on a base of 56 MB with tied weights, and saves 2 MB of results. Its argument chooses a variant. */
const SCRIPT = `import sys, os, torch, gradmesh
torch.manual_seed(0)
model = torch.nn.ModuleDict({"base": torch.nn.Embedding(14_000, 1000), "tied": torch.nn.Linear(1000, 14_000, bias=False)})
model.tied.weight = model.base.weight.requires_grad_("full" in sys.argv)
model["head"] = torch.nn.Linear(1000, 500)
if "continue" in sys.argv:
    model.head.load_state_dict(torch.load("out/head.pt"))
optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
job = gradmesh.attach(model, optimizer, check=False)
for _ in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.arange(8), 4)):
        for x in step:
            model.head(model.base(x)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
os.makedirs("out", exist_ok=True)
torch.save({name: value.clone() for name, value in model.head.state_dict().items()}, "out/head.pt")
`

const COMPARE = `import sys, torch
from safetensors.torch import load_file
torch.manual_seed(0)
base, stored = torch.nn.Embedding(14_000, 1000).weight, load_file(sys.argv[1])
expected = {"base.weight": base, "tied.weight": base} | {f"head.{name}": value for name, value in torch.load("out/head.pt").items()}
torch.testing.assert_close(stored, expected, rtol=0, atol=0)
`

t.test('later runs of a script on two hosts take little disk space', options, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const nodes = await startMesh([a, b], ['--python'])
  const [{ client, stateDir }] = nodes
  a.write({ 'project/train.py': SCRIPT, 'compare.py': COMPARE })
  const run = (command: string | string[]) => a.output(command, { cwd: 'project' })
  const train = (name: string, rest = '') => run(`mesh train train.py --trainers 2 --name ${name} --out runs/${name} ${rest}`)
  const modelOf = (name: string) => a.path(`project/runs/${name}/model.safetensors`)
  const sizes = () => Promise.all(nodes.map(node => diskUsage(join(node.stateDir, 'jobs'))))
  const copied = (count: number) => until('the copies', () => globSync('jobs/*/tensors/*', { cwd: nodes[1].stateDir }).length === count)

  t.match(await train('first'), /--own-results saves 116 MB in each run, by leaving out the run's model and second copies/)
  await copied(3)
  const before = await sizes()
  const second = await train('second', '-- continue')
  t.notMatch(second, /--own-results|has not travelled/)
  t.match(second, /follow only if the script reads them: out$/m)
  t.ok(statSync(a.path('project/runs/second/model/project.safetensors')).size < 1e4)
  await copied(6)
  for (const [i, size] of (await sizes()).entries()) t.ok(size - before[i] < 15e6, `a node has stored ${size - before[i]} more bytes`)
  await run([python, '../compare.py', 'runs/second/model.safetensors'])
  t.match((await client.retention()).jobs, [{ kept: { length: 0 } }, { kept: { length: 0 } }], 'both count as fetched')

  const expected = readFileSync(modelOf('second'))
  for (const name of ['first', 'second']) writeFileSync(modelOf(name), Buffer.alloc(3e6), { flag: 'r+' })
  await client.removeJob('first')
  const listed = (await client.files('second')).filter(({ name }) => /^(model\.safetensors|tensors)/.test(name))
  t.same(listed, [{ name: 'model.safetensors', bytes: expected.length, cid: digestId(hash('sha256', expected, 'buffer')) }])
  const tail = await buffer(client.file('second', 'model.safetensors', { offset: 1001 }))
  t.ok(tail.equals(expected.subarray(1001)), 'neither an edit nor the deletion of the first job has reached the model')

  await train('bare', '--skip-model')
  t.notOk(existsSync(modelOf('bare')))
  t.ok((await diskUsage(a.path('project/runs/bare'))) < 10e6)
  const refusal = await a.run('mesh predict runs/bare --data train.py --out predictions.csv', { cwd: 'project' })
  await run(/to write one, run: (.*)/.exec(refusal.text)![1])
  await run([python, '../compare.py', 'runs/bare/model.safetensors'])

  await train('full', '-- full')
  const { job } = await client.job('full')
  await until('the submitter to free its copy', async () => (await diskUsage(join(stateDir, 'jobs', job))) < 10e6, 60_000)
  await a.output('mesh fetch full --out again')
  t.ok(readFileSync(a.path('again/model.safetensors')).equals(readFileSync(modelOf('full'))))
})
