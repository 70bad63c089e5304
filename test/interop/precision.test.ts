// starts processes
import t from 'tap'
import { tryTraining } from '../../actors/training/index.ts'
import { checkGpuTraining, type Machine } from '../../cli/doctor/index.ts'
import { findSoftwareGpu } from './software-gpu.ts'

t.setTimeout(600_000)

const gpu = findSoftwareGpu()
const LENET = { model: 'lenet', data: 'digits?train=64&test=1' }

t.test('on a software GPU, float32 and float16 training match the CPU, and all products run in 16 bits', { skip: gpu.skip }, async t => {
  const machine = {
    gpus: async () => ({ devices: [] }),
    tryProvider: async () => undefined,
    // The deterministic forms of the operators are checked along with float16, to save a process.
    tryTraining: trial => tryTraining({ ...trial, ...(trial.precision && { deterministic: true }) }, gpu.env)
  } satisfies Partial<Machine>
  const [, cpu, single, half] = await Array.fromAsync(checkGpuTraining(machine as unknown as Machine, [LENET]))
  t.match([cpu, single, half], [{ standing: 'ok' }, { standing: 'ok' }, { standing: 'ok' }])
  const [fp32, fp16] = [single, half].map(finding => finding.training as Record<string, number>)
  t.ok(fp32['updateError'] < 1e-3 && fp32['halfProducts'] === 0, single.message)
  t.ok(fp16['updateError'] > 1e-4 && fp16['updateError'] < 0.1, `the result shows the rounding of float16: ${half.message}`)
  t.ok(fp16['products'] > 0 && fp16['halfProducts'] === fp16['products'], half.details?.join('; '))
  t.equal(fp16['lossScale'], 2 ** (16 - fp16['skippedSteps']))
})

t.test('a trial that crashes or fails is reported in one line', async t => {
  const crash = "--import=data:text/javascript,console.error('device%20lost');process.kill(process.pid,'SIGKILL')"
  const trial = { ...LENET, provider: 'cpu' }
  t.same(await tryTraining(trial, { NODE_OPTIONS: crash }), { problem: 'the probe process crashed with SIGKILL: device lost' })
  t.match(await tryTraining({ ...trial, precision: 'bf16' }), { problem: /^--precision bf16 needs a GPU with CUDA/ })
})
