// A person with a submit token runs PyTorch code and the Python client from a machine that is no member.
import { execFile } from 'node:child_process'
import { existsSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import t from 'tap'
import { Cluster, spec } from '../../../processes/cluster.ts'
import { HTTPS_FLAGS, laptopOf, serverOf } from '../../../processes/team.ts'
import { findPython, findToolsPython } from '../../support/programs.ts'

const [torch, tools] = [findPython('torch'), findToolsPython('pandas', 'pyarrow')]
const pathOf = (relative: string) => fileURLToPath(new URL(relative, import.meta.url))
t.setTimeout(900_000)

const DATA = `import torch
def samples():
    return torch.utils.data.TensorDataset(torch.arange(64.0).reshape(32, 2) / 64, torch.arange(32) % 2)
`
const NET = `import torch
from parts.data import samples
def build():
    return torch.nn.Linear(2, 2)
train_dataset = test_dataset = samples
`
const SCRIPT = `import os, shutil
print("script at", os.getcwd())
shutil.copy("settings.txt", os.environ["GRADMESH_CHECKPOINT_DIR"])
`
const ATTACHED = `import torch, gradmesh
from parts.data import samples
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(samples(), batch_size=8)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(loader):
        for x, y in step:
            torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
`

t.test('models, projects and tables are uploaded, and their results are downloaded', { skip: torch.skip || tools.skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const node = await cluster.join('a', [...HTTPS_FLAGS, '--python', torch.path])
  const { home, token, mesh } = await laptopOf(cluster, node, 'alice', 'submit')
  mkdirSync(join(home, 'parts'))
  const files = {
    'parts/data.py': DATA,
    'net.py': NET,
    'script.py': SCRIPT,
    'attached.py': ATTACHED,
    'settings.txt': 'mine',
    '.meshignore': '.state'
  }
  for (const [name, text] of Object.entries(files)) writeFileSync(join(home, name), text)

  await t.test('a module with its imports', async t => {
    const trained = await mesh('train', '--model', 'net.py', '--epochs', '1', '--batch', '8', '--out', 'runs/net')
    t.equal(trained.code, 0, trained.text)
    const tested = await mesh('test', 'runs/net', '--json')
    t.match(tested.last('test'), { samples: 32 }, tested.text)
  })

  await t.test('a script for torchrun', async t => {
    const ran = await mesh('run', 'script.py', '--out', 'runs/script')
    t.match(ran, { code: 0, text: /script at .*\/a\/projects\/\w+-0\/root\// }, 'it runs in the copy on the node')
    t.equal(readFileSync(join(home, 'runs/script/settings.txt'), 'utf8'), 'mine')
  })

  await t.test('a script that attaches, and its resumed run', async t => {
    for (const args of [
      ['attached.py', '--out', 'runs/attached'],
      ['--resume', 'runs/attached']
    ]) {
      const trained = await mesh('train', ...args)
      t.equal(trained.code, 0, trained.text)
    }
    t.ok(existsSync(join(home, 'runs/attached/model.safetensors')))
  })

  await t.test('the Python client', async t => {
    const { job } = await node.client.submit(spec({ where: { room: 'none' }, wait: true }))
    const { url, fingerprint } = await serverOf(node)
    const env = { ...process.env, TOKEN: token, PYTHONPATH: pathOf('../../../../python'), XDG_STATE_HOME: join(home, '.state') }
    const { stdout } = await promisify(execFile)(tools.path, [pathOf('people.py'), url, fingerprint, job], { cwd: home, env })
    t.match(stdout, new RegExp(`job ${job} belongs to .*\nthe login sees done`))
  })
})
