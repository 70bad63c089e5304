import { Worker } from 'node:worker_threads'
import { CrashedError } from '../../../common/index.ts'
import type { ParameterLayout, TrainingGraph, TrainingStage } from '../../../models/index.ts'
import { moduleUrl, startOf } from '../../runtime/index.ts'
import { type FloatsForThread, forThread } from '../trainer/arenas.ts'
import { engineError, withoutInternals } from './engine-error.ts'

/** A batch of samples. Its buffers are transferred to the engine and returned with the result. */
export interface Batch {
  /** `count` samples, stored consecutively. */
  data: Float32Array<ArrayBuffer>
  labels: Int32Array<ArrayBuffer> | Float32Array<ArrayBuffer>
  /** One random seed per sample, for graphs with random operations such as dropout. */
  samples?: Int32Array<ArrayBuffer>
  count: number
}

export interface Outcome {
  /** The sum of the per-sample losses. */
  lossSum: number
  /** The divisor of the mean loss: the number of labels that are not ignored. */
  denominator: number
  /** The number of correct predictions. */
  correct: number
  /** How long the session ran. */
  computeMs: number
  /** The batch, returned so that the caller can reuse its buffers. */
  batch: Batch
}

/**
 * Computes losses and gradients. The gradients are those of the summed loss, and are written to the `gradients` arena.
 *
 * A computation rejects with `InvalidParametersError` if the same batch would always fail, and with `CrashedError` if a retry may help.
 */
export interface Engine {
  readonly provider: string
  /**
   * Runs the forward and backward passes on a batch.
   *
   * @param options.onReady - for a graph with several gradient buckets (stages), called when the gradients are final from index `from`
   *   to the end while the earlier ones are still being computed
   */
  forwardBackward(batch: Batch, options?: { onReady?(from: number): void }): Promise<Outcome>
  /** Evaluates a batch with the given parameters, without computing gradients. */
  forward(batch: Batch, parameters: Float32Array<SharedArrayBuffer>): Promise<Outcome>
  close(): Promise<void>
}

export interface EngineInit {
  graph: TrainingGraph
  /** The ONNX Runtime execution provider: `cpu`, `cuda` or `webgpu`. */
  provider: string
  /** The number of intra-op threads. */
  threads: number
  /** The parameters, followed by the running statistics. */
  parameters: Float32Array
  /**
   * The gradients, then the changes in the running statistics, then the step statistics. The changes are multiplied by the loss's
   * denominator, so that they can be summed over trainers and averaged like the gradients.
   */
  gradients: Float32Array
  /**
   * Whether to copy the parameters at the start of each computation. This is required if they can change while it runs.
   *
   * @default false
   */
  snapshot?: boolean
}

/** The position of a tensor in the parameter arena, in floats. */
export interface Place {
  name: string
  shape: number[]
  offset: number
  size: number
}

/** The `workerData` of the engine's thread. */
export interface EngineWorkerData {
  train: TrainingStage[]
  evaluate: Uint8Array
  inputs: TrainingGraph['inputs']
  outputs: TrainingGraph['outputs']
  parameters: Place[]
  /** The running statistics, which follow the parameters. */
  states: Place[]
  provider: string
  threads: number
  parameterArena: FloatsForThread
  gradientArena: FloatsForThread
  snapshot: boolean
}

export type EngineRequest =
  | { type: 'train'; id: number; batch: Batch }
  | { type: 'evaluate'; id: number; batch: Batch; parameters: Float32Array<SharedArrayBuffer> }

export type EngineReply =
  | { type: 'open' }
  | { type: 'ready'; id: number; from: number }
  | { type: 'done'; id: number; outcome: Outcome }
  | { type: 'failed'; id: number; message: string }

/** Creates an ONNX Runtime engine. It runs in a worker thread, because a session's `run()` blocks the calling thread. */
export async function createEngine(init: EngineInit): Promise<Engine> {
  const { graph } = init
  const data: EngineWorkerData = {
    train: graph.stages ?? [{ graph: graph.train, from: 0 }],
    evaluate: graph.evaluate,
    inputs: graph.inputs,
    outputs: graph.outputs,
    parameters: places(graph.layout, 0),
    states: places(graph.state, graph.layout.total),
    provider: init.provider,
    threads: init.threads,
    parameterArena: forThread(init.parameters),
    gradientArena: forThread(init.gradients),
    snapshot: init.snapshot ?? false
  }
  const worker = new Worker(startOf(moduleUrl(import.meta.url, './engine-worker')), { workerData: data })
  const pending = new Map<number, PromiseWithResolvers<Outcome> & { batch: string; onReady?: ((from: number) => void) | undefined }>()
  const ready = Promise.withResolvers<void>()
  let failure: CrashedError | undefined
  let sequence = 0

  const fail = (error: CrashedError) => {
    failure ??= error
    ready.reject(error)
    for (const p of pending.values()) p.reject(error)
    pending.clear()
  }
  worker.on('message', (reply: EngineReply) => {
    if (reply.type === 'open') return ready.resolve()
    const waiting = pending.get(reply.id)
    if (reply.type === 'ready') return waiting?.onReady?.(reply.from)
    pending.delete(reply.id)
    if (reply.type === 'done') waiting?.resolve(reply.outcome)
    else waiting?.reject(engineError(reply.message, waiting.batch))
  })
  worker.on('error', error => {
    fail(new CrashedError(`the engine's thread failed: ${withoutInternals(error instanceof Error ? error.message : String(error))}`))
  })
  worker.on('exit', code => fail(new CrashedError(`the engine's thread exited with code ${code}`)))
  await ready.promise

  const ask = (request: EngineRequest, onReady?: (from: number) => void): Promise<Outcome> => {
    if (failure !== undefined) return Promise.reject(failure)
    const waiting = Promise.withResolvers<Outcome>()
    const { count } = request.batch
    const batch = `${request.type === 'train' ? 'a training' : 'an evaluation'} batch of ${count} sample${count === 1 ? '' : 's'}`
    pending.set(request.id, { ...waiting, batch, onReady })
    worker.postMessage(request, buffersOf(request.batch))
    return waiting.promise
  }
  return {
    provider: init.provider,
    forwardBackward: (batch, options) => ask({ type: 'train', id: ++sequence, batch }, options?.onReady),
    forward: (batch, parameters) => ask({ type: 'evaluate', id: ++sequence, batch, parameters }),
    close: async () => {
      failure ??= new CrashedError('the engine is closed')
      await worker.terminate()
    }
  }
}

function places({ parameters }: ParameterLayout, start: number): Place[] {
  return parameters.map(({ name, shape, offset, size }) => ({ name, shape, offset: start + offset, size }))
}

/** Returns the transfer list for posting a batch to another thread. */
export function buffersOf({ data, labels, samples }: Batch): ArrayBuffer[] {
  return [data.buffer, labels.buffer, ...(samples === undefined ? [] : [samples.buffer])]
}
