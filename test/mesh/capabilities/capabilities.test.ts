import { chmodSync, mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import * as fc from 'fast-check'
import t from 'tap'
import {
  type Capabilities,
  decodeCapabilities,
  encodeCapabilities,
  findDevices,
  findFabrics,
  findGpus,
  onlyVisibleByNumber,
  parseNvidiaSmi,
  threadsOf,
  usable
} from '../../../mesh/capabilities/index.ts'
import { availableCores } from '../../../native/index.ts'
import { testSeed } from '../../seed.ts'
import { folder, recorder } from '../fixtures.ts'

// The stand-in cards are numbered as nvidia-smi lists them. nvidia.test.ts covers CUDA's own order.
process.env.CUDA_DEVICE_ORDER = 'PCI_BUS_ID'

const H100 = '0, GPU-8f6e1c1a-3c52-7c1f-9a53-0c6c5b2f7a11, NVIDIA H100 80GB HBM3, 81559'
const A100 = '1, GPU-11111111-2222-3333-4444-555555555555, NVIDIA A100-SXM4-40GB, 40960'

t.test('GPUs are read from the vendor tool’s output', async t => {
  t.same(parseNvidiaSmi(`${H100}\n${A100}\n`), [
    {
      id: 'gpu:0',
      uuid: 'GPU-8f6e1c1a-3c52-7c1f-9a53-0c6c5b2f7a11',
      kind: 'gpu',
      name: 'NVIDIA H100 80GB HBM3',
      memory: 81559 * 2 ** 20,
      providers: []
    },
    {
      id: 'gpu:1',
      uuid: 'GPU-11111111-2222-3333-4444-555555555555',
      kind: 'gpu',
      name: 'NVIDIA A100-SXM4-40GB',
      memory: 40960 * 2 ** 20,
      providers: []
    }
  ])
  t.equal(parseNvidiaSmi('3, GPU-aa, Odd, Name, 100')[0]!.name, 'Odd, Name')
})

t.test('lines in another format are skipped', async t => {
  const lines = [
    '',
    'No devices were found',
    'NVIDIA-SMI has failed because it couldn’t communicate with the NVIDIA driver.',
    'index, uuid, name, memory.total [MiB]',
    '2, [GPU is lost], [GPU is lost], [GPU is lost]',
    '[Unknown Error], GPU-x, NVIDIA A100, 40960',
    '-1, GPU-x, NVIDIA A100, 40960',
    '99999, GPU-x, NVIDIA A100, 40960',
    '4, 11111111-2222, NVIDIA A100, 40960',
    '5, GPU-y, , 40960',
    '6, GPU-z, NVIDIA A100',
    '7, GPU-w, NVIDIA A100, 99999999999',
    H100,
    H100
  ]
  t.same(
    parseNvidiaSmi(lines.join('\r\n')).map(d => d.id),
    ['gpu:0']
  )
  const seed = testSeed()
  t.comment('seed', seed)
  await fc.assert(
    fc.property(fc.string({ maxLength: 400 }), text => Array.isArray(parseNvidiaSmi(text))),
    { seed }
  )
  t.ok(parseNvidiaSmi(Array.from({ length: 5000 }, (_, i) => `${i}, GPU-${i}, N, 1`).join('\n')).length <= 256, 'there is a limit')
})

t.test('a tool that is missing, fails, hangs or floods its output yields no GPU, within time and memory limits', async t => {
  const directory = folder(t)
  const tool = (name: string, script: string) => {
    const path = join(directory, name)
    writeFileSync(path, `#!/bin/sh\n${script}\n`)
    chmodSync(path, 0o755)
    return path
  }
  t.same(await findGpus({ command: join(directory, 'absent') }), { devices: [] })
  t.match(await findGpus({ command: tool('fails', 'echo "No driver"; exit 9') }), { devices: [], problem: /fails failed: No driver/ })
  t.match(await findGpus({ command: tool('hangs', 'exec sleep 600'), timeout: 100 }), {
    devices: [],
    problem: /hangs failed: no answer within 0.1 s; .*nvidia-smi -pm 1/
  })
  t.match(await findGpus({ command: tool('floods', 'exec yes') }), { devices: [], problem: /floods failed/ })
  t.match(await findGpus({ command: tool('empty', 'true') }), { devices: [], problem: /lists no GPU/ })
  const warned = tool('warns', `echo "${H100}"; echo "${A100}"; echo "WARNING: infoROM is corrupted at gpu 0000:0C:00.0"; exit 14`)
  t.match(await findGpus({ command: warned }), { devices: [{ id: 'gpu:0' }, { id: 'gpu:1' }] })
  t.match(await findGpus({ command: tool('dies', `echo "${H100}"; kill -9 $$`) }), { devices: [], problem: /dies failed/ }, 'half a list')
  t.match(await findGpus({ command: tool('works', `echo "${H100}"`) }), { devices: [{ id: 'gpu:0' }] })
  await t.rejects(findGpus({ command: tool('slow', 'exec sleep 600'), signal: AbortSignal.timeout(50) }), { name: 'AbortedError' })

  const probed: string[] = []
  const gpuOnly = await findDevices({
    command: join(directory, 'works'),
    probe: async device => {
      probed.push(device.id)
      return ['cuda']
    }
  })
  t.same(
    gpuOnly.map(d => [d.id, d.providers]),
    [['gpu:0', ['cuda']]]
  )
  t.same(probed, ['gpu:0'])
})

t.test('a GPU is offered only after a session has run on it', async t => {
  const path = join(folder(t), 'nvidia-smi')
  writeFileSync(path, `#!/bin/sh\necho "${H100}"; echo "${A100}"\n`)
  chmodSync(path, 0o755)
  const logger = recorder()
  const probe = async (device: { id: string; kind: string }) => {
    if (device.kind === 'cpu') return ['cpu']
    if (device.id === 'gpu:0') throw new Error('no CUDA provider')
    return ['cuda']
  }
  t.same(
    (await findDevices({ command: path, probe, logger, cpus: 2 })).map(d => [d.id, d.providers]),
    [
      ['gpu:1', ['cuda']],
      ['cpu:0', ['cpu']],
      ['cpu:1', ['cpu']],
      ['gpu:0', []]
    ],
    'one on which none has is named all the same'
  )
  t.match(logger.lines.join('\n'), /no session runs on NVIDIA H100 80GB HBM3 \(gpu:0\), which holds no trainer: no CUDA provider/)
  t.same(
    usable(await findDevices({ command: path, probe, gpus: 1 })).map(d => d.id),
    ['gpu:1'],
    'where one fails the next takes its place'
  )
  const error = await findDevices({ command: path, probe, gpus: 2 }).catch(e => e)
  t.match(error, { name: 'InvalidParametersError', exitCode: 2, message: /--gpus 2: 1 GPUs can train here .*give --cpus N/ })
  const none = await findDevices({ command: join(path, 'absent'), probe, gpus: 1 }).catch(e => e)
  t.match(none, { name: 'InvalidParametersError', message: /--gpus 1: 0 GPUs can train here \(.*\); to train on the CPU give --cpus N/ })
  await t.rejects(findDevices({ command: path, probe, gpus: 0, cpus: 1.5 }), { name: 'InvalidParametersError' })
  t.same(
    (await findDevices({ command: path, probe, gpus: 0 })).map(d => d.id),
    ['cpu:0']
  )
})

t.test('only CUDA can distinguish several GPUs', async t => {
  const path = join(folder(t), 'nvidia-smi')
  writeFileSync(path, `#!/bin/sh\necho "${H100}"; echo "${A100}"\n`)
  chmodSync(path, 0o755)
  const offered = async (...providers: string[][]) => {
    const logger = recorder()
    const probe = async ({ id }: { id: string }) => providers[Number(id.slice(4))]!
    const devices = await findDevices({ command: path, probe, logger, cpus: 0 })
    return [...usable(devices).map(d => `${d.id} ${d.providers}`), ...logger.lines]
  }
  t.same(await offered(['cuda', 'webgpu'], ['cuda', 'webgpu']), ['gpu:0 cuda', 'gpu:1 cuda'])
  t.match(await offered(['webgpu'], ['webgpu']), ['gpu:0 webgpu', /gpu:1\) holds no trainer: WebGPU cannot be told/])
  t.match(await offered(['webgpu'], ['cuda', 'webgpu']), ['gpu:1 cuda', /gpu:0\) holds no trainer/])
  t.same(await offered(['webgpu', 'pytorch'], ['webgpu', 'pytorch']), ['gpu:0 webgpu,pytorch', 'gpu:1 pytorch'])
  t.same(await offered(['webgpu', 'pytorch'], ['cuda', 'webgpu']), ['gpu:0 pytorch', 'gpu:1 cuda'])
  const second = async (...providers: string[]) =>
    usable(await findDevices({ command: path, probe: async () => providers, cpus: 0, visible: '1' })).map(d => `${d.id} ${d.providers}`)
  t.same(await second('cuda', 'webgpu'), ['gpu:1 cuda'])
  t.same(await second('webgpu'), [], 'WebGPU would take the one that belongs to another process')
})

