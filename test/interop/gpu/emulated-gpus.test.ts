// A node with two emulated GPUs runs each kind of job. The tests compare the results with the CPU's, and count what a step costs.
import { execFile } from 'node:child_process'
import { copyFileSync, mkdirSync, readdirSync, rmSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { promisify } from 'node:util'
import t from 'tap'
import { checkMeshGpus } from '../../../cli/doctor/index.ts'
import { readAnySafetensors } from '../../../training/checkpoint/safetensors.ts'
import { Cluster, ended } from '../../processes/cluster.ts'
import { emulateGpus } from '../support/emulated-gpus.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch', 'keras')
const pathOf = (name: string) => fileURLToPath(new URL(name, import.meta.url))
const options = { skip, timeout: 1_800_000 }
t.setTimeout(options.timeout)

async function distance(first: string, second: string): Promise<number> {
  const [a, b] = await Promise.all([first, second].map(run => readAnySafetensors(join(run, 'model.safetensors'))))
  return Math.max(...[...b].flatMap(([name, { data }]) => Array.from(data!, (value, i) => Math.abs(value - a.get(name)!.data![i]))))
}

t.test('a node with emulated GPUs', { ...options }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const machine = await emulateGpus(python, at('log'), 2)
  const place = { address: '127.0.0.1', enter: [], env: machine.env }
  await cluster.join('node', ['--python', python, '--gpus', '2'], place)
  await cluster.join('cpus', ['--python', python, '--cpus', '2'], place)
  await cluster.members(2)

  /** Runs a job in the folder of its file, and returns the costs of its trainers on GPUs. */
  const run = async (command: string, file: string, out: string, flags: string, ...args: string[]) => {
    for (const name of readdirSync(at('log'))) rmSync(join(at('log'), name))
    const own = [
      '--node',
      at('node'),
      '--out',
      at(out),
      ...flags.split(' '),
      ...(args.length > 0 ? [file, '--', ...args] : ['--model', file])
    ]
    const { child, output } = cluster.command([command, ...own], {}, ['env', '-C', join(file, '..')])
    await ended(child)
    if (child.exitCode !== 0) throw new Error(output())
    const costs = await machine.costs()
    t.same(
      costs.flatMap(({ races }) => races),
      []
    )
    t.comment(`${out}: ${JSON.stringify(costs)}`)
    return { output: output(), costs }
  }
  const onBoth = async (file: string, name: string, flags: string) => {
    const { costs } = await run('train', file, `${name}-gpu`, `${flags} --where device=gpu`)
    t.same((await run('train', file, `${name}-cpu`, `${flags} --where device=cpu`)).costs, [], 'a CPU slot uses no GPU')
    return { costs, difference: await distance(at(`${name}-gpu`), at(`${name}-cpu`)) }
  }
  const model = join(at('project'), 'marked.py')
  mkdirSync(at('project'))
  copyFileSync(pathOf('../fixtures/pytorch-engine/full.py'), at('project/full.py'))
  const marked = [
    'from full import *',
    'if torch.cuda.is_available():',
    '    nn.modules.module.register_module_forward_pre_hook(lambda module, _: torch.cuda.nvtx.mark("") if type(module) is Net else None)'
  ]
  writeFileSync(model, marked.join('\n'))
  const settings = '--batch 4 --epochs 6 --seed 1 --lr 0.05'

  await t.test('DiLoCo ends as on the CPU', { ...options }, async t => {
    const { costs, difference } = await onBoth(model, 'diloco', `${settings} --trainers 2 --strategy diloco --strategy-option h=4`)
    t.ok(difference < 1e-5, `the difference is ${difference}`)
    t.same(
      costs.map(({ waits, downloadedBytes }) => waits <= 15 && downloadedBytes < 64),
      [true, true]
    )
  })

  await t.test('gossip learns, and one of its trainers ends as on the CPU', { ...options }, async t => {
    const { difference } = await onBoth(model, 'gossip', `${settings} --trainers 1 --strategy gossip`)
    t.ok(difference < 1e-5, `the difference is ${difference}`)
    const { output, costs } = await run(
      'train',
      model,
      'gossip',
      '--batch 4 --epochs 40 --lr 0.05 --trainers 2 --strategy gossip --where device=gpu --json'
    )
    t.match(output.match(/"accuracy":[\d.]+/g)?.at(-1), /:1$/)
    t.same(
      costs.map(({ waits }) => waits <= 15),
      [true, true]
    )
  })

  await t.test('a Keras model ends as on the CPU', { ...options }, async t => {
    mkdirSync(at('keras'))
    const env = { ...process.env, KERAS_BACKEND: 'torch', KERAS_HOME: at('keras') }
    await promisify(execFile)(python, [pathOf('../keras/models.py'), 'save', at('keras')], { env })
    const { costs, difference } = await onBoth(
      at('keras/cnn.keras'),
      'keras',
      `--data ${at('keras/cnn.npz')} --batch 8 --epochs 2 --seed 1 --trainers 2`
    )
    t.ok(difference < 1e-5, `the difference is ${difference}`)
    t.equal(costs.length, 2)
  })

  for (const split of ['shard', 'pipeline']) {
    await t.test(`a script with --${split} ends like a plain loop on the CPU`, { ...options }, async t => {
      const script = join(at(split), 'train.py')
      mkdirSync(at(split))
      copyFileSync(pathOf('../../../python/gradmesh_engine/tools/benchmark_script.py'), script)
      const { output, costs } = await run('train', script, `${split}-run`, `--${split} 2 --trainers 2 --where device=gpu`, 'loop', '4')
      t.ok(Number(/the update differs from the CPU's by (\S+)/.exec(output)?.[1]) < 1e-4, 'the update is right', { output })
      // The submitting node has traced the pipeline without a step. Each part has about 47 kB of gradients, and sends 8 kB of activations.
      const parts = costs.filter(({ steps }) => steps > 0)
      t.same(
        parts.map(({ waits, downloadedBytes }) => waits <= 15 && downloadedBytes < (split === 'shard' ? 512 : 8704)),
        [true, true]
      )
    })
  }

  await t.test('mesh run trains with DistributedDataParallel over NCCL, and ends like one process', { ...options }, async t => {
    const { costs } = await run(
      'run',
      pathOf('../fixtures/scripts/ddp.py'),
      'ddp',
      '--nproc-per-node 2 --max-restarts 0 --where device=gpu',
      '--steps',
      '10',
      '--hurry',
      at('node')
    )
    t.same(
      costs.map(({ ncclBytes }) => ncclBytes),
      [4 * 195, 4 * 195]
    )
    t.ok(Number(await runPython(python, new URL('../fixtures/scripts/network.py', import.meta.url), [at('ddp/last.pt'), '10'])) < 1e-5)
  })
})

t.test('mesh doctor checks the GPUs of two nodes together', { ...options }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const machine = await emulateGpus(python, join(cluster.folder, 'log'), 4)
  for (const name of ['2', '3']) {
    const env = { ...machine.env, CUDA_VISIBLE_DEVICES: name }
    await cluster.join(`node${name}`, ['--python', python, '--gpus', '1', '--trusted-network', 'lo'], {
      address: '127.0.0.1',
      enter: [],
      env
    })
  }
  await cluster.members(2)
  const timed = { pytorch: { builder: 'small', batch: 2 }, stepsPerReport: 1, width: 128 }
  const findings = await Array.fromAsync(checkMeshGpus(cluster.nodes[0].client, AbortSignal.timeout(options.timeout), timed as never))
  t.match(
    findings,
    ['gpus', 'script', 'shard', 'speed', 'ddp', 'recovery', 'memory', 'host'].map(name => ({ check: `mesh ${name}`, standing: 'ok' }))
  )
  t.match(findings[1].details?.join('\n'), '2 trainers on 2 nodes sum their gradients through nccl on the trusted network')
  t.match(findings[5].together, { exchange: ['nccl'], channels: [String] })
  t.ok([1, 2].every(i => Number(findings[i].together?.['updateError']) < 1e-4))
})

