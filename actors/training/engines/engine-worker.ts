import os from 'node:os'
import { parentPort, workerData } from 'node:worker_threads'
import type { DataType } from '../../../models/index.ts'
import * as ort from '../onnx-runtime.ts'
import { fromThread } from '../trainer/arenas.ts'
import { type Batch, buffersOf, type EngineReply, type EngineRequest, type EngineWorkerData, type Outcome, type Place } from './engine.ts'
import { openSession, type Session } from './session.ts'
import { StagedSession } from './staged-session.ts'

/** The engine's worker thread. It owns the ONNX Runtime sessions and runs one batch at a time. */

const init = workerData as EngineWorkerData
const port = parentPort!

// Sessions use the arenas in place where possible. ONNX Runtime rejects tensors over a SharedArrayBuffer, so such arenas are copied.
const parameterArena = fromThread(init.parameterArena)
const gradientArena = fromThread(init.gradientArena)
const total = parameterArena.view.length
const live = parameterArena.direct && !init.snapshot
/** This thread's private copy of the parameters for the current step or evaluation. It is allocated on first use. */
let copy: { values: Float32Array; feeds: Record<string, ort.Tensor> } | undefined
const liveFeeds = live ? feedsOver(parameterArena.view) : undefined
const gradients = gradientArena.direct ? gradientArena.view : new Float32Array(total)
const fetches: Record<string, ort.Tensor> = {}
for (const [i, p] of init.parameters.entries()) fetches[init.outputs.gradients[i]!] = tensor(gradients, p)
for (const [i, s] of init.states.entries()) fetches[init.outputs.states[i]!] = tensor(gradients, s)

function tensor(arena: Float32Array, { offset, size, shape }: Place): ort.Tensor {
  return new ort.Tensor('float32', arena.subarray(offset, offset + size), shape)
}

function feedsOver(arena: Float32Array): Record<string, ort.Tensor> {
  return Object.fromEntries([...init.parameters, ...init.states].map(place => [place.name, tensor(arena, place)]))
}

function copyOf(values: Float32Array): { values: Float32Array; feeds: Record<string, ort.Tensor> } {
  if (copy === undefined) {
    const own = new Float32Array(total)
    copy = { values: own, feeds: feedsOver(own) }
  }
  copy.values.set(values)
  return copy
}

const scalars = {
  [init.outputs.lossSum]: new Float32Array(1),
  [init.outputs.denominator]: new Float32Array(1),
  [init.outputs.correct]: new Float32Array(1)
}
const scalarFetches = Object.fromEntries(Object.entries(scalars).map(([name, values]) => [name, new ort.Tensor('float32', values, [])]))
const trainFetches = { ...fetches, ...scalarFetches }

try {
  // On Linux this lowers the priority of this thread only, so that the main threads, which do the networking, get a core promptly.
  os.setPriority(0, Math.min(os.constants.priority.PRIORITY_LOW, os.getPriority() + 5))
} catch {
  // Some sandboxes forbid changing the priority. Training still works, but step times vary more.
}

const train = await StagedSession.create(init.train, init)
let evaluate: Session | undefined

function inputsOf(batch: Batch): Record<string, ort.Tensor> {
  const { data, labels, samples } = init.inputs
  const inputs = {
    [data.name]: inputTensor(data.type, batch.data, batch.count, data.shape),
    [labels.name]: inputTensor(labels.type, batch.labels, batch.count, labels.shape)
  }
  if (samples !== undefined && batch.samples !== undefined) inputs[samples.name] = inputTensor(samples.type, batch.samples, batch.count, [])
  return inputs
}

/** Converts the first `count` samples of a batch to a tensor of the type that the graph expects. */
function inputTensor(type: DataType, values: Float32Array | Int32Array, count: number, each: number[]): ort.Tensor {
  const part = values.subarray(
    0,
    each.reduce((a, b) => a * b, count)
  )
  const shape = [count, ...each]
  switch (type) {
    case 'float32':
      return new ort.Tensor(type, part instanceof Float32Array ? part : Float32Array.from(part), shape)
    case 'float64':
      return new ort.Tensor(type, Float64Array.from(part), shape)
    case 'int32':
      return new ort.Tensor(type, part instanceof Int32Array ? part : Int32Array.from(part), shape)
    case 'int64':
      return new ort.Tensor(
        type,
        BigInt64Array.from(part as Int32Array, value => BigInt(Math.trunc(value))),
        shape
      )
    case 'uint8':
      return new ort.Tensor(type, Uint8Array.from(part), shape)
    default:
      throw new Error(`graph inputs of type ${type} are not supported`)
  }
}

function outcome(batch: Batch, computeMs: number): Outcome {
  return {
    lossSum: scalars[init.outputs.lossSum]![0]!,
    denominator: scalars[init.outputs.denominator]![0]!,
    correct: scalars[init.outputs.correct]![0]!,
    computeMs,
    batch
  }
}

async function answer(request: EngineRequest): Promise<Outcome> {
  const { batch } = request
  if (request.type === 'evaluate') {
    evaluate ??= await openSession(init.evaluate, init)
    const feeds = { ...copyOf(request.parameters).feeds, ...inputsOf(batch) }
    const given = Object.fromEntries(evaluate.inputNames.map(name => [name, feeds[name]!]))
    const start = performance.now()
    await evaluate.run(given, scalarFetches)
    return outcome(batch, performance.now() - start)
  }
  const { values, feeds } = liveFeeds === undefined ? copyOf(parameterArena.view) : { values: parameterArena.view, feeds: liveFeeds }
  const start = performance.now()
  let end = total
  await train.run({ ...feeds, ...inputsOf(batch) }, trainFetches, batch.count, from => {
    if (end === total) finishStates(values, batch.count)
    if (!gradientArena.direct) gradientArena.view.set(gradients.subarray(from, end), from)
    end = from
    if (from > 0) port.postMessage({ type: 'ready', id: request.id, from } satisfies EngineReply)
  })
  return outcome(batch, performance.now() - start)
}

/**
 * Completes the outputs of the first stage. It replaces the new running statistics with their changes, scaled by the loss's denominator,
 * and appends the step statistics to the gradients.
 */
function finishStates(values: Float32Array, samples: number): void {
  const [lossSum, denominator, correct] = Object.values(scalars).map(([value]) => value!) as [number, number, number]
  for (const { offset, size } of init.states) {
    for (let i = offset; i < offset + size; i++) gradients[i] = (gradients[i]! - values[i]!) * denominator
  }
  gradientArena.view.set([lossSum, denominator, correct, samples], total)
}

// Requests run one at a time and in order, because they share the buffers above.
let queue: Promise<void> = Promise.resolve()
port.on('message', (request: EngineRequest) => {
  queue = queue.then(async () => {
    let reply: EngineReply
    try {
      reply = { type: 'done', id: request.id, outcome: await answer(request) }
    } catch (error) {
      reply = { type: 'failed', id: request.id, message: error instanceof Error ? error.message : String(error) }
    }
    port.postMessage(reply, buffersOf(request.batch))
  })
})
port.postMessage({ type: 'open' } satisfies EngineReply)