t.test('CUDA_VISIBLE_DEVICES limits a node to the listed GPUs', async t => {
  const command = join(folder(t), 'nvidia-smi')
  writeFileSync(command, `#!/bin/sh\necho "${H100}"; echo "${A100}"\n`)
  chmodSync(command, 0o755)
  const left = async (visible: string) => (await findGpus({ command, visible })).devices.map(d => d.id)
  t.same(await left('1'), ['gpu:1'])
  t.same(await left('1, 0'), ['gpu:1', 'gpu:0'])
  t.same(await left('GPU-1111'), ['gpu:1'])
  t.same(await left('0,7,1'), ['gpu:0'])
  t.match(await findGpus({ command, visible: '' }), { devices: [], problem: /leaves none of 2 GPUs/ })
  const [one, other] = ['MIG-7c1f6ab2-3c52-5d0e-9a53-0c6c5b2f7a11', 'MIG-GPU-8f6e1c1a-3c52-7c1f-9a53-0c6c5b2f7a11/7/0']
  const parts = [
    { id: 'gpu:0', uuid: one, kind: 'gpu' },
    { id: 'gpu:1', uuid: other, kind: 'gpu' }
  ]
  t.match(await findGpus({ command, visible: `${one}, ${other},${one}` }), { devices: parts }, 'parts of GPUs, each once')
  t.equal((await left(`${one},${other},${one}`)).length, 2)
  writeFileSync(command, '#!/bin/sh\necho "0, GPU-8f6e1c1a, NVIDIA H100, [Insufficient Permissions]"\n')
  t.same(await left(one!), ['gpu:0'], 'also where the whole is not told of')
})