t.test('GPUs without peer access', { ...options }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const at = (name: string) => join(cluster.folder, name)
  const machine = await emulateGpus(python, at('log'), 4)
  const env = { ...machine.env, EMULATED_NO_P2P: '1', VK_ICD_FILENAMES: at('no-driver') }
  const mesh = async (...args: string[]) => {
    const { child, output } = cluster.command(args, args[0] === 'join' ? env : {}, ['env', '-C', at('project')])
    await ended(child)
    return { code: child.exitCode, output: output() }
  }
  const start = (name: string, own: Record<string, string>) =>
    cluster.join(name, ['--python', python, '--gpus', '2', '--label', `kind=${name}`], {
      address: '127.0.0.1',
      enter: [],
      env: { ...env, ...own }
    })
  const train = (node: string, ...flags: string[]) =>
    mesh('train', 'train.py', '--node', at(node), '--where', `kind=${node}`, '--trainers', '2', ...flags, '--', 'loop', '4')
  mkdirSync(at('project'))
  copyFileSync(pathOf('../../../python/gradmesh_engine/tools/benchmark_script.py'), at('project/train.py'))

  t.match(await mesh('join', '--state-dir', at('bare'), '--listen', '/ip4/127.0.0.1/tcp/0', '--no-mdns', '--gpus', '4'), {
    code: 2,
    output: /--gpus 4: .*; add --python/
  })

  await start('plain', { CUDA_VISIBLE_DEVICES: '0,1' })
  const { output } = await train('plain', '--shard', '2')
  t.ok(Number(/the update differs from the CPU's by (\S+)/.exec(output)?.[1]) < 1e-4, 'they train shards without a setting', { output })

  await start('forced', { CUDA_VISIBLE_DEVICES: '2,3', NCCL_CUMEM_HOST_ENABLE: '1' })
  t.match(await train('forced'), { code: 0, output: /through the host, because nccl failed its test: Cuda failure 217 'peer access/ })
  t.match(await train('forced', '--shard', '2'), {
    code: 1,
    output: /failed 3 times to exchange their shards: Cuda failure 217 'peer access/
  })
})
