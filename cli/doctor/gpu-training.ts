import { cpus } from 'node:os'
import { bytes, counted, percent, perSecond } from '../../common/text/index.ts'
import { version } from '../../jobs/version.ts'
import { availableCores } from '../../native/index.ts'
import type { Trial, TrialResult } from '../../training/index.ts'
import { fixes } from './engine.ts'
import type { Finding, Machine } from './finding.ts'

type Workload = Pick<Trial, 'model' | 'data'>

/** A convolutional network with batch normalization, and a transformer. */
const WORKLOADS: Workload[] = [
  { model: 'resnet20', data: 'shapes32?train=64&test=1' },
  { model: 'gpt-nano', data: 'fables?train=64&test=1' }
]

/**
 * The largest relative differences from the CPU's losses and from its first update. They allow for 16-bit products, and for the TF32
 * products that CUDA uses in place of float32. The update's limit is wide, because rounding switches some ReLUs on or off.
 */
export const TOLERANCES = {
  fp32: { loss: 0.01, update: 0.15 },
  fp16: { loss: 0.03, update: 0.4 },
  bf16: { loss: 0.1, update: 0.5 }
}
/** Ampere is the first architecture that computes in bfloat16. */
const MIN_BF16_COMPUTE_CAPABILITY = 8
export const REPORT = 'train on the CPU with --cpus N for now, and send the report that this command writes'

interface Gpu {
  id: string
  uuid?: string
  provider: string
  precisions: (keyof typeof TOLERANCES)[]
}

/** Describes the software and the hardware, so that the report can be understood without the machine. */
export async function describeMachine(machine: Machine): Promise<Finding> {
  const { devices, driver } = await machine.gpus()
  const software = [`gradmesh ${version}`, `Node.js ${machine.nodeVersion}`, ...(driver === undefined ? [] : [`NVIDIA driver ${driver}`])]
  const details = [
    `${counted(availableCores(), 'core')} of ${cpus()[0]?.model.trim() ?? 'an unnamed processor'}, on ${process.platform} ${process.arch}`,
    ...devices.map(({ id, name, memory }) => `${id}: ${name}${memory === undefined ? '' : `, ${bytes(memory)}`}`)
  ]
  return { check: 'machine', standing: 'ok', message: software.join(', '), details }
}

/** Trains each workload on the CPU and on each GPU, in each precision, and yields the findings as they arrive. */
export async function* checkGpuTraining(machine: Machine, workloads = WORKLOADS): AsyncGenerator<Finding> {
  const gpus = yield* usableGpus(machine)
  if (gpus.length === 0) return
  for (const workload of workloads) {
    const { model } = workload
    const { result: cpu, problem } = await machine.tryTraining({ ...workload, provider: 'cpu' })
    const check = `train cpu ${model} fp32`
    if (cpu === undefined) {
      yield { check, standing: 'broken', message: `training failed: ${problem}`, mend: 'run mesh doctor without --gpu' }
      continue
    }
    const { update: _, bytesToDevice: _to, bytesFromDevice: _from, ...measured } = cpu
    const training = { device: 'cpu', provider: 'cpu', model, precision: 'fp32', ...measured, samplesPerSecond: throughput(cpu) }
    yield { check, standing: 'ok', message: `${speed(cpu)} on one core`, training }
    for (const gpu of gpus) for (const precision of gpu.precisions) yield await checkTrial(machine, gpu, workload, precision, cpu)
  }
}