t.test('a script gets its GPUs by number, unless numbers could mean other GPUs', async t => {
  const gpus = [3, 1].map(index => ({ id: `gpu:${index}`, uuid: `GPU-${index}` }))
  const all = ['GPU-1', 'GPU-3']
  t.same(onlyVisibleByNumber(gpus, all, { CUDA_VISIBLE_DEVICES: '1,3' }), { CUDA_VISIBLE_DEVICES: '3,1', CUDA_DEVICE_ORDER: 'PCI_BUS_ID' })
  t.same(onlyVisibleByNumber(gpus, [...all, 'MIG-a'], {}), { CUDA_VISIBLE_DEVICES: 'GPU-3,GPU-1' })
  t.same(onlyVisibleByNumber(gpus, all, { CUDA_VISIBLE_DEVICES: 'GPU-1,GPU-3' }), { CUDA_VISIBLE_DEVICES: 'GPU-3,GPU-1' })
  t.same(onlyVisibleByNumber([], all, {}).CUDA_VISIBLE_DEVICES, '')
})

t.test("active fabrics are read from the kernel's device class, by link layer", async t => {
  const root = folder(t)
  const port = (device: string, number: number, layer: string, state: string, rate: string) => {
    const path = join(root, device, 'ports', String(number))
    mkdirSync(path, { recursive: true })
    writeFileSync(join(path, 'link_layer'), `${layer}\n`)
    writeFileSync(join(path, 'state'), `${state}\n`)
    writeFileSync(join(path, 'rate'), `${rate}\n`)
  }
  port('mlx5_0', 1, 'InfiniBand', '4: ACTIVE', '400 Gb/sec (4X NDR)')
  port('mlx5_1', 1, 'Ethernet', '4: ACTIVE', '100 Gb/sec (4X EDR)')
  port('mlx5_1', 2, 'Ethernet', '1: DOWN', '40 Gb/sec (4X QDR)')
  port('mlx5_2', 1, 'InfiniBand', '2: INIT', '10 Gb/sec (4X SDR)')
  port('rxe0', 1, 'Ethernet', '4: ACTIVE', '2.5 Gb/sec (1X SDR)')
  port('odd', 1, 'Unspecified', '4: ACTIVE', 'fast')
  mkdirSync(join(root, 'empty'))
  t.same(await findFabrics(root, 'host'), [
    { kind: 'infiniband', device: 'mlx5_0:1', linkLayer: 'InfiniBand', rate: 400 },
    { kind: 'roce', device: 'mlx5_1:1', linkLayer: 'Ethernet', rate: 100 },
    { kind: 'roce', device: 'rxe0:1', linkLayer: 'Ethernet', rate: 2.5 },
    { kind: 'shm', device: 'host' },
    { kind: 'tcp', device: 'tcp' }
  ])
  t.same(
    (await findFabrics(join(root, 'absent'))).filter(fabric => fabric.kind !== 'shm'),
    [{ kind: 'tcp', device: 'tcp' }]
  )
})

