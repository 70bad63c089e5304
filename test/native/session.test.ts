// starts processes
import { execFileSync } from 'node:child_process'
import { join } from 'node:path'
import t from 'tap'
import { createRng } from '../../common/index.ts'
import { buildModel, initialise, trainingGraph } from '../../models/index.ts'
import { artifactOf } from '../../native/artifact.mjs'
import { findCompiler } from '../../native/build.mjs'
import { createSession, deviceAddress, freeDeviceMemory, type NativeTensor } from '../../native/index.ts'
import * as ort from '../../training/platform/onnx-runtime.ts'

const training = trainingGraph(buildModel('mlp', { shape: [6], classes: 3 }))
const skip = createSession(training.train, 1) === undefined && 'there is no addon here, or it is not for this system'

/** A batch and the initial parameters. */
function feedsOf(count: number): Record<string, ort.Tensor> {
  const rng = createRng(1)
  const { data, labels } = training.inputs
  const arena = new Float32Array(training.layout.total)
  initialise(training.layout, 1, arena)
  const floats = Float32Array.from({ length: count * 6 }, () => rng.float())
  const classes = Array.from({ length: count }, () => rng.int(3))
  return {
    [data.name]: new ort.Tensor('float32', floats, [count, 6]),
    [labels.name]: labels.type === 'int64' ? new ort.Tensor('int64', classes, [count]) : new ort.Tensor('int32', classes, [count]),
    ...Object.fromEntries(
      training.layout.parameters.map(p => [p.name, new ort.Tensor('float32', arena.subarray(p.offset, p.offset + p.size), p.shape)])
    )
  }
}

for (const provider of ['cpu', 'cuda', 'webgpu']) {
  t.test(
    `${provider}: outputs match the package's and are written to the given memory, or neither supports the provider`,
    { skip },
    async t => {
      const options = { executionProviders: [provider], intraOpNumThreads: 1, logSeverityLevel: 4 as const }
      const peer = await ort.InferenceSession.create(training.train, options).catch((error: Error) => error)
      if (peer instanceof Error && provider !== 'cpu') return t.throws(() => createSession(training.train, 1, provider))
      if (peer instanceof Error) throw peer
      const session = createSession(training.train, 1, provider)!
      t.same([session.inputNames, session.outputNames], [peer.inputNames, peer.outputNames])
      const feeds = feedsOf(5)
      const expected = await peer.run(feeds)
      const places = Object.fromEntries(
        Object.entries(expected).map(([name, { dims, size }]) => [name, new ort.Tensor('float32', new Float32Array(size), dims)])
      )
      const first = session.outputNames[0]!
      const made = session.run(feeds, { ...places, [first]: null })
      t.same(Object.keys(made), [first], 'what has no place is given')
      for (const [name, { data, dims }] of Object.entries(expected)) {
        const found: NativeTensor = made[name] ?? places[name]!
        t.same(found.dims, dims, name)
        // A GPU may add in a different order on each run.
        const bound = provider === 'cpu' ? 0 : 1e-4
        const near = (data as Float32Array).every((value, i) => Math.abs(value - (found.data as Float32Array)[i]!) <= bound)
        t.ok(near, name)
      }
      await peer.release()
    }
  )
}

t.test('invalid models and unknown tensors are refused by name', { skip }, t => {
  t.throws(() => createSession(new Uint8Array(10), 1), /protobuf/i)
  t.throws(() => createSession(training.train, 1, 'abacus'), /unsupported execution provider: abacus/)
  const session = createSession(training.train, 1)!
  const feeds = feedsOf(2)
  const { name } = training.inputs.data
  const fetches = Object.fromEntries(session.outputNames.map(output => [output, null]))
  const refused = (tensor: unknown, why: RegExp) => t.throws(() => session.run({ ...feeds, [name]: tensor as ort.Tensor }, fetches), why)
  refused(undefined, new RegExp(`${name}.*missing`))
  refused({ type: 'float32', dims: [2, 6], data: new Float64Array(12) }, /does not match its type/)
  refused({ type: 'float32', dims: [2, 7], data: new Float32Array(12) }, /does not match its shape/)
  refused({ type: 'float32', dims: [-2, -6], data: new Float32Array(12) }, /shape/)
  refused({ type: 'text', dims: [1], data: ['a'] }, /needs a numeric type/)
  refused({ type: 'float32', dims: [2, 5], data: new Float32Array(10) }, /dimension/i)
  t.throws(() => session.run(feeds, { ...fetches, [session.outputNames[0]!]: new ort.Tensor('float32', new Float32Array(99), [99]) }))
  t.equal(Object.keys(session.run(feeds, fetches)).length, session.outputNames.length, 'it still runs')
  t.end()
})

t.test('device memory is checked before a session uses it', { skip }, t => {
  const session = createSession(training.train, 1)!
  const fetches = Object.fromEntries(session.outputNames.map(output => [output, null]))
  const run = (data: unknown) =>
    session.run({ ...feedsOf(2), [training.inputs.data.name]: { type: 'float32', dims: [2, 6], data } }, fetches)
  const memory = session.allocate(4 * 11)
  t.throws(() => run(memory), /does not match its shape/)
  t.equal(deviceAddress(memory, 40, 4) - deviceAddress(memory, 0, 44), 40n)
  t.throws(() => deviceAddress(memory, 40, 8), /outside the device memory/)
  freeDeviceMemory(memory)
  t.throws(() => run(memory), /has been freed/)
  t.throws(() => deviceAddress(memory, 0, 4), /has been freed/)
  t.throws(() => freeDeviceMemory({} as never), /only device memory/)
  t.throws(() => session.allocate(-1), /number of bytes/)
  t.end()
})

/** A stand-in for libcuda.so.1. Like the driver, it registers memory only while a context is current. It refuses more than 1,000 bytes. */
const DRIVER = `
#include <stdio.h>
static void* current;
int cuInit(unsigned flags) { return 0; }
int cuDeviceGet(int* device, int ordinal) { *device = 7; return 0; }
int cuDevicePrimaryCtxRetain(void** context, int device) { *context = &current; return device == 7 ? 0 : 101; }
int cuCtxSetCurrent(void* context) { current = context; return 0; }
int cuMemHostRegister_v2(float* memory, size_t bytes, unsigned flags) {
  if (current != &current) return 201;
  return bytes > 1000 ? 2 : printf("registered %zu bytes from %g\\n", bytes, *memory) < 0;
}
int cuMemHostUnregister(void* memory) { return puts("unregistered") < 0; }`
const PIN = `
const { Session } = require(process.argv[1])
globalThis.pinned = [Float32Array.of(1, 2, 3).subarray(1)].map(array => [array, Session.pin(array)])
try { Session.pin(new Float32Array(1000)) } catch (error) { console.log(error.message) }`
const compiler = findCompiler()

t.test("an array is pinned through CUDA's driver until its handle is gone", { skip: skip || (!compiler && 'there is no compiler') }, t => {
  const folder = t.testdir()
  execFileSync(compiler!.command, ['-shared', '-fPIC', '-x', 'c', '-', '-o', join(folder, 'libcuda.so.1')], { input: DRIVER })
  const args = ['--input-type=commonjs', '--eval', PIN, artifactOf('core')]
  const output = execFileSync(process.execPath, args, { encoding: 'utf8', env: { ...process.env, LD_LIBRARY_PATH: folder } })
  t.same(output.trim().split('\n').sort(), ['cuMemHostRegister_v2 returned CUDA error 2', 'registered 8 bytes from 2', 'unregistered'])
  t.end()
})
