// Counts what a training step asks of a GPU. It runs in a process with a stand-in device.
//
// Synchronizations are the calls after which the host has waited for the device, two for each graph that a step runs. Launches are the
// kernels of ONNX Runtime and the calls that start work in cuDNN and cuBLAS, without copies and fills. The written bytes are the outputs of
// all operators but reshapes. The memory is the peak of all allocations, without CUDA's context and cuDNN's workspaces.
import { mkdtempSync, readdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import {
  buildModel,
  type Graph,
  type GraphInput,
  layers,
  modelInput,
  type TrainingGraph,
  type TrainingOptions,
  trainingGraph
} from '../../models/index.ts'
import { createArenas } from '../../training/engines/arenas.ts'
import { DeviceRunner } from '../../training/engines/device/runner.ts'
import type { GraphBatch } from '../../training/engines/onnx-runner.ts'
import { type Placement, type ProfileEvent, placementOf } from '../../training/engines/profile.ts'
import { createOptimizer, type OptimizerSpec } from '../../training/optimizers/index.ts'
import { type Counts, ownCounts, subtract } from './stand-in.ts'

/** A model with the widths of GPT-2 small, 1,024 positions and an untied head. */
interface Transformer {
  blocks: number
  vocabulary: number
  /** The ratio for the attention weights. */
  dropout?: number
}

export interface StepCase extends Pick<TrainingOptions, 'precision'> {
  /** The name of a zoo model, or a transformer. */
  model: string | Transformer
  /** The number of samples in each micro-batch. */
  microBatches: number[]
  optimizer: OptimizerSpec
  /** Whether the step checks its gradients for an overflow, as a trainer does in fp16. @default false */
  checksOverflow?: boolean
}

export interface StepCounts extends Counts, Pick<Placement, 'fallbacks'> {
  /** The size of the serialized training graph. */
  graphBytes: number
  /** The launches before the update. */
  passLaunches: number
  /** The sizes of the outputs of all operators of one micro-batch, except those that only give their input another shape. */
  bytesWritten: number
}

const VIEWS = ['Reshape', 'Flatten', 'Squeeze', 'Unsqueeze']
const ELEMENT_BYTES: Record<string, number> = { float: 4, float16: 2, bfloat16: 2, int32: 4, int64: 8, uint32: 4, bool: 1 }

/** Returns the counts of the third step, when all sessions exist and the state is on the device. */
async function countStep({ model, microBatches, optimizer: spec, precision, checksOverflow }: StepCase): Promise<StepCounts> {
  const forward = typeof model === 'string' ? buildModel(model, modelInput(model)) : gpt2(model)
  const graph = trainingGraph(forward, { portable: true, cuda: true, precision })
  const { layout, state } = graph
  const arenas = createArenas({ parameters: layout.total, statistics: state.total, optimizer: createOptimizer(spec, layout).stateFloats })
  const folder = mkdtempSync('profiles-')
  const settings = { provider: 'cuda', threads: 1, profile: join(folder, 'session') }
  const runner = new DeviceRunner({ ...arenas, ...settings, graph, optimizer: { spec, state: arenas.optimizer } })
  const step = async (rate: number) => {
    const before = ownCounts()
    for (const [index, count] of microBatches.entries()) {
      const lossScale = checksOverflow ? 1024 : undefined
      await runner.forwardBackward(batchOf(graph, count), {
        keepGradients: true,
        microBatch: { index, count: microBatches.length },
        lossScale
      })
    }
    const passLaunches = subtract(ownCounts(), before).launches
    await runner.resident!.update({ rate, denominator: 8, gradients: 'device', half: false })
    return { ...subtract(ownCounts(), before), passLaunches }
  }
  await step(0.01)
  await step(0.02)
  const counts = await step(0.03)
  await runner.close()
  const events = operatorsOfPass(folder)
  return { ...counts, graphBytes: graph.train.length, bytesWritten: bytesWritten(events), fallbacks: placementOf(events).fallbacks }
}

function batchOf({ inputs: { data, labels, samples } }: TrainingGraph, count: number): GraphBatch {
  const zeros = ({ name, shape }: Pick<GraphInput, 'name' | 'shape'>) =>
    [name, { data: new Float32Array(shape.reduce((a, b) => a * b, count)), shape: [count, ...shape] }] as const
  return { count, feeds: Object.fromEntries([data, labels, ...(samples ? [{ ...samples, shape: [] }] : [])].map(zeros)) }
}

/** Returns the operators of the training graph, whose session is the second one that a runner opens. */
function operatorsOfPass(folder: string): ProfileEvent[] {
  const [, file] = readdirSync(folder).sort(new Intl.Collator('en', { numeric: true }).compare)
  const events: (ProfileEvent & { name: string })[] = JSON.parse(readFileSync(join(folder, file), 'utf8'))
  const operators = events.filter(({ args }) => args?.provider !== undefined)
  return [...new Map(operators.map(event => [event.name, event])).values()]
}

function bytesWritten(events: ProfileEvent[]): number {
  const outputs = events.flatMap(({ args = {} }) => (VIEWS.includes(args.op_name!) ? [] : args.output_type_shape!.flatMap(Object.entries)))
  return outputs.reduce((sum, [type, shape]) => sum + shape.reduce((a: number, b: number) => a * b, ELEMENT_BYTES[type]), 0)
}

/** Returns the counts of several cases, which share a process to save its startup time. */
export async function countSteps(cases: StepCase[]): Promise<StepCounts[]> {
  const counts = []
  for (const one of cases) counts.push(await countStep(one))
  return counts
}

function gpt2({ blocks, vocabulary, dropout }: Transformer): Graph {
  const size = 768
  const b = layers('gpt-2', [1024]).layer('embedding', 'tokens', { vocabulary, size }).layer('positionalEmbedding', 'positions', {})
  for (let i = 0; i < blocks; i++) {
    const input = b.last
    b.layerNorm(`${i}.norm1`, {})
      .layer('selfAttention', `${i}.attention`, { heads: 12, dropout })
      .add(`${i}.sum1`, { inputs: [input, `${i}.attention`] })
      .layerNorm(`${i}.norm2`, {})
      .innerProduct(`${i}.wide`, { outputs: 4 * size, axis: 2, activation: 'gelu' })
      .innerProduct(`${i}.narrow`, { outputs: size, axis: 2 })
      .add(`${i}.sum2`, { inputs: [`${i}.sum1`, `${i}.narrow`] })
  }
  return b.layerNorm('norm', {}).innerProduct('head', { outputs: vocabulary, axis: 2, bias: false }).build('logits')
}
