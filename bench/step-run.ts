/**
 * One run of step.ts. `step-run.ts MODEL THREADS BATCH STEPS WARM_UP LR` trains a zoo model on one fixed batch and prints a JSON line.
 */

import { channelBlockSize } from '../actors/training/engines/channel-block.ts'
import type { GraphBatch } from '../actors/training/engines/onnx-runner.ts'
import { startThread } from '../actors/training/engines/onnx-thread.ts'
import { createOptimizer } from '../actors/training/optimizers/index.ts'
import { createArenas, TAIL } from '../actors/training/trainer/arenas.ts'
import { createRng } from '../common/index.ts'
import { buildModel, initialise, modelInput, trainingGraph } from '../models/index.ts'
import { operatorLibrary } from '../native/index.ts'

const [name = 'lenet', ...numbers] = process.argv.slice(2)
const [threads = 1, count = 64, steps = 40, warmUp = 10, rate = 0.001] = numbers.map(Number)
const block = await channelBlockSize('cpu')
const began = performance.now()
const input = modelInput(name)
const graph = trainingGraph(buildModel(name, input), { block, cpu: { threads, nativeOperators: operatorLibrary() !== undefined } })
const build = performance.now() - began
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

const times = { step: [] as number[], run: [] as number[], update: [] as number[], cpu: [] as number[] }
const losses: number[] = []
for (let i = 0; i < warmUp + steps; i++) {
  // The engine takes over the buffers, so each step gets a copy, as it would from the loader.
  const batch = { count, feeds: structuredClone(feeds) }
  const start = performance.now()
  const usage = process.cpuUsage()
  const outcome = await engine.forwardBackward(batch)
  const end = graph.layout.total + graph.state.total
  const [lossSum, denominator] = arenas.gradients.subarray(end, end + TAIL)
  const applied = performance.now()
  optimizer.apply({
    parameters: arenas.parameters,
    gradients: arenas.gradients,
    state: arenas.optimizer,
    rate,
    scale: 1 / denominator!
  })
  for (let k = graph.layout.total; k < end; k++) arenas.parameters[k]! += arenas.gradients[k]! / denominator!
  const now = performance.now()
  const { user, system } = process.cpuUsage(usage)
  losses.push(lossSum! / denominator!)
  if (i < warmUp) continue
  times.step.push(now - start)
  times.cpu.push((user + system) / 1000)
  times.run.push(outcome.computeMs)
  times.update.push(now - applied)
}
await engine.close()
const median = (all: number[]) => all.toSorted((a, b) => a - b)[Math.floor(all.length / 2)]
console.log(
  JSON.stringify({
    step: median(times.step),
    least: Math.min(...times.step),
    leastCpu: Math.min(...times.cpu),
    run: median(times.run),
    update: median(times.update),
    build,
    memory: process.resourceUsage().maxRSS * 1024,
    first: losses[0],
    last: losses.at(-1)
  })
)
