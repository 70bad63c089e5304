// GPUs that only PyTorch can use. A stand-in for a GPU build answers the node's test of each GPU, and the trainers run the real PyTorch on
// the CPU. test/cuda/memory.test.ts fills a device with the default engine.
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { readSafetensors } from '../../../../training/checkpoint/safetensors.ts'
import { Cluster, ended, until } from '../../../processes/cluster.ts'
import { runAlone } from '../../fixtures/attach/helpers.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const fixture = (name: string) => fileURLToPath(new URL(`../../fixtures/pytorch-engine/${name}`, import.meta.url))
const LOOPBACK = ['--no-mdns', '--listen', '/ip4/127.0.0.1/tcp/0']
t.setTimeout(900_000)

/** Writes an interpreter whose PyTorch seems to be built for GPUs. */
function gpuPython(folder: string): string {
  const lines = ['#!/bin/sh', `case "$1" in */gpus.py) export PYTHONPATH='${fixture('gpu-build')}' PYTHONDONTWRITEBYTECODE=1;; esac`]
  writeFileSync(join(folder, 'python'), [...lines, `exec '${python}' "$@"`].join('\n'), { mode: 0o755 })
  return join(folder, 'python')
}

async function mesh(cluster: Cluster, args: string[], env: Record<string, string> = {}) {
  const { child, output } = cluster.command(args, env, ['env', '-C', fixture('.')])
  await ended(child)
  return { code: child.exitCode, output: output() }
}

