import { Worker } from 'node:worker_threads'
import { CrashedError } from '../../../common/index.ts'
import type { ParameterLayout } from '../../../models/index.ts'
import { moduleUrl, startOf } from '../../runtime/index.ts'
import { forThread } from '../trainer/arenas.ts'
import type { Outcome } from './engine.ts'
import { engineError, withoutInternals } from './engine-error.ts'
import type { GraphBatch, GraphRunner, RunnerInit } from './onnx-runner.ts'

/** A request with `parameters` is an evaluation, and one without is a training step. */
export type ThreadRequest = { id: number; batch: GraphBatch; parameters?: Float32Array }

export type ThreadReply =
  | { type: 'open' }
  | { type: 'ready'; id: number; from: number }
  | { type: 'done'; id: number; outcome: Outcome }
  | { type: 'failed'; id: number; message: string }

/** Runs a training graph in a worker thread, because a session's `run()` blocks the calling thread. */
export async function startThread(init: RunnerInit): Promise<GraphRunner> {
  // The fillers of a loaded model hold all its weights, which the thread does not need a copy of.
  const bare = ({ total, parameters }: ParameterLayout) => ({ total, parameters: parameters.map(({ filler: _, ...place }) => place) })
  const graph = { ...init.graph, layout: bare(init.graph.layout), state: bare(init.graph.state) }
  const workerData = { ...init, graph, parameters: forThread(init.parameters), gradients: forThread(init.gradients) }
  const worker = new Worker(startOf(moduleUrl(import.meta.url, './engine-worker')), { workerData })
  const pending = new Map<number, PromiseWithResolvers<Outcome> & { batch: string; onReady?(from: number): void }>()
  const ready = Promise.withResolvers<void>()
  let failure: CrashedError | undefined
  let sequence = 0

  const fail = (error: CrashedError) => {
    failure ??= error
    ready.reject(error)
    for (const p of pending.values()) p.reject(error)
    pending.clear()
  }
  worker.on('message', (reply: ThreadReply) => {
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

  const ask = (batch: GraphBatch, parameters?: Float32Array, onReady?: (from: number) => void): Promise<Outcome> => {
    if (failure !== undefined) return Promise.reject(failure)
    const waiting = Promise.withResolvers<Outcome>()
    const described = `${parameters ? 'an evaluation' : 'a training'} batch of ${batch.count} sample${batch.count === 1 ? '' : 's'}`
    pending.set(++sequence, { ...waiting, batch: described, onReady })
    const buffers = Object.values(batch.feeds).map(({ data }) => data.buffer)
    worker.postMessage({ id: sequence, batch, parameters } satisfies ThreadRequest, buffers)
    return waiting.promise
  }
  return {
    forwardBackward: (batch, options) => ask(batch, undefined, options?.onReady),
    forward: ask,
    close: async () => {
      failure ??= new CrashedError('the engine is closed')
      await worker.terminate()
    }
  }
}
