import { execFileSync } from 'node:child_process'
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { findDevices, findGpus } from '../../../mesh/capabilities/index.ts'
import { findCompiler } from '../../../native/build.mjs'
import { loadPart } from '../../../native/index.ts'

const SLOW = 'GPU-11111111-1111-1111-1111-111111111111'
const FAST = 'GPU-22222222-2222-2222-2222-222222222222'
const MIG_A = 'MIG-aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa'
const MIG_B = 'MIG-bbbbbbbb-bbbb-bbbb-bbbb-bbbbbbbbbbbb'
const UNLIKE_CARDS = `0, ${SLOW}, NVIDIA T400, 2048\n1, ${FAST}, NVIDIA A100, 40960`
const PARTITIONED = [
  `GPU 0: NVIDIA T400 (UUID: ${SLOW})`,
  `GPU 1: NVIDIA A100 (UUID: ${FAST})`,
  `  MIG 3g.20gb     Device  0: (UUID: ${MIG_A})`,
  `  MIG 1g.5gb+me   Device  1: (UUID: ${MIG_B})`
].join('\n')

/** A stand-in for libcuda.so.1. It numbers devices as in STAND_IN_ORDER, where each hexadecimal digit fills one device's UUID. */
const DRIVER = `
#include <cstdlib>
#include <cstring>
extern "C" {
int cuInit(unsigned) { return getenv("STAND_IN_ORDER") ? 0 : 803; }
int cuDeviceGetCount(int* count) { *count = 1; return 0; }
int cuDeviceGet(int* device, int) { *device = atoi(getenv("CUDA_VISIBLE_DEVICES")); return 0; }
int cuDeviceGetUuid_v2(char* uuid, int device) {
  const char digit[] = {getenv("STAND_IN_ORDER")[device], 0};
  memset(uuid, 0x11 * strtol(digit, nullptr, 16), 16);
  return 0;
}
}`

delete process.env.CUDA_VISIBLE_DEVICES
delete process.env.CUDA_DEVICE_ORDER

/** Writes a stand-in for nvidia-smi, which fails for a query that it has no answer to. */
function smi(t: Test, answers: { gpus: string; listing?: string; driver?: string; capabilities?: string }): string {
  const patterns = { gpus: '*memory.total', listing: '-L', driver: '*=driver_version', capabilities: '*compute_cap' }
  const cases = Object.entries(answers).map(([query, text]) => `${patterns[query]}) echo '${text}';;`)
  const path = join(t.testdir(), 'nvidia-smi')
  writeFileSync(path, `#!/bin/sh\ncase "$1" in\n${cases.join('\n')}\n*) echo 'not a valid field'; exit 2;;\nesac\n`, { mode: 0o755 })
  return path
}

function setVariable(t: Test, name: string, value: string): void {
  const before = process.env[name]
  process.env[name] = value
  t.teardown(() => (before === undefined ? delete process.env[name] : Object.assign(process.env, { [name]: before })))
}

const uuidsOf = async (command: string, visible?: string) => (await findGpus({ command, visible })).devices.map(device => device.uuid)

for (const field of ['[N/A]', '[Insufficient Permissions]', '[Not Supported]']) {
  t.test(`a GPU whose memory is ${field} is offered without a size`, async t => {
    const devices = await findDevices({ command: smi(t, { gpus: `0, ${FAST}, NVIDIA GB10, ${field}` }), probe: async () => ['cuda'] })
    t.strictSame(devices, [{ id: 'gpu:0', uuid: FAST, kind: 'gpu', name: 'NVIDIA GB10', providers: ['cuda'] }])
  })
}

