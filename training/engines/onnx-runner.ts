import pLimit from 'p-limit'
import type { Tensor } from '../../datasets/index.ts'
import type { DataType, TrainingGraph } from '../../models/index.ts'
import { sessionsAvailable } from '../../native/index.ts'
import type { OptimizerSpec } from '../optimizers/index.ts'
import * as ort from '../platform/onnx-runtime.ts'
import { type PlacedTensor, tensorsOf } from './arenas.ts'
import type { EngineDevice, Outcome, StepOptions } from './engine.ts'
import { openSession, type Session, type SessionSettings, type Tensors } from './session.ts'
import { StagedSession } from './staged-session.ts'

/** A batch with the names and shapes of the training graph's inputs. The runner converts the element types. */
export interface GraphBatch {
  count: number
  feeds: Record<string, Tensor>
}

/** Runs a training graph on a pair of arenas, one batch at a time. The methods have the contracts of those of `Engine`. */
export interface GraphRunner extends Pick<EngineDevice, 'resident' | 'copied'> {
  readonly deviceExchange?: EngineDevice['exchange']
  forwardBackward(batch: GraphBatch, options?: StepOptions): Promise<Outcome>
  forward(batch: GraphBatch, parameters: Float32Array, options?: { unchanged?: boolean }): Promise<Outcome>
  close(): Promise<void>
}

/** See `EngineContext` and `EngineArenas`. */
export interface RunnerInit<Arena = Float32Array> extends SessionSettings {
  graph: TrainingGraph
  volatile?: boolean
  parameters: Arena
  gradients: Arena
  /** If the runner {@link usesDevice}, this makes it resident. */
  optimizer?: { spec: OptimizerSpec; state: Arena }
}

/** Whether the runner for a provider keeps tensors on the device. Without the addon, every run copies all its inputs and outputs. */
export const usesDevice = (provider: string): boolean => provider !== 'cpu' && sessionsAvailable()

/** Opens the sessions of a training graph, with its tensors in host memory. Each computation blocks the calling thread. */
export async function openRunner(init: RunnerInit): Promise<GraphRunner> {
  const { outputs, layout, state, stages = [{ graph: init.graph.train, from: 0 }] } = init.graph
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
  let holdsEvaluated = false
  const copyOf = (values: Float32Array, evaluation?: { unchanged: boolean }) => {
    copy ??= over(new Float32Array(total))
    if (!(holdsEvaluated && evaluation?.unchanged)) copy.values.set(values)
    holdsEvaluated = evaluation !== undefined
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

  const train = await StagedSession.create(stages, init)
  let evaluate: Session | undefined
  // Computations share the buffers above.
  const inTurn = pLimit(1)
  return {
    forwardBackward: (batch, options = {}) =>
      inTurn(async () => {
        const { values, feeds } = live ?? copyOf(init.parameters)
        const start = performance.now()
        let end = total
        const shapes = Object.values(batch.feeds)
          .map(({ shape }) => shape.join('x'))
          .join()
        const onBucket = (from: number) => {
          if (end === total) {
            // The first stage also yields the loss and the new running statistics, which the arena holds as weighted changes.
            const { lossSum, denominator, correct } = outcome(start)
            for (let i = layout.total; i < total; i++) gradients[i] = (gradients[i]! - values[i]!) * denominator
            init.gradients.set([lossSum, denominator, correct, batch.count], total)
          }
          if (gradients !== init.gradients) init.gradients.set(gradients.subarray(from, end), from)
          end = from
          if (from > 0) options.onReady?.(from)
        }
        await train.run({ ...feeds, ...inputsOf(init.graph, batch, options) }, fetches, shapes, onBucket, options.allreduce)
        return outcome(start)
      }),
    forward: (batch, parameters, { unchanged = false } = {}) =>
      inTurn(async () => {
        evaluate ??= await openSession(init.graph.evaluate, init)
        const weights = (parameters === init.parameters && live) || copyOf(parameters, { unchanged })
        const feeds = { ...weights.feeds, ...inputsOf(init.graph, batch) }
        const start = performance.now()
        await evaluate.run(Object.fromEntries(evaluate.inputNames.map(name => [name, feeds[name]!])), scalarFetches)
        return outcome(start)
      }),
    close: () => inTurn(async () => void (await Promise.all([train.release(), evaluate?.release()])))
  }
}

/** Returns the inputs of a training graph other than its parameters. */
export function inputsOf({ inputs }: TrainingGraph, { feeds }: GraphBatch, { lossScale = 1 }: StepOptions = {}): Tensors {
  const types = new Map([...inputs.named, inputs.labels].map(({ name, type }) => [name, type]))
  const tensors = Object.fromEntries(Object.entries(feeds).map(([name, tensor]) => [name, inputTensor(types.get(name) ?? 'int32', tensor)]))
  if (inputs.lossScale !== undefined) tensors[inputs.lossScale.name] = new ort.Tensor('float32', Float32Array.of(lossScale), [1])
  return tensors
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
