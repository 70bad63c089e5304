// The part of `mesh doctor --gpu` that trains on all GPUs of a machine or of a mesh at once, with real jobs.
//
// With `--json`, each check has its figures under `together`, beside `engine` and `gpus`. `together` has `lossError` and `gradientError`.
// `scaling` has `batch`, `samplesPerSecond`, `samplesPerSecondOnOne`, `speedUp`, `computeMs`, `exchangeMs` and `dataWaitMs`. `exchange`
// leaves out copies to the host, and has `gradientBytes` and `bytesPerSecond`. `ddp` and `mesh ddp` have `samplesPerSecond` and `ratio`,
// which is gradmesh's speed divided by that of DDP, whose NCCL is not encrypted. The checks of scripts, and `mesh shard`, have
// `updateError`. `mesh speed` has `nodes`, `samplesPerSecond`, `computeMs` and `exchangeMs`. `mesh recovery` has `updateError`,
// `generations`, `exchange` and `channels`. `mesh memory` and `mesh host` have `peakBytes`, `ddpPeakBytes`, `hostBytes` and `stateBytes`.
import { join } from 'node:path'
import { bytes, counted, percent, perSecond } from '../../common/text/index.ts'
import type { JobSpec, NodeService } from '../../node/service-types.ts'
import { OWN_DATA, PYTORCH_ENGINE } from '../../training/names/pytorch.ts'
import { SCRIPT_KIND } from '../../training/torchrun/types.ts'
import type { Finding } from './finding.ts'
import {
  attempt,
  BENCHMARK_FILE,
  type Bench,
  type FinishedJob,
  onBench,
  optimizerStateOf,
  printedSpeed,
  runJob,
  type Speed,
  speedOf
} from './gpu-jobs.ts'
import { checkRecovery } from './gpu-recovery.ts'
import { checkScript, checkScripts } from './gpu-scripts.ts'
import { REPORT, relativeDistance, TOLERANCES } from './gpu-training.ts'

const COMPARED_STEPS = 3
const COMPARED_BATCH = 4
/** A timed job reports this many times, and the first two reports are its warm-up. */
const REPORTS = 6

/** What is timed: a model of the zoo, a function of python/gradmesh_engine/tools/benchmark.py, and the samples of each GPU in a step. */
export interface TimedWork {
  onnx: { model: string; batch: number }
  pytorch: { builder: string; batch: number }
  stepsPerReport: number
  /** The width of the model whose memory is measured. */
  width?: number
}

const TIMED: TimedWork = { onnx: { model: 'resnet18', batch: 256 }, pytorch: { builder: 'large', batch: 32 }, stepsPerReport: 10 }

type Workload = Pick<JobSpec, 'model' | 'data' | 'engine'>

/** One engine's jobs. The model that is compared has no batch normalization, whose statistics would depend on the number of trainers. */
interface EngineJobs {
  engine: string
  gpus: number
  compared: Workload
  timed: Workload & { batch: number }
  /** The timed model's name in the report. */
  label: string
}

/**
 * Compares a job on all GPUs with one on the CPU, and times it on one GPU and on all, with each engine that can use them.
 *
 * @param node - a node with all of this machine's GPUs, a CPU slot and no other jobs
 */
export function checkGpusTogether(
  node: NodeService,
  { hasPython, signal }: { hasPython: boolean; signal: AbortSignal },
  { onnx, pytorch, stepsPerReport }: TimedWork = TIMED
): AsyncGenerator<Finding> {
  return onBench({ node, signal, stepsPerReport }, async function* (bench) {
    const gpus = (await node.status({ signal })).devices.filter(({ kind, providers }) => kind === 'gpu' && providers.length > 0)
    const withCuda = gpus.filter(({ providers }) => providers.includes('cuda')).length
    // A single GPU has already been checked with this engine.
    if (withCuda > 1) {
      const compared = { model: 'gpt-nano', data: 'fables?test=1' }
      // So few images are kept in memory. A core would draw new ones more slowly than a GPU trains on them.
      const timed = { ...onnx, data: `shapes32?train=${onnx.batch * withCuda * stepsPerReport}&test=1` }
      yield* checkEngine(bench, { engine: 'onnx', gpus: withCuda, compared, timed, label: onnx.model })
    }
    if (!hasPython) return
    if (gpus.length === 0) {
      const mend = 'install a build of PyTorch with CUDA or ROCm; mesh join --python says why it cannot use a GPU'
      return yield { check: 'device pytorch', standing: 'broken', message: 'PyTorch has no GPU to train on', mend }
    }
    yield {
      check: 'device pytorch',
      standing: 'ok',
      message: `PyTorch jobs get ${gpus.map(({ id, name }) => `${id} (${name})`).join(', ')}`
    }
    const jobs = { compared: built(bench, 'small'), timed: { ...built(bench, pytorch.builder), batch: pytorch.batch } }
    const own = yield* checkEngine(bench, { engine: PYTORCH_ENGINE, gpus: gpus.length, ...jobs, label: 'a transformer' })
    if (own === undefined) return
    yield await attempt('ddp', 'lacks', () => compareWithDdp(bench, pytorch, gpus.length, own))
    yield* checkScripts(bench, gpus.length)
  })
}