t.test('the MIG instances of a GPU take its place', async t => {
  const command = smi(t, { gpus: UNLIKE_CARDS.replace('40960', '[Insufficient Permissions]'), listing: PARTITIONED })
  const { devices, hidden } = await findGpus({ command })
  t.same(
    devices.map(({ id, uuid, name }) => [id, uuid, name]),
    [
      ['gpu:0', SLOW, 'NVIDIA T400'],
      ['gpu:1', MIG_A, 'NVIDIA A100 MIG 3g.20gb'],
      ['gpu:2', MIG_B, 'NVIDIA A100 MIG 1g.5gb+me']
    ]
  )
  t.equal(hidden, true, 'WebGPU, which cannot be pinned, is not offered')
  t.same(await uuidsOf(command, `${MIG_B},${SLOW}`), [MIG_B, SLOW])
  t.same(await uuidsOf(command, FAST), [MIG_A], 'naming the GPU selects its first instance')
})

t.test('versions are reported for GPUs and their instances', async t => {
  const capabilities = `${SLOW}, 6.1\n${FAST}, 8.0`
  const command = smi(t, { gpus: UNLIKE_CARDS, listing: PARTITIONED, driver: '550.54.15\n550.54.15', capabilities })
  t.match(await findGpus({ command, versions: true }), { driver: '550.54.15', computeCapabilities: { [SLOW]: 6.1, [MIG_B]: 8 } })
})

t.test('a driver that does not know compute capabilities still reports its GPUs and its version', async t => {
  const found = await findGpus({ command: smi(t, { gpus: UNLIKE_CARDS, driver: '470.82.01' }), versions: true })
  t.same([found.devices.length, found.driver, found.computeCapabilities], [2, '470.82.01', {}])
})

const compiler = findCompiler()
const skip = loadPart('cuda').problem ?? (compiler === undefined && 'there is no compiler for the stand-in driver')

t.test('indices in CUDA_VISIBLE_DEVICES follow the order of CUDA', { skip }, async t => {
  const folder = t.testdir({ 'driver.cc': DRIVER })
  execFileSync(compiler.command, ['-shared', '-fPIC', join(folder, 'driver.cc'), '-o', join(folder, 'libcuda.so.1')])
  setVariable(t, 'LD_LIBRARY_PATH', folder)

  t.test('the fastest of unlike cards comes first', async t => {
    setVariable(t, 'STAND_IN_ORDER', '21')
    const command = smi(t, { gpus: UNLIKE_CARDS })
    t.match(await findGpus({ command, visible: '0' }), { devices: [{ id: 'gpu:1', uuid: FAST, name: 'NVIDIA A100' }], hidden: true })
    t.same(await uuidsOf(command, '1'), [SLOW])
  })

  t.test('an index may select a MIG instance', async t => {
    setVariable(t, 'STAND_IN_ORDER', 'b')
    t.same(await uuidsOf(smi(t, { gpus: UNLIKE_CARDS, listing: PARTITIONED }), '0'), [MIG_B])
  })

  t.test('if CUDA fails, no GPU is guessed', async t => {
    const { devices, problem } = await findGpus({ command: smi(t, { gpus: UNLIKE_CARDS }), visible: '0' })
    t.same(devices, [])
    t.match(problem, /CUDA_VISIBLE_DEVICES=0 .*cuInit returned CUDA error 803.*CUDA_DEVICE_ORDER=PCI_BUS_ID/)
  })

  t.test('CUDA is not needed for UUIDs, for all cards, or for the order of the PCI bus', async t => {
    const command = smi(t, { gpus: UNLIKE_CARDS })
    t.same(await uuidsOf(command, 'GPU-2222'), [FAST])
    t.same(await uuidsOf(command, '0,1'), [SLOW, FAST])
    setVariable(t, 'CUDA_DEVICE_ORDER', 'PCI_BUS_ID')
    t.same(await uuidsOf(command, '0'), [SLOW])
  })

  t.test('CUDA is not needed for cards of one model', async t => {
    t.same(await uuidsOf(smi(t, { gpus: UNLIKE_CARDS.replace('T400', 'A100') }), '1'), [FAST])
  })
})
