// starts processes
import t from 'tap'
import { tryTraining } from '../../../../training/index.ts'
import { findSoftwareGpu } from '../../support/software-gpu.ts'

t.setTimeout(600_000)

const gpu = findSoftwareGpu()
const LENET = { model: 'lenet', data: 'digits?train=64&test=1' }

t.test('on a software GPU, float16 training skips its overflows and matches the CPU', { skip: gpu.skip }, async t => {
  const { result: cpu } = await tryTraining({ ...LENET, provider: 'cpu' })
  // The deterministic forms of the operators are checked along with float16, to save a process.
  const { result: half, problem } = await tryTraining({ ...LENET, provider: 'webgpu', precision: 'fp16', deterministic: true }, gpu.env)
  if (cpu === undefined || half?.placement === undefined) throw new Error(`a trial failed: ${problem}`)
  for (const [i, loss] of cpu.losses.entries()) t.ok(Math.abs(half.losses[i] / loss - 1) < 0.01, `loss ${half.losses[i]} against ${loss}`)
  const norm = (values: Float32Array) => Math.sqrt(values.reduce((sum, value) => sum + value ** 2, 0))
  const error = norm(half.update.map((value, i) => value - cpu.update[i])) / norm(cpu.update)
  t.ok(error > 1e-4 && error < 0.1, `the first update shows the rounding of float16, and nothing of the skipped steps: ${error}`)
  const { skippedSteps = 0, placement } = half
  t.ok(skippedSteps > 0 && half.lossScale === 2 ** (20 - skippedSteps), `${skippedSteps} steps overflowed`)
  t.ok(placement.products > 0 && placement.halfProducts === placement.products, 'all products ran on the GPU in 16 bits')
  t.ok(half.bytesFromDevice < 100, 'the gradients stay on the device')
})

t.test('a trial that crashes or fails is reported in one line', async t => {
  const crash = "--import=data:text/javascript,console.error('device%20lost');process.kill(process.pid,'SIGKILL')"
  const trial = { ...LENET, provider: 'cpu' }
  t.same(await tryTraining(trial, { NODE_OPTIONS: crash }), { problem: 'the probe process crashed with SIGKILL: device lost' })
  t.match(await tryTraining({ ...trial, precision: 'bf16' }), { problem: /^--precision bf16 needs a GPU with CUDA/ })
})
