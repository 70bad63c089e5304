import pLimit from 'p-limit'
import type { Tensor } from '../../../datasets/index.ts'
import type { DataType, TrainingGraph } from '../../../models/index.ts'
import * as ort from '../onnx-runtime.ts'
import { type PlacedTensor, tensorsOf } from '../trainer/arenas.ts'
import type { Outcome } from './engine.ts'
import { openSession, type Session, type Tensors } from './session.ts'
import { StagedSession } from './staged-session.ts'

/** A batch with the names and shapes of the training graph's inputs. The runner converts the element types. */
export interface GraphBatch {
  count: number
  feeds: Record<string, Tensor>
}

/** Runs a training graph on a pair of arenas, one batch at a time. The methods have the contracts of those of `Engine`. */
export interface GraphRunner {
  forwardBackward(batch: GraphBatch, options?: { onReady?(from: number): void }): Promise<Outcome>
  forward(batch: GraphBatch, parameters: Float32Array): Promise<Outcome>
  close(): Promise<void>
}

/** See `EngineContext` and `EngineArenas`. */
export interface RunnerInit<Arena = Float32Array> {
  graph: TrainingGraph
  provider: string
  threads: number
  volatile?: boolean
  parameters: Arena
  gradients: Arena
}

/** Opens the ONNX Runtime sessions of a training graph on the calling thread, which each computation blocks. */
export async function openRunner(init: RunnerInit): Promise<GraphRunner> {
  const { inputs, outputs, layout, state, stages = [{ graph: init.graph.train, from: 0 }] } = init.graph
  const total = init.parameters.length
  const places = tensorsOf({ layout, statistics: state })
  const tensor = (arena: Float32Array, { offset, size, shape }: PlacedTensor) =>
    new ort.Tensor('float32', arena.subarray(offset, offset + size), shape)
  const over = (values: Float32Array) => ({ values, feeds: Object.fromEntries(places.map(place => [place.name, tensor(values, place)])) })

  // Sessions use the arenas in place where possible. ONNX Runtime rejects tensors over a SharedArrayBuffer, so such arenas are copied.
  const live = init.volatile || init.parameters.buffer instanceof SharedArrayBuffer ? undefined : over(init.parameters)
  const gradients = init.gradients.buffer instanceof SharedArrayBuffer ? new Float32Array(total) : init.gradients
  /** A private copy of the parameters for the current step or evaluation. It is allocated on first use. */
  let copy: ReturnType<typeof over> | undefined
  const copyOf = (values: Float32Array) => {
    copy ??= over(new Float32Array(total))
    copy.values.set(values)
    return copy
  }
  const scalars = [outputs.lossSum, outputs.denominator, outputs.correct].map(name => ({ name, value: new Float32Array(1) }))
  const scalarFetches = Object.fromEntries(scalars.map(({ name, value }) => [name, new ort.Tensor('float32', value, [])]))
  const fetches: Tensors = { ...scalarFetches }
  for (const [i, name] of [...outputs.gradients, ...outputs.states].entries()) fetches[name] = tensor(gradients, places[i]!)
  const outcome = (start: number): Outcome => {
    const [lossSum, denominator, correct] = scalars.map(({ value }) => value[0]!) as [number, number, number]
    return { lossSum, denominator, correct, computeMs: performance.now() - start }
  }
  const types = new Map([...inputs.named, inputs.labels].map(({ name, type }) => [name, type]))
  const inputsOf = ({ feeds }: GraphBatch): Tensors =>
    Object.fromEntries(Object.entries(feeds).map(([name, tensor]) => [name, inputTensor(types.get(name) ?? 'int32', tensor)]))

  const train = await StagedSession.create(stages, init)
  let evaluate: Session | undefined
  // Computations share the buffers above.
  const inTurn = pLimit(1)
  return {
    forwardBackward: (batch, { onReady } = {}) =>
      inTurn(async () => {
        const { values, feeds } = live ?? copyOf(init.parameters)
        const start = performance.now()
        let end = total
        const shapes = Object.values(batch.feeds)
          .map(({ shape }) => shape.join('x'))
          .join()
        await train.run({ ...feeds, ...inputsOf(batch) }, fetches, shapes, from => {
          if (end === total) {
            // The first stage also yields the loss and the new running statistics, which the arena holds as weighted changes.
            const { lossSum, denominator, correct } = outcome(start)
            for (let i = layout.total; i < total; i++) gradients[i] = (gradients[i]! - values[i]!) * denominator
            init.gradients.set([lossSum, denominator, correct, batch.count], total)
          }
          if (gradients !== init.gradients) init.gradients.set(gradients.subarray(from, end), from)
          end = from
          if (from > 0) onReady?.(from)
        })
        return outcome(start)
      }),
    forward: (batch, parameters) =>
      inTurn(async () => {
        evaluate ??= await openSession(init.graph.evaluate, init)
        const feeds = { ...copyOf(parameters).feeds, ...inputsOf(batch) }
        const start = performance.now()
        await evaluate.run(Object.fromEntries(evaluate.inputNames.map(name => [name, feeds[name]!])), scalarFetches)
        return outcome(start)
      }),
    close: () => inTurn(async () => void (await Promise.all([train.release(), evaluate?.release?.()])))
  }
}

const ARRAYS = { float32: Float32Array, float64: Float64Array, int32: Int32Array, uint8: Uint8Array, bool: Uint8Array }

/** Converts values to a tensor of the type that the graph expects. */
function inputTensor(type: DataType, { data: values, shape }: Tensor): ort.Tensor {
  if (type === 'int64')
    return new ort.Tensor(
      type,
      BigInt64Array.from(values as Int32Array, value => BigInt(Math.trunc(value))),
      shape
    )
  const array = ARRAYS[type as 'float32']
  return new ort.Tensor(type as 'float32', values instanceof array ? values : new array(values), shape)
}