/** Trains a script on all GPUs of a mesh, whole and sharded, and compares speed and memory with DistributedDataParallel. */
export function checkMeshGpus(node: NodeService, signal: AbortSignal, { pytorch, stepsPerReport, width } = TIMED): AsyncGenerator<Finding> {
  return onBench({ node, signal, stepsPerReport }, async function* (bench) {
    const members = (await node.status({ signal })).members.filter(({ state }) => state === 'alive')
    const counts = members.map(({ devices }) => devices.filter(({ kind, providers }) => kind === 'gpu' && providers.length > 0).length)
    const [gpus, nodes] = [counts.reduce((a, b) => a + b, 0), counts.filter(count => count > 0).length]
    if (nodes < 2) {
      const message = `this needs two nodes with GPUs, but the mesh has ${nodes}`
      return yield { check: 'mesh gpus', standing: 'broken', message, mend: 'add nodes with mesh join --python, or omit --mesh' }
    }
    yield { check: 'mesh gpus', standing: 'ok', message: `${nodes} nodes have ${gpus} GPUs` }
    const script = await checkScript(bench, { check: 'mesh script', subject: 'an attached script', kind: 'loop', gpus })
    yield script
    if (script.together === undefined) return
    const sharded = { check: 'mesh shard', subject: `--shard ${gpus}`, kind: 'loop', gpus, split: { shard: gpus } } as const
    const mend = 'start all nodes with --trusted-network INTERFACE, if that network needs no encryption'
    yield script.details?.some(line => /through \w+ on the trusted network/.test(line))
      ? await checkScript(bench, sharded)
      : { check: sharded.check, standing: 'lacks', message: 'NCCL does not connect the nodes, so no shard can span them', mend }
    let own: Speed | undefined
    yield await attempt('mesh speed', 'broken', async () => {
      const job = await timeJob(bench, { ...built(bench, pytorch.builder), batch: pytorch.batch }, gpus)
      const { samplesPerSecond, computeMs, exchangeMs } = job
      const message = `${gpus} GPUs train ${rate(job)}; a step computes for ${ms(computeMs)} and then waits ${ms(exchangeMs)} for its sum`
      own = job
      return { standing: 'ok', message, together: { engine: PYTORCH_ENGINE, gpus, nodes, samplesPerSecond, computeMs, exchangeMs } }
    })
    const speed = own
    if (speed !== undefined) yield await attempt('mesh ddp', 'lacks', () => compareWithDdp(bench, pytorch, gpus, speed, nodes))
    yield* checkRecovery(bench, gpus, width)
  })
}

function built({ project }: Bench, builder: string): Workload {
  return { model: `${join(project, BENCHMARK_FILE)}:${builder}`, data: OWN_DATA, engine: PYTORCH_ENGINE }
}

async function timeJob({ node, signal, stepsPerReport }: Bench, work: Workload & Partial<JobSpec>, trainers: number) {
  const steps = REPORTS * stepsPerReport
  const length = { steps, logEvery: stepsPerReport, checkpointEvery: steps, evaluateEvery: steps }
  const job = await runJob(node, { ...specOf('gpu', trainers), ...length, ...work }, signal)
  return { ...job, ...speedOf(job, 2 * stepsPerReport) }
}

