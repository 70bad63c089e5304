// starts processes
// `gradmesh.spread()` in a real Jupyter kernel, with a trainer on a second host.
import t from 'tap'
import { root } from '../../../scripts/steps.ts'
import { Network, networkUnavailable, startMesh } from '../../hosts/index.ts'
import { findPython } from '../support/programs.ts'

const python = findPython('torch', 'ipykernel', 'jupyter_client')
const skip = networkUnavailable() ?? python.skip

/** Runs cells in a kernel and prints their output. It interrupts a cell that prints `interrupt me`. */
const DRIVER = `
import json, sys, time
from jupyter_client.manager import start_new_kernel

manager, client = start_new_kernel()
def show(message):
    text = message["content"].get("text") or message["content"].get("ename", "")
    print(text, end="" if "text" in message["content"] else "\\n" if text else "", flush=True)
    if "interrupt me" in text:
        time.sleep(0.3)
        manager.interrupt_kernel()
for cell in json.load(open(sys.argv[1]))["cells"]:
    if cell["cell_type"] == "code":
        client.execute_interactive("".join(cell["source"]), output_hook=show, stop_on_error=False)
manager.shutdown_kernel()
`

const defining = (activation: string): string => `
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(8, 64), nn.Linear(64, 1)
    def forward(self, x):
        time.sleep(PAUSE)
        return self.last(self.first(x).${activation}())
`

const TRAINING = `
def train(steps):
    torch.manual_seed(0)
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(10, 8)).square().mean().backward()
        optimizer.step()
    return torch.cat([weight.detach().flatten() for weight in model.parameters()])
`

const CELLS = [
  `import time, torch, gradmesh\nfrom torch import nn\ntorch.set_default_dtype(torch.float64)\nPAUSE = 0\n${TRAINING}`,
  `${defining('tanh')}\nwith_tanh = train(5)\n${defining('relu')}\nwith_relu = train(5)`,
  `session = gradmesh.spread(trainers=2)\n${defining('tanh')}\nprint("tanh", torch.allclose(train(5), with_tanh, 1e-12, 0))`,
  'PAUSE = 0.5\nprint("interrupt me", flush=True)\ntrain(1000)',
  `PAUSE = 0\n${defining('relu')}\nprint("relu", torch.allclose(train(5), with_relu, 1e-12, 0))\nsession.close()`,
  'with gradmesh.spread(trainers=2):\n    train(3)\nprint("after", torch.equal(train(5), with_relu))'
]

const ATTACHING = `
import torch, gradmesh
model = torch.nn.Linear(2, 1)
gradmesh.attach(model, torch.optim.SGD(model.parameters(), 0.1))
`

t.test('a kernel', { skip }, async t => {
  const network = new Network(t, { python: python.path })
  const [a, b] = [network.addHost('a'), network.addHost('b')]
  await startMesh([a, b], ['--python'])
  a.write({
    'driver.py': DRIVER,
    'attach.py': ATTACHING,
    'attach.ipynb': JSON.stringify({ cells: [{ cell_type: 'code', source: ATTACHING }] }),
    'cells.ipynb': JSON.stringify({ cells: CELLS.map(source => ({ cell_type: 'code', source })) }),
    'spread.ipynb': new URL('../../../examples/spread.ipynb', import.meta.url)
  })
  const run = (notebook: string) => a.output(`python driver.py ${notebook}`, { env: { PYTHONPATH: `${root}/python` } })

  await t.test('gives plain results through an interrupted cell and a class that is defined again', async t => {
    const text = await run('cells.ipynb')
    t.match(text, /tanh True[\s\S]*KeyboardInterrupt[\s\S]*relu True[\s\S]*after True/)
    t.match(text, /divided 10 of 10 calls[\s\S]*divided 3 of 3 calls/)
    t.notMatch(text, /stays whole/)
  })

  await t.test('says that attach trains alone, which plain Python does not', async t => {
    t.match(await run('attach.ipynb'), /this loop trains alone.*gradmesh\.spread\(\)/)
    t.notMatch(await a.output('python attach.py', { env: { PYTHONPATH: `${root}/python` } }), /trains alone/)
  })

  await t.test('is not taken for a script', async t => {
    for (const command of ['python', 'python -u', 'run', 'verify'])
      t.match(await a.run(`mesh ${command} attach.ipynb`), {
        code: 2,
        text: /^error: attach.ipynb is a notebook.*gradmesh\.spread\(\).*\n$/
      })
  })

  await t.test('runs the example', async t => {
    t.match(await run('spread.ipynb'), /has joined[\s\S]*step 60: loss 0\.[\s\S]*mesh: (divided|no call)/)
  })
})