t.test('capabilities survive encoding and decoding, and damaged ones are refused', async t => {
  const value = {
    peer: 'p',
    node: 'node',
    devices: [{ id: 'cpu:0', kind: 'cpu' as const, name: 'x', memory: 5, providers: ['cpu'], uuid: undefined }],
    fabrics: [{ kind: 'tcp' as const, device: 'tcp' }],
    labels: { rack: '7' },
    free: ['cpu:0']
  }
  t.match(decodeCapabilities('p', encodeCapabilities(value)), {
    ...value,
    devices: [{ id: 'cpu:0', kind: 'cpu', name: 'x', memory: 5, providers: ['cpu'] }]
  })
  for (const bytes of [new Uint8Array(0), new Uint8Array([0xff]), new Uint8Array([0xa0]), new Uint8Array(50_000).fill(0x81)]) {
    t.throws(() => decodeCapabilities('p', bytes), { name: 'MalformedError', message: 'the capabilities of p are malformed' })
  }
})

t.test('a node without a GPU uses all its cores, unless it is given a number of CPU slots', async t => {
  const cores = availableCores()
  const threads = async (options: { cpus?: number; threads?: number }) =>
    (await findDevices({ ...options, gpus: 0, probe: async () => ['cpu'] })).map(device => device.threads ?? 1)
  t.same(await threads({}), [cores])
  t.same(await threads({ cpus: 2 }), [1, 1])
  t.same(await threads({ threads: 1 }), new Array(cores).fill(1))
  t.same(await threads({ cpus: 2, threads: cores }), [cores, cores])
  for (const wrong of [0, 1.5, cores + 1]) {
    await t.rejects(threads({ threads: wrong }), { exitCode: 2, message: `--threads ${wrong}: give a whole number from 1 to ${cores}` })
  }
})

t.test('the nodes of one machine divide its cores', async t => {
  const node = (hostname: string, threads: number) => {
    const devices = [{ id: 'cpu:0', kind: 'cpu' as const, name: 'cpu', providers: ['cpu'], threads }]
    return decodeCapabilities('peer', encodeCapabilities({ peer: 'peer', hostname, devices, fabrics: [], labels: {}, free: [] }))
  }
  const share = (threads: number, ...others: Capabilities[]) => threadsOf(node('a', threads).devices[0]!, node('a', threads), others, 16)
  t.equal(share(16), 16)
  t.equal(share(16, node('b', 16)), 16, 'another machine takes nothing')
  t.equal(share(16, node('a', 16), node('a', 16)), 5)
  t.equal(share(8, node('a', 8)), 8, 'nodes that are confined to their own cores keep them')
  t.equal(share(1, node('a', 16), node('a', 16)), 1)
})
