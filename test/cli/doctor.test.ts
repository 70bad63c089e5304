import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { checkAddon } from '../../cli/doctor/addon.ts'
import { checkEngine, proxySetting } from '../../cli/doctor/engine.ts'
import { checkFabrics } from '../../cli/doctor/fabrics.ts'
import type { Machine } from '../../cli/doctor/finding.ts'
import { checkGpuTraining } from '../../cli/doctor/gpu-training.ts'
import { checkNode } from '../../cli/doctor/node.ts'
import { checkState } from '../../cli/doctor/state.ts'
import { placementOf } from '../../training/engines/profile.ts'
import type { ProbeReply, Trial, TrialResult } from '../../training/index.ts'

/** A machine on which everything runs. */
const good: Machine = {
  nodeVersion: '26.1.0',
  arch: 'x64',
  stateBase: '',
  gpus: async () => ({ devices: [{ id: 'gpu:0', kind: 'gpu', name: 'Accelerator 9', memory: 24e9, providers: [] }] }),
  fabrics: async () => [
    { kind: 'infiniband', device: 'mlx5_0:1', linkLayer: 'InfiniBand', rate: 400 },
    { kind: 'tcp', device: 'tcp' }
  ],
  rdmaProblem: async () => undefined,
  native: async () => ({ level: 'avx2', arenas: true }),
  tryProvider: async () => undefined,
  tryTraining: async () => ({ problem: 'this machine does not train' })
}

t.test('an outdated Node.js is reported as unable to train', async t => {
  t.match(await checkNode(good), [{ standing: 'ok' }])
  t.match(await checkNode({ ...good, nodeVersion: '20.20.2' }), [{ standing: 'broken', mend: /install Node/ }])
})

t.test('each GPU is listed, as is each provider that ran a session', async t => {
  t.match(await checkEngine(good), [
    { check: 'device gpu:0', standing: 'ok', message: 'Accelerator 9, 24.0 GB' },
    { check: 'provider cpu', standing: 'ok' },
    { check: 'provider cuda', standing: 'ok' },
    { check: 'provider webgpu', standing: 'ok' }
  ])
})

t.test('a GPU whose provider fails is reported with the cause and the command that fixes it', async t => {
  const tryProvider = async (name: string) => (name === 'cuda' ? 'libcudnn.so.9 is missing' : undefined)
  const findings = await checkEngine({ ...good, tryProvider })
  t.match(findings[2], {
    check: 'provider cuda',
    standing: 'lacks',
    message: /libcudnn.so.9/,
    mend: /onnxruntime-node\/script\/install.js/
  })
})

t.test('a machine without an NVIDIA GPU is not advised to install the CUDA provider', async t => {
  const tryProvider = async (name: string) => (name === 'cuda' ? 'not found' : undefined)
  const findings = await checkEngine({ ...good, gpus: async () => ({ devices: [] }), tryProvider })
  t.match(findings[2], { check: 'provider cuda', message: /PyTorch does not need it$/, mend: /^it needs an NVIDIA GPU$/ })
})

t.test('a driver or a GPU that CUDA 13 does not support is named', async t => {
  const devices = ['Tesla V100', 'Tesla T4'].map((name, i) => ({ id: `gpu:${i}`, uuid: `GPU-${i}`, kind: 'gpu', name, providers: [] }))
  const withDriver = (driver: string) =>
    checkEngine({ ...good, gpus: async () => ({ devices, driver, computeCapabilities: { 'GPU-0': 7, 'GPU-1': 7.5 } }) })
  t.match(await withDriver('575.57.08'), [
    { check: 'device gpu:0', standing: 'lacks', message: /Tesla V100.*CUDA 13.*compute capability 7\.0.*Pascal and Volta/ },
    { check: 'device gpu:1', standing: 'ok', message: 'Tesla T4, memory not reported' },
    { check: 'gpu driver', standing: 'lacks', message: /575\.57\.08 is too old for CUDA 13.*580/ }
  ])
  t.match((await withDriver('580.65.06'))[2], { check: 'gpu driver', standing: 'ok' })
})

