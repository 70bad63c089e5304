/**
 * gradmesh's side of step.ts. `step-run.ts MODEL THREADS BATCH LR` trains a zoo model on one fixed batch. For each line of its input, it
 * takes one step and prints a line of JSON.
 */
import { createInterface } from 'node:readline'
import { createRng } from '../common/index.ts'
import { buildModel, initialise, modelInput, trainingGraph } from '../models/index.ts'
import { operatorLibrary } from '../native/index.ts'
import { createArenas, TAIL } from '../training/engines/arenas.ts'
import { channelBlockSize } from '../training/engines/channel-block.ts'
import type { GraphBatch } from '../training/engines/onnx-runner.ts'
import { startThread } from '../training/engines/onnx-thread.ts'
import { createOptimizer } from '../training/optimizers/index.ts'

const [name = 'lenet', ...numbers] = process.argv.slice(2)
const [threads = 1, count = 64, rate = 0.001] = numbers.map(Number)
const block = await channelBlockSize('cpu')
const input = modelInput(name)
const graph = trainingGraph(buildModel(name, input), { block, cpu: { threads, nativeOperators: operatorLibrary() !== undefined } })
const optimizer = createOptimizer({ name: 'sgd', form: 'pytorch', momentum: 0.9 }, graph.layout)
const arenas = createArenas({ parameters: graph.layout.total, statistics: graph.state.total, optimizer: optimizer.stateFloats })
initialise(graph.layout, 1, arenas.parameters)
initialise(graph.state, 1, arenas.parameters.subarray(graph.layout.total))
const engine = await startThread({ graph, provider: 'cpu', threads, parameters: arenas.parameters, gradients: arenas.gradients })

const rng = createRng(1)
const sized = (shape: number[]) => shape.reduce((a, b) => a * b, count)
const text = graph.inputs.labels.shape.length > 0
const pick = () => rng.int(input.classes)
const { data, labels, samples } = graph.inputs
const feeds: GraphBatch['feeds'] = {
  [data.name]: {
    data: Float32Array.from({ length: sized(data.shape) }, () => (text ? pick() : rng.float())),
    shape: [count, ...data.shape]
  },
  [labels.name]: { data: Int32Array.from({ length: sized(labels.shape) }, pick), shape: [count, ...labels.shape] },
  ...(samples && { [samples.name]: { data: Int32Array.from({ length: count }, (_, i) => i), shape: [count] } })
}

for await (const _ of createInterface(process.stdin)) {
  // The engine takes over the buffers, so each step gets a copy, as it would from the loader.
  const batch = { count, feeds: structuredClone(feeds) }
  const start = performance.now()
  const usage = process.cpuUsage()
  const outcome = await engine.forwardBackward(batch)
  const end = graph.layout.total + graph.state.total
  const [lossSum, denominator] = arenas.gradients.subarray(end, end + TAIL)
  optimizer.apply({
    parameters: arenas.parameters,
    gradients: arenas.gradients,
    state: arenas.optimizer,
    rate,
    scale: 1 / denominator!
  })
  for (let k = graph.layout.total; k < end; k++) arenas.parameters[k]! += arenas.gradients[k]! / denominator!
  const step = performance.now() - start
  const { user, system } = process.cpuUsage(usage)
  const memory = process.resourceUsage().maxRSS * 1024
  console.log(JSON.stringify({ step, cpu: (user + system) / 1000, run: outcome.computeMs, memory, loss: lossSum! / denominator! }))
}
await engine.close()
