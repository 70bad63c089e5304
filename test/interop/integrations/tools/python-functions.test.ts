// starts processes
// Functions and classes in a notebook, on nodes without Python or PyTorch, and on GPUs. test/interop/short/python-actors.test.ts has the rest.
import t from 'tap'
import { type Host, Network, networkUnavailable, startNode } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython, findToolsPython } from '../../support/programs.ts'

const tools = findToolsPython('cloudpickle', 'nbconvert', 'ipykernel')
const torch = findPython('torch', 'cloudpickle')
const env = { PYTHONPATH: new URL('../../../../python', import.meta.url).pathname, PYTHONUNBUFFERED: '1' }
const start = (host: Host, program: string) => host.start(['python', '-c', `import gradmesh, os, socket, time\n${program}`], { env })
const run = async (host: Host, program: string) => (await start(host, program).ended).text

t.test('an environment without PyTorch', { skip: networkUnavailable() ?? tools.skip, timeout: 300_000 }, async t => {
  const network = new Network(t, { python: tools.path })
  const [laptop, server] = [network.addHost('laptop'), network.addHost('server')]

  await t.test('a notebook defines a function again, and each cell shows its own output', async t => {
    const sources = [
      'import gradmesh\n@gradmesh.function\ndef scale(x): return 2 * x\nprint(list(scale.map(range(3))))',
      '@gradmesh.function\ndef scale(x):\n  print("scaling", x)\n  return 6 // x\nprint(scale.remote(2))',
      'scale.remote(0)'
    ]
    const cells = sources.map(source => ({ cell_type: 'code', metadata: {}, outputs: [], execution_count: null, source }))
    laptop.write({ 'book.ipynb': JSON.stringify({ cells, metadata: {}, nbformat: 4, nbformat_minor: 4 }) })
    await laptop.output('python -m nbconvert --to notebook --execute --allow-errors --inplace book.ipynb', { env })
    const outputs: { text?: string[]; traceback?: string[] }[][] = JSON.parse(laptop.read('book.ipynb')).cells.map((c: any) => c.outputs)
    const shown = outputs.map(cell => cell.flatMap(({ text, traceback }) => text ?? traceback).join(''))
    t.match(shown, [/\[0, 2, 4\]\n$/, /scaling 2\n3\n$/, /scaling 0\n.*on laptop.*return 6 \/\/ x.*ZeroDivisionError/s])
  })

  await t.test('only the node with --python takes part, and the other serves its programs', async t => {
    const home = await startNode(laptop)
    const hosts = 'print(set(gradmesh.function(lambda _: socket.gethostname()).map(range(100))))'
    t.match(await run(laptop, hosts), /none runs Python; start the nodes with mesh join --python\n$/)
    const { peer, command } = await startNode(server, ['--python'], { invitedBy: home })
    await command.waitFor(/has no PyTorch, so it runs only functions and classes; to train with it, run .* install torch/)
    await until('the nodes to meet', async () => (await home.client.status()).members.some(m => m.peer === peer && m.devices.length > 0))
    t.equal(await run(laptop, hosts), "{'server'}\n")
  })
})

// The node finds two GPUs through stand-ins for nvidia-smi and for PyTorch's CUDA build. Nothing computes on them.
t.test('GPUs are reserved through the queue of jobs', { skip: networkUnavailable() ?? torch.skip, timeout: 300_000 }, async t => {
  const host = new Network(t, { python: torch.path }).addHost('gpus')
  const build = new URL('../../fixtures/pytorch-engine/gpu-build', import.meta.url).pathname
  host.write({
    'bin/nvidia-smi': `#!/bin/sh\ncase "$1" in *memory.total) printf '0, GPU-a, Card, 81559\\n1, GPU-b, Card, 81559\\n';; esac\n`,
    'bin/gpu-python': `#!/bin/sh\ncase "$1" in */gpus.py) export PYTHONPATH='${build}';; esac\nexec '${torch.path}' "$@"\n`,
    'project/hold.py': `import os, time\nprint('holding', flush=True)\nwhile not os.path.exists('/tmp/release'): time.sleep(0.05)\n`
  })
  const PATH = (await host.output('chmod +x bin/* && printf %s "$HOME/bin:$PATH"')).trim()
  const { client } = await startNode(host, ['--gpus', '2', '--python', 'gpu-python'], { env: { PATH } })

  const program = start(
    host,
    `@gradmesh.actor(gpus=1)
class Model:
  def __init__(self): self.id = os.environ['CUDA_VISIBLE_DEVICES'], os.getpid()
  def run(self, _): time.sleep(0.05); return self.id, os.path.exists('/tmp/release')
visible = lambda: os.environ['CUDA_VISIBLE_DEVICES']
print('both', gradmesh.function(visible, gpus=2).remote(), 'none', 'GPU' not in gradmesh.function(visible).remote())
print('workers', sorted(gpu for (gpu, _), _ in set(Model.run.map(range(100)))))
input()
print('after the job', Model.run.remote(0)[1])
print('key', Model.at('a').run(0)[0][0])
input()`
  )
  t.match((await program.waitFor(/^.*\nworkers .*\n/))[0], "both GPU-a,GPU-b none True\nworkers ['GPU-a', 'GPU-b']\n")

  const hold = () => host.start('mesh run --nproc-per-node 2 hold.py', { cwd: 'project' })
  const job = hold()
  await job.waitFor(/holding/)
  program.child.stdin.write('\n')
  t.notOk(
    (await client.actors.actors()).some(({ address }) => address.startsWith('model-')),
    'the idle workers have given way'
  )
  await host.output('sleep 3 && touch /tmp/release')
  t.equal((await job.ended).code, 0)
  t.equal((await program.waitFor(/after the job (\w+)\nkey GPU-[ab]\n/))[1], 'True', 'a call waits for the job')

  const second = hold()
  await second.waitFor(/wait/)
  program.child.kill('SIGKILL')
  t.match(await second.ended, { code: 0, text: /holding/ }, 'a job waits for the GPU of a key, until its program ends')
})