t.test('arm64 is not advised to install a CUDA provider that does not exist', async t => {
  const findings = await checkEngine({ ...good, arch: 'arm64', tryProvider: async name => (name === 'cuda' ? 'not found' : undefined) })
  t.match(findings[2], { check: 'provider cuda', standing: 'lacks', message: /no CUDA provider for arm64/, mend: /--cpus/ })
})

t.test('a GPU comes with a note that runs do not repeat exactly', async t => {
  t.match((await checkEngine(good)).at(-1), { check: 'gpu repeatability', message: /do not repeat bit for bit/ })
})

t.test('a missing GPU is a warning, and a missing engine is a failure', async t => {
  const machine: Machine = {
    ...good,
    gpus: async () => ({ devices: [], problem: 'nvidia-smi lists no GPU' }),
    tryProvider: async () => 'not installed'
  }
  t.match(await checkEngine(machine), [
    { check: 'device gpu', standing: 'lacks', message: /nvidia-smi lists no GPU/ },
    { check: 'provider cpu', standing: 'broken', message: /not installed/, mend: /npm install onnxruntime-node/ }
  ])
})

const trained: TrialResult = {
  ...{ losses: [2, 1], update: Float32Array.of(3, 4), batch: 64, stepMs: 2, bytesToDevice: 2000, bytesFromDevice: 12 },
  placement: { fallbacks: { Or: 2 }, products: 9, halfProducts: 9 }
}

/** Runs the training checks on one model. The CPU always trains, and `onGpu` decides the rest. */
function trainOn(machine: Partial<Machine>, onGpu: (trial: Trial, uuid?: string) => ProbeReply) {
  const tryTraining = async (trial: Trial, uuid?: string) => (trial.provider === 'cpu' ? { result: trained } : onGpu(trial, uuid))
  return Array.fromAsync(checkGpuTraining({ ...good, ...machine, tryTraining }, [{ model: 'net', data: 'digits' }]))
}

t.test('each GPU trains in each precision that it has, and a crash of one does not hide the others', async t => {
  const devices = [0, 1].map(i => ({ id: `gpu:${i}`, uuid: `GPU-${i}`, kind: 'gpu', name: 'Accelerator', providers: [] }))
  const gpus = async () => ({ devices, computeCapabilities: { 'GPU-0': 7.5, 'GPU-1': 9 } })
  const findings = await trainOn({ gpus }, (_, uuid) => (uuid === 'GPU-0' ? { problem: 'it crashed' } : { result: trained }))
  t.match(findings.slice(3), [
    { check: 'train gpu:0 net fp32', standing: 'broken', message: 'training failed: it crashed' },
    { check: 'train gpu:0 net fp16', standing: 'lacks', mend: /do not use --precision fp16/ },
    { check: 'train gpu:1 net fp32', standing: 'ok', details: [/^32,000 samples\/s at batch 64; .* 12 B back/, /CPU: Or \(2\)/] },
    { check: 'train gpu:1 net fp16', standing: 'ok', training: { provider: 'cuda', halfProducts: 9, lossError: 0 } },
    { check: 'train gpu:1 net bf16', standing: 'ok' }
  ])
})

t.test('a GPU whose losses or gradients differ from those of the CPU is broken', async t => {
  for (const wrong of [{ losses: [2, 1.2] }, { losses: [2, Number.NaN] }, { update: Float32Array.of(3, 0) }]) {
    const findings = await trainOn({}, () => ({ result: { ...trained, ...wrong } }))
    t.match(
      findings.slice(2),
      [0, 1].map(() => ({ standing: 'broken', message: /^does not match the CPU/ }))
    )
  }
  const [, , close] = await trainOn({}, () => ({ result: { ...trained, losses: [2, 1.0024], update: Float32Array.of(3, 4.5) } }))
  t.equal(close!.message, 'matches the CPU: losses differ by 0.24 % (limit 1 %) and the first update by 10.00 % (limit 15 %)')
})

