import { resolve } from 'node:path'
import { z } from 'zod'
import { InvalidParametersError, MAX_TRAINERS } from '../../common/index.ts'
import { loadPlugins } from '../../training/plugins/index.ts'
import {
  checkBackupWorkers,
  isPowerSgd,
  parseChurn,
  parseDelay,
  parseNetwork,
  readChurnTrace,
  readDelayTrace,
  readLinks,
  strategyNamed
} from '../simulator/index.ts'
import { planAssumptions } from './assumptions.ts'
import type { PlannedStrategy } from './communication-profile.ts'
import { type GpuNodes, planGpuNodes } from './gpu-nodes.ts'
import { type PlannedModel, plannedModel } from './models.ts'
import { type PlanRow, plan } from './plan.ts'
import { plannedMatrices } from './shapes.ts'
import { type PlannedSplit, planSplit } from './split.ts'

/** The cluster and the model to simulate. The settings and their defaults are those of `mesh simulate`. */
export interface SimulationSettings {
  /** A known model, such as `resnet50`. Without it, `parameters`, `batch` and `stepMs` are required. */
  model?: string
  parameters?: number
  /** Samples per step on each trainer. */
  batch?: number
  /** The compute time per step, without communication. */
  stepMs?: number
  trainers?: number[]
  /** Names such as `10gbe`, or a latency and a bandwidth such as `0.15ms/10gbps`. */
  networks?: string[]
  strategies?: (string | { strategy: string; options?: PlannedStrategy['options']; label?: string })[]
  /** A delay model, such as `straggler:5`. */
  delay?: string
  /** A churn model, such as `mtbf:600000,30000`. */
  churn?: string
  /** The number of steps between checkpoints. */
  checkpointEvery?: number
  /** A CSV file of links that differ from the network. */
  links?: string
  /** The speed at which a trainer sums gradients, in GB/s. */
  arithmetic?: number
  /** The number of trainers on each node, which then sum their gradients on their GPUs. `strategies` defaults to `allreduce` alone. */
  gpusPerNode?: number
  /** With `gpusPerNode`, whether NCCL connects the GPUs of different nodes. */
  trustedNetwork?: boolean
  /** Splits the model over this many GPUs of each node. `batch` is then that of a replica, and `stepMs` its time on one device. */
  shard?: number
  /** Cuts the model into this many stages on separate nodes. `batch` and `stepMs` are as with `shard`. */
  pipeline?: number
  /** With `pipeline`, the number of values of one sample that cross a cut. */
  activations?: number
  /** With `gpusPerNode` or `shard`, the speed at which a GPU sends to another GPU of its node, in GB/s. */
  gpuLink?: number
  /** With `gpusPerNode`, `shard` or `pipeline`, the speed of a copy between a GPU and the host, in GB/s. */
  hostLink?: number
  seed?: number
}

export interface SimulateOptions {
  /** The base of relative paths in the settings. @default the working directory */
  cwd?: string
  /** Called after each row, with the number of rows that are done and their total. */
  onProgress?(progress: { row: PlanRow; done: number; total: number }): void
  signal?: AbortSignal
}

export interface Prediction {
  /** Names the model and the delay model. */
  title: string
  /** One row for each strategy, network and number of trainers. */
  rows: PlanRow[]
  /** The assumptions behind the rows, as sentences. */
  assumptions: string[]
}

/** The default speeds are those of PCIe 4.0 in a server whose GPUs all send at once. */
const PCIE = { gpuLink: 15, hostLink: 12 }

const strategySchema = z.strictObject({
  strategy: z.string(),
  options: z.record(z.string(), z.union([z.string(), z.number(), z.boolean()])).default({}),
  label: z.string().optional()
})

const settingsSchema = z.strictObject({
  model: z.string().optional(),
  parameters: z.int().positive().optional(),
  batch: z.int().positive().optional(),
  stepMs: z.number().positive().optional(),
  trainers: z.array(z.int().min(1).max(MAX_TRAINERS)).min(1).default([8, 16, 32, 64]),
  networks: z.array(z.string()).min(1).default(['10gbe']),
  strategies: z
    .array(z.preprocess(entry => (typeof entry === 'string' ? { strategy: entry } : entry), strategySchema))
    .min(1)
    .optional(),
  delay: z.string().default('constant'),
  churn: z.string().optional(),
  checkpointEvery: z.int().positive().default(100),
  links: z.string().optional(),
  arithmetic: z.number().positive().default(8),
  gpusPerNode: z.int().min(1).max(MAX_TRAINERS).optional(),
  shard: z.int().min(2).max(MAX_TRAINERS).optional(),
  pipeline: z.int().min(2).max(MAX_TRAINERS).optional(),
  activations: z.int().positive().optional(),
  trustedNetwork: z.boolean().optional(),
  gpuLink: z.number().positive().optional(),
  hostLink: z.number().positive().optional(),
  seed: z.int().min(0).default(1)
})

/**
 * Predicts the throughput, scaling efficiency and network traffic of strategies on a cluster, without computing gradients.
 *
 * @throws InvalidParametersError before the first row if a setting is invalid; AbortedError
 */