/** Returns the speed on all GPUs, unless a job has failed. */
async function* checkEngine(bench: Bench, jobs: EngineJobs): AsyncGenerator<Finding, Speed | undefined> {
  const { engine, gpus, timed, label } = jobs
  const compared = await attempt(`together ${engine}`, 'broken', () => compareWithCpu(bench, jobs))
  yield compared
  // A job without measurements has failed, and the next ones would fail in the same way.
  if (compared.together === undefined) return undefined
  let all: (Speed & FinishedJob) | undefined
  const time = (trainers: number, settings: Partial<JobSpec> = {}) => timeJob(bench, { ...timed, ...settings }, trainers)
  yield await attempt(`scaling ${engine}`, 'broken', async () => {
    const one = await time(1)
    all = gpus === 1 ? one : await time(gpus)
    const speedUp = all.samplesPerSecond / one.samplesPerSecond
    const scaled = gpus === 1 ? '' : `, and ${rate(all)} on ${gpus}: ${speedUp.toFixed(2)} times as fast`
    const { samplesPerSecond, computeMs, exchangeMs, dataWaitMs } = all
    const exchange = gpus === 1 ? '' : ` and ${ms(exchangeMs)} for the sum of the gradients`
    const figures = { samplesPerSecond, samplesPerSecondOnOne: one.samplesPerSecond, speedUp, computeMs, exchangeMs, dataWaitMs }
    return {
      standing: 'ok',
      message: `${label} at ${timed.batch} samples per GPU: ${rate(one)} on one GPU${scaled}`,
      details: [`a step computes for ${ms(computeMs)} and waits ${ms(dataWaitMs)} for data${exchange}`],
      together: { engine, gpus, batch: timed.batch, ...figures }
    }
  })
  const overlapped = all
  if (gpus === 1 || overlapped?.parameters === undefined) return all
  const gradientBytes = 4 * overlapped.parameters
  yield await attempt(`exchange ${engine}`, 'broken', async () => {
    // PyTorch's buckets hide most of the sum behind the backward pass.
    const { exchangeMs, log } = engine === PYTORCH_ENGINE ? await time(gpus, { strategyOptions: { stages: 1 } }) : overlapped
    const bytesPerSecond = (1000 * gradientBytes) / exchangeMs
    const message = `${gpus} GPUs sum ${bytes(gradientBytes)} of gradients in ${ms(exchangeMs)}, which is ${bytes(bytesPerSecond)}/s`
    return { standing: 'ok', message, details: log, together: { engine, gpus, gradientBytes, bytesPerSecond } }
  })
  return all
}

/** The optimizer's momentum is a sum of the steps' gradients, so it differs if any GPU's part is wrong or missing. */
async function compareWithCpu({ node, signal, folder }: Bench, { engine, gpus, compared }: EngineJobs): Promise<Omit<Finding, 'check'>> {
  const train = async (device: string, trainers: number) => {
    const length = { globalBatch: COMPARED_BATCH * gpus, steps: COMPARED_STEPS, logEvery: 1 }
    const job = await runJob(node, { ...specOf(device, trainers), ...compared, ...length }, signal)
    const losses = new Map(job.metrics.map(({ step, loss }) => [step, loss]))
    return { log: job.log, losses, momentum: await optimizerStateOf(node, job, folder) }
  }
  const [cpu, gpu] = [await train('cpu', 1), await train('gpu', gpus)]
  const lossError = Math.max(...[...cpu.losses].map(([step, loss]) => Math.abs((gpu.losses.get(step) ?? Number.NaN) / loss - 1)))
  const gradientError = relativeDistance(gpu.momentum, cpu.momentum)
  const { loss, update } = TOLERANCES.fp32
  const differences =
    `losses differ by ${percent(lossError)} (limit ${percent(loss, 0)}) ` +
    `and the summed gradients by ${percent(gradientError)} (limit ${percent(update, 0)})`
  const finding = { details: gpu.log, together: { engine, gpus, lossError, gradientError } }
  const job = `a job on ${counted(gpus, 'GPU')}`
  // A NaN fails these comparisons too.
  if (lossError <= loss && gradientError <= update) return { ...finding, standing: 'ok', message: `${job} matches the CPU: ${differences}` }
  return { ...finding, standing: 'broken', message: `${job} does not match the CPU: ${differences}`, mend: REPORT }
}

async function compareWithDdp(
  { node, signal, project, stepsPerReport }: Bench,
  { builder, batch }: TimedWork['pytorch'],
  gpus: number,
  own: Speed,
  nodes = 1
): Promise<Omit<Finding, 'check'>> {
  const args = [builder, batch, 2 * stepsPerReport, REPORTS * stepsPerReport].map(String)
  const layout = { nprocPerNode: nodes === 1 ? gpus : 'auto', nnodes: { min: nodes, max: nodes }, where: { device: 'gpu' } }
  const spec = { kind: SCRIPT_KIND, project, script: BENCHMARK_FILE, args, ...layout }
  const { log } = await runJob(node, spec as never, signal)
  const { samplesPerSecond, setting } = printedSpeed(log)
  const ratio = own.samplesPerSecond / samplesPerSecond
  return {
    standing: 'ok',
    message: `DistributedDataParallel trains the same at ${rate({ samplesPerSecond })} ${setting}; gradmesh has ${percent(ratio, 0)} of that`,
    together: { engine: PYTORCH_ENGINE, gpus, samplesPerSecond, ratio }
  }
}

function specOf(device: string, trainers: number) {
  const update = { lr: 0.002, optimizer: { name: 'sgd', momentum: 0.9 }, schedule: { policy: 'fixed' } } as const
  return {
    ...update,
    strategy: 'allreduce',
    trainers,
    where: { device },
    epochs: 1000,
    seed: 0,
    onSplit: 'wait',
    wait: false,
    scaleLr: false
  } as const
}

function rate({ samplesPerSecond }: Pick<Speed, 'samplesPerSecond'>): string {
  return `${perSecond(samplesPerSecond)} samples/s`
}

function ms(milliseconds: number): string {
  return `${milliseconds.toFixed(1)} ms`
}