t.test('without CUDA the training check uses WebGPU, and without either it fails', async t => {
  const check = (works: string) =>
    trainOn({ tryProvider: async name => (name === works ? undefined : `no ${name}`) }, () => ({ result: trained }))
  t.match((await check('webgpu')).at(-1), { check: 'train webgpu net fp16', standing: 'ok' })
  t.match(await check('cpu'), [
    { standing: 'lacks', message: /no cuda/ },
    { standing: 'broken', message: /no GPU to train on.*no webgpu/ }
  ])
})

t.test('operators on the CPU count as fallbacks unless they only compute shapes', async t => {
  const node = (op_name: string, provider: string, input: Record<string, number[]>) => ({
    args: { op_name, provider: `${provider}ExecutionProvider`, input_type_shape: [input] }
  })
  const events = [
    node('Conv', 'CUDA', { float16: [4, 8] }),
    node('FusedMatMul', 'CPU', { float: [4, 8] }),
    node('Concat', 'CPU', { int64: [4] }),
    node('Or', 'CPU', { bool: [4, 8] }),
    {}
  ]
  t.same(placementOf(events), { fallbacks: { FusedMatMul: 1, Or: 1 }, products: 2, halfProducts: 1 })
})

t.test('the available transports are reported', async t => {
  t.match(await checkFabrics(good), [{ check: 'fabric mlx5_0:1', standing: 'ok', message: /infiniband, 400 Gbit\/s; a test link works/ }])
  t.match(await checkFabrics({ ...good, rdmaProblem: async () => 'UCX is not installed' }), [
    { check: 'fabric mlx5_0:1', standing: 'lacks', message: /no gradients move over it: UCX is not installed/, mend: /libucx-dev/ }
  ])
  const ports = ['mlx5_0:1', 'mlx5_1:1'].map(device => ({ kind: 'infiniband', device }) as const)
  const rdmaProblem = async (port: string) => (port === 'mlx5_1:1' ? 'no IP address' : undefined)
  t.match(await checkFabrics({ ...good, fabrics: async () => ports, rdmaProblem }), [{ standing: 'ok' }, { standing: 'lacks' }])
  t.match(await checkFabrics({ ...good, fabrics: async () => [{ kind: 'tcp', device: 'tcp' }] }), [{ check: 'fabric', standing: 'lacks' }])
})

t.test('the state folder must be writable and short enough for a socket', async t => {
  const base = mkdtempSync(join(tmpdir(), 'gm-'))
  t.teardown(() => rmSync(base, { recursive: true }))
  t.match(await checkState({ ...good, stateBase: join(base, 'gradmesh') }), [{ standing: 'ok' }])
  t.match(await checkState({ ...good, stateBase: join(base, 'x'.repeat(110)) }), [{ standing: 'broken', message: /too long/ }])
  t.match(await checkState({ ...good, stateBase: '/dev/null/gradmesh' }), [{ standing: 'broken', message: /cannot be used/ }])
})

t.test('without the addon, the cause and the build instructions are reported', async t => {
  t.match(await checkAddon(good), [{ check: 'addon', standing: 'ok', message: /avx2, shared memory/ }])
  const native = async () => ({ level: 'typescript', arenas: false, problem: 'it is not built' }) as const
  t.match(await checkAddon({ ...good, native }), [{ standing: 'lacks', message: /it is not built/, mend: /g\+\+/ }])
})

t.test("the command of ONNX Runtime's installer passes a proxy on, without showing its password", async t => {
  t.equal(proxySetting({ HTTPS_PROXY: 'http://ada:secret@proxy:3128' }), 'GLOBAL_AGENT_HTTPS_PROXY="$HTTPS_PROXY" ')
  t.equal(proxySetting({}), '')
})