/** Finds the GPUs as a node does: each one that runs CUDA, or else the one that WebGPU picks. */
async function* usableGpus(machine: Machine): AsyncGenerator<Finding, Gpu[]> {
  const { devices, computeCapabilities, problem } = await machine.gpus()
  const gpus: Gpu[] = []
  for (const { id, uuid, name } of devices) {
    const why = await machine.tryProvider('cuda', uuid)
    const check = `device ${id}`
    if (why !== undefined) {
      yield { check, standing: 'lacks', message: `${name}: CUDA does not run on it: ${why}`, mend: fixes['cuda'] }
      continue
    }
    yield { check, standing: 'ok', message: `${name}, with CUDA` }
    const bf16 = (computeCapabilities?.[uuid ?? ''] ?? 0) >= MIN_BF16_COMPUTE_CAPABILITY
    gpus.push({ id, uuid, provider: 'cuda', precisions: bf16 ? ['fp32', 'fp16', 'bf16'] : ['fp32', 'fp16'] })
  }
  if (gpus.length > 0) return gpus
  const why = await machine.tryProvider('webgpu')
  if (why === undefined) {
    const message = "no GPU runs CUDA, so this checks WebGPU's default adapter"
    if (devices.length > 0) yield { check: 'device webgpu', standing: 'ok', message }
    else yield { check: 'device webgpu', standing: 'lacks', message: `${message}; nodes use it only if nvidia-smi lists a GPU` }
    return [{ id: 'webgpu', provider: 'webgpu', precisions: ['fp32', 'fp16'] }]
  }
  const cuda = devices.length > 0 ? 'no NVIDIA GPU runs CUDA' : (problem ?? 'nvidia-smi is not installed')
  const mend = `for an NVIDIA GPU, install its driver (in Docker, add --gpus all); for another, ${fixes['webgpu']}; to check PyTorch, add --python`
  const reasons = `${cuda}, and WebGPU failed: ${why}`
  if (machine.python !== undefined) yield { check: 'device gpu', standing: 'lacks', message: `the default engine has no GPU: ${reasons}` }
  else yield { check: 'device gpu', standing: 'broken', message: `there is no GPU to train on: ${reasons}`, mend }
  return []
}

async function checkTrial(
  machine: Machine,
  { id, uuid, provider }: Gpu,
  workload: Workload,
  precision: keyof typeof TOLERANCES,
  cpu: TrialResult
): Promise<Finding> {
  const { model } = workload
  const check = `train ${id} ${model} ${precision}`
  const half = precision !== 'fp32'
  const avoid = `do not use --precision ${precision} on this GPU`
  const { result, problem } = await machine.tryTraining({ ...workload, provider, ...(half && { precision }) }, uuid)
  // A GPU without working 16-bit kernels can still train.
  const failure = half ? ({ standing: 'lacks', mend: avoid } as const) : ({ standing: 'broken', mend: REPORT } as const)
  if (result === undefined) return { check, ...failure, message: `training failed: ${problem}` }

  const { update, placement, ...measured } = result
  const { fallbacks = {}, products = 0, halfProducts = 0 } = placement ?? {}
  const lossError = Math.max(...cpu.losses.map((loss, i) => Math.abs((result.losses[i] ?? Number.NaN) / loss - 1)))
  const updateError = relativeDistance(update, cpu.update)
  const tolerance = TOLERANCES[precision]
  const compared = (error: number, limit: number) => `${percent(error)} (limit ${percent(limit, 0)})`
  const differences =
    `losses differ by ${compared(lossError, tolerance.loss)} ` + `and the first update by ${compared(updateError, tolerance.update)}`
  const onCpu = Object.entries(fallbacks).map(([op, nodes]) => `${op} (${nodes})`)
  const details = [
    `${speed(result)}; per step, ${bytes(result.bytesToDevice)} copied to the GPU and ${bytes(result.bytesFromDevice)} back`,
    ...(half ? [`${halfProducts} of ${products} products and convolutions ran in 16 bits${scaling(result)}`] : []),
    onCpu.length === 0 ? 'no operator fell back to the CPU' : `fell back to the CPU: ${onCpu.join(', ')}`
  ]
  const figures = { ...measured, samplesPerSecond: throughput(result), lossError, updateError, ...placement }
  const finding = { check, details, training: { device: id, provider, model, precision, ...figures } }
  // A NaN fails these comparisons too.
  if (!(lossError <= tolerance.loss && updateError <= tolerance.update)) {
    return { ...finding, standing: 'broken', mend: failure.mend, message: `does not match the CPU: ${differences}` }
  }
  if (half && halfProducts === 0) return { ...finding, ...failure, message: 'nothing ran in 16 bits' }
  return { ...finding, standing: 'ok', message: `matches the CPU: ${differences}` }
}

export function relativeDistance(values: Float32Array, expected: Float32Array): number {
  return norm(expected.map((value, i) => value - values[i])) / norm(expected)
}

function norm(values: Float32Array): number {
  return Math.sqrt(values.reduce((sum, value) => sum + value * value, 0))
}

function throughput({ batch, stepMs }: TrialResult): number {
  return (1000 * batch) / stepMs
}

function speed(result: TrialResult): string {
  const rate = throughput(result)
  return `${perSecond(rate)} samples/s at batch ${result.batch}`
}

function scaling({ lossScale, skippedSteps }: TrialResult): string {
  return lossScale === undefined ? '' : `; loss scale ${lossScale}, skipped steps: ${skippedSteps}`
}