t.test('an NVIDIA GPU without CUDA for ONNX Runtime', { skip, timeout: 900_000 }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  writeFileSync(at('nvidia-smi'), '#!/bin/sh\necho "0, GPU-only-pytorch, Accelerator 9, 81559"\n', { mode: 0o755 })
  const env = { PATH: `${cluster.folder}:${process.env['PATH']}`, VK_ICD_FILENAMES: at('no-driver'), GRADMESH_TORCH_DEVICE: 'cpu' }
  const joining = (interpreter: string) => ['join', '--state-dir', at('node'), ...LOOPBACK, '--gpus', '1', '--python', interpreter]
  const train = (out: string, ...args: string[]) => mesh(cluster, ['train', '--node', at('node'), '--out', at(out), ...args])

  await t.test('is refused with the reason if PyTorch cannot use it either', async t => {
    const { code, output } = await mesh(cluster, joining(gpuPython(cluster.folder)), { ...env, STAND_IN_BROKEN: 'GPU-only-pytorch' })
    t.equal(code, 2)
    t.match(output, /pytorch: no kernel image is available for execution on the device; see mesh doctor\n.*0 GPUs can train here/)
  })

  const node = cluster.command(joining(at('python')), env)
  await until('the node to offer its GPU', () => /trains on gpu Accelerator 9/.test(node.output()) || undefined)
  t.match(node.output(), /gpu:0 can only use PyTorch \(cuda: /)

  await t.test('gets no job of the default engine', async t => {
    const { code, output } = await train('onnx', '--model', 'mlp', '--data', 'digits?train=64&test=8')
    t.equal(code, 2)
    t.match(output, /^error: only PyTorch can use 1 of the mesh's GPUs, which leaves 0 of the 1 devices that this job needs;/m)
  })

  const valuesIn = (folder: string): Record<string, number[]> => JSON.parse(readFileSync(join(folder, 'output/values.json'), 'utf8'))
  const expected = valuesIn(await runAlone(python, at('alone'), [fixture('full.py')]))
  const errorOf = (weights: (name: string) => ArrayLike<number>): number =>
    Math.max(...Object.entries(expected).flatMap(([name, values]) => values.map((value, i) => Math.abs(value - weights(name)[i]))))

  await t.test('trains a PyTorch model, in smaller micro-batches and with the same result if it is full', async t => {
    const settings = ['--batch', '16', '--epochs', '3', '--optimizer', 'sgd', '--momentum', '0', '--lr', '0.1', '--schedule', 'fixed']
    const { code, output } = await train('model', '--model', 'full.py', ...settings, '--where', 'device=gpu', '--env', 'FITS=5')
    t.equal(code, 0, 'the job finishes', { output })
    t.same(output.match(/too little device memory.*?;|Traceback|continuing with \d/g), [
      'too little device memory to train on 16 samples at once, so it accumulates micro-batches of at most 4;'
    ])
    const { tensors } = await readSafetensors(at('model/model.safetensors'))
    t.ok(errorOf(name => tensors.get(name)!.data) < 1e-6)
  })

  await t.test('trains a script, which repeats a step in smaller micro-batches and gets the same result if it is full', async t => {
    const { code, output } = await train('script', 'full.py', '--env', 'FITS=8')
    t.equal(code, 0, 'the job finishes', { output })
    t.match(output, /16 samples at once, so it repeats the step and accumulates micro-batches of at most 8;/)
    t.ok(errorOf(name => valuesIn(at('script'))[name]) < 1e-6)
  })
})

t.test("a ROCm build's GPUs are offered beside the CPU, and each rank of a script sees its own", { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const env = { STAND_IN_ROCM: 'Radeon A,Radeon B,Radeon C,Radeon D', HIP_VISIBLE_DEVICES: '3,2,1', STAND_IN_BROKEN: '2' }
  const node = cluster.command(['join', '--state-dir', at('node'), ...LOOPBACK, '--python', gpuPython(cluster.folder)], env)
  await until('the node to offer its devices', () => /trains on cpu/.test(node.output()) || undefined)
  t.same(node.output().match(/(?<=trains on gpu ).*/g), ['Radeon D', 'Radeon B'])
  t.match(node.output(), /no session runs on Radeon C \(gpu:1\)/)

  mkdirSync(at('project'))
  writeFileSync(
    at('project/show.py'),
    'import os\nprint("sees", os.environ["HIP_VISIBLE_DEVICES"].split(",")[int(os.environ["LOCAL_RANK"])])\n'
  )
  const { code, output } = await mesh(cluster, [
    'run',
    '--node',
    at('node'),
    '--all-trainers',
    '--nproc-per-node',
    '2',
    '--out',
    at('out'),
    at('project/show.py')
  ])
  t.equal(code, 0, 'the script ends', { output })
  t.same(output.match(/(?<=sees )\d/g)?.sort(), ['1', '3'])
})

t.test('a job waits for a GPU that another program has filled, and mesh status says so', { skip, timeout: 900_000 }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const use = (mebibytes: number) => writeFileSync(at('use'), `GPU-filled, ${mebibytes}, 0\n`)
  const smi = `#!/bin/sh\ncase "$1" in *memory.used*) cat '${at('use')}';; *) echo "0, GPU-filled, Accelerator 9, 81559";; esac\n`
  writeFileSync(at('nvidia-smi'), smi, { mode: 0o755 })
  use(75_000)
  const env = { PATH: `${cluster.folder}:${process.env['PATH']}`, VK_ICD_FILENAMES: at('no-driver'), GRADMESH_TORCH_DEVICE: 'cpu' }
  const { client } = await cluster.join('node', ['--gpus', '1', '--python', gpuPython(cluster.folder)], {
    address: '127.0.0.1',
    enter: [],
    env
  })
  t.match((await mesh(cluster, ['status', '--node', at('node')])).output, /other programs fill their memory: gpu:0 on/)
  const train = (...flags: string[]) => mesh(cluster, ['train', 'full.py', '--node', at('node'), '--detach', ...flags])
  t.match(await train('--exclude', hostname()), { code: 2, output: /--exclude \S+ leaves 0 of the 1 devices/ })
  t.match(await train('--exclude', 'nobody'), { code: 0, output: /--exclude nobody: no machine has that name/ })
  await until('the job to wait', async () => /other programs have filled 1 of them/.test((await client.jobs())[0]?.message ?? ''))
  t.same((await client.status()).trainers, [])
  use(300)
  await until('the job to get the GPU', async () => (await client.status()).trainers.length === 1)
})
