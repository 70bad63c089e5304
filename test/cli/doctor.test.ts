import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { checkAddon } from '../../cli/doctor/addon.ts'
import { checkEngine } from '../../cli/doctor/engine.ts'
import { checkFabrics } from '../../cli/doctor/fabrics.ts'
import type { Machine } from '../../cli/doctor/finding.ts'
import { checkNode } from '../../cli/doctor/node.ts'
import { checkState } from '../../cli/doctor/state.ts'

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

t.test('the available transports are reported', async t => {
  t.match(await checkFabrics(good), [
    { check: 'fabric mlx5_0:1', standing: 'ok', message: /infiniband, 400 Gbit\/s; gradients move over it/ }
  ])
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