export async function simulate(given: SimulationSettings, options: SimulateOptions = {}): Promise<Prediction> {
  const { cwd = '.', onProgress, signal = new AbortController().signal } = options
  const { data: settings, error } = settingsSchema.safeParse(given)
  if (settings === undefined) {
    const { path, message } = error.issues[0]
    throw new InvalidParametersError(`invalid simulation ${path.length > 0 ? `setting ${path.join('.')}` : 'settings'}: ${message}`)
  }
  if (settings.trustedNetwork && settings.gpusPerNode === undefined) {
    throw new InvalidParametersError('--trusted-network applies only to --gpus-per-node; add that flag')
  }
  const split = splitOf(settings)
  const gpus = split === undefined ? gpuNodesOf(settings) : undefined
  if (split !== undefined && given.trainers === undefined) settings.trainers = [1, 2, 4, 8].map(replicas => replicas * split.count)
  const choices =
    settings.strategies ?? ['allreduce', ...(gpus || split ? [] : ['gossip'])].map(strategy => strategySchema.parse({ strategy }))
  const strategies = choices.map(({ strategy: name, options, label = name }) => ({ name, options, label }))
  for (const choice of choices) loadPlugins(choice, cwd)
  for (const { name, options } of strategies) checkBackupWorkers(name, options, Math.min(...settings.trainers))
  const planned = modelOf(settings, strategies)
  const networks = settings.networks.map(parseNetwork)
  const delay = parseDelay(settings.delay)
  const churn = settings.churn === undefined ? undefined : parseChurn(settings.churn)
  const delayTrace = delay.model === 'trace' ? await readDelayTrace(resolve(cwd, delay.file), { signal }) : undefined
  const links = settings.links === undefined ? undefined : await readLinks(resolve(cwd, settings.links), { signal })
  const init = {
    ...settings,
    model: delayTrace === undefined ? planned : { ...planned, stepMs: delayTrace.mean, source: 'the mean of the delay trace' },
    strategies,
    networks: networks.map(network => ({ ...network, links })),
    delay,
    delayTrace,
    churn: churn !== undefined && 'file' in churn ? await readChurnTrace(resolve(cwd, churn.file), { signal }) : churn
  }
  let done = 0
  const total = strategies.length * networks.length * settings.trainers.length
  const running = { ...init, signal, onRow: (row: PlanRow) => onProgress?.({ row, done: ++done, total }) }
  const rows = await (split ? planSplit(running, split) : gpus ? planGpuNodes(running, gpus) : plan(running))
  return { title: `${planned.name}, simulated (${settings.delay})`, rows, assumptions: planAssumptions(init, settings.delay, gpus, split) }
}

function splitOf({ shard, pipeline, gpusPerNode, activations, gpuLink, hostLink }: SimulationSettings): PlannedSplit | undefined {
  if ([shard, pipeline, gpusPerNode].filter(value => value !== undefined).length > 1) {
    throw new InvalidParametersError('give only one of --shard, --pipeline and --gpus-per-node')
  }
  if (pipeline === undefined && activations !== undefined) {
    throw new InvalidParametersError('--activations applies only to --pipeline; add that flag')
  }
  if (pipeline !== undefined && gpuLink !== undefined) {
    throw new InvalidParametersError('--gpu-link does not apply to --pipeline, whose stages are on separate nodes; omit it')
  }
  const count = shard ?? pipeline
  if (count === undefined) return undefined
  return { split: shard === undefined ? 'pipeline' : 'shard', count, gpuLink: gpuLink ?? PCIE.gpuLink, hostLink: hostLink ?? PCIE.hostLink }
}

function gpuNodesOf({ gpusPerNode, trustedNetwork, gpuLink, hostLink }: SimulationSettings): GpuNodes | undefined {
  if (gpusPerNode !== undefined)
    return { gpusPerNode, trustedNetwork, gpuLink: gpuLink ?? PCIE.gpuLink, hostLink: hostLink ?? PCIE.hostLink }
  if ((gpuLink ?? hostLink) === undefined) return undefined
  throw new InvalidParametersError(`${gpuLink === undefined ? '--host-link' : '--gpu-link'} applies only to --gpus-per-node; add that flag`)
}

/** @throws InvalidParametersError if the settings do not describe a model that the strategies can be simulated with */
export function modelOf(settings: SimulationSettings, strategies: readonly PlannedStrategy[]): PlannedModel {
  const { model, parameters, batch, stepMs } = settings
  if (model === undefined && (parameters === undefined || batch === undefined || stepMs === undefined)) {
    throw new InvalidParametersError('--model is missing, for example --model resnet50; or give --parameters, --batch and --step-ms')
  }
  const known = model === undefined ? undefined : plannedModel(model)
  const activations = settings.activations ?? known?.activations
  const factored = strategies.find(({ name, options }) => isPowerSgd(options['codec']) || strategyNamed(name).needsShapes)
  if (factored !== undefined && (known === undefined || (parameters ?? known.parameters) !== known.parameters)) {
    throw new InvalidParametersError(
      `${factored.label} needs the shapes of the model's matrices, which --parameters does not provide; give --model without --parameters`
    )
  }
  return {
    name: known?.name ?? 'the model',
    parameters: parameters ?? known!.parameters,
    batch: batch ?? known!.batch,
    stepMs: stepMs ?? known!.stepMs,
    ...(known?.embedding !== undefined && parameters === undefined && { embedding: known.embedding }),
    ...(activations !== undefined && { activations }),
    ...(factored === undefined ? {} : { matrices: plannedMatrices(known!.name) }),
    source:
      stepMs !== undefined
        ? 'given'
        : batch !== undefined && batch !== known!.batch
          ? `${known!.source}; for its batch of ${known!.batch}`
          : known!.source
  }
}
