import { Worker } from 'node:worker_threads'
import { CrashedError } from '../../../common/index.ts'
import type { ParameterLayout } from '../../../models/index.ts'
import { moduleUrl, startOf } from '../../runtime/index.ts'
import { forThread } from '../trainer/arenas.ts'
import type { Engine, Outcome, ResidentArena, ResidentUpdate, StepOptions } from './engine.ts'
import { engineError, withoutInternals } from './engine-error.ts'
import { type GraphBatch, type GraphRunner, type RunnerInit, usesDevice } from './onnx-runner.ts'

/** What the engine's thread is asked to do. An evaluation without `parameters` uses the arena. */
export type ThreadCall =
  | { type: 'step'; batch: GraphBatch; options: Omit<StepOptions, 'onReady' | 'allreduce'>; sums: boolean }
  | { type: 'evaluate'; batch: GraphBatch; parameters?: Float32Array; unchanged: boolean }
  | { type: 'update'; update: ResidentUpdate }
  | { type: 'download' | 'invalidate'; arena: ResidentArena }
  | { type: 'close' }

/** `summed` answers an `allreduce`. It has no values if that failed. */
export type ThreadRequest = (ThreadCall & { id: number }) | { type: 'summed'; values?: Float32Array | Float64Array }

export type ThreadReply =
  | { type: 'open' }
  | { type: 'warning'; message: string }
  | { type: 'ready'; id: number; from: number }
  | { type: 'allreduce'; id: number; values: Float32Array | Float64Array }
  | { type: 'done'; id: number; outcome: Outcome | undefined; copied: Engine['copied'] }
  | { type: 'failed'; id: number; message: string }

interface Waiting extends PromiseWithResolvers<Outcome | undefined>, Pick<StepOptions, 'onReady' | 'allreduce'> {
  /** Describes the call in an error message. */
  subject: string
  /** The error of its `allreduce`, which the call then fails with. */
  cause?: unknown
}

/** Runs a training graph in a worker thread, because a session's `run()` blocks the calling thread. */
export async function startThread({ warn, ...init }: RunnerInit): Promise<GraphRunner> {
  // The fillers of a loaded model hold all its weights, which the thread does not need a copy of.
  const bare = ({ total, parameters }: ParameterLayout) => ({ total, parameters: parameters.map(({ filler: _, ...place }) => place) })
  const graph = { ...init.graph, layout: bare(init.graph.layout), state: bare(init.graph.state) }
  const optimizer = usesDevice(init.provider) && init.optimizer ? { ...init.optimizer, state: forThread(init.optimizer.state) } : undefined
  const workerData = { ...init, graph, optimizer, parameters: forThread(init.parameters), gradients: forThread(init.gradients) }
  const worker = new Worker(startOf(moduleUrl(import.meta.url, './engine-worker')), { workerData })
  const pending = new Map<number, Waiting>()
  const copied = usesDevice(init.provider) ? { toDevice: 0, fromDevice: 0 } : undefined
  const ready = Promise.withResolvers<void>()
  let failure: CrashedError | undefined
  let sequence = 0

  const fail = (error: CrashedError) => {
    failure ??= error
    ready.reject(error)
    for (const p of pending.values()) p.reject(error)
    pending.clear()
  }
  const post = (request: ThreadRequest, transfer: ArrayBuffer[] = []) => worker.postMessage(request, transfer)
  const sum = async (waiting: Waiting, values: Float32Array | Float64Array) => {
    try {
      await waiting.allreduce?.(values)
      post({ type: 'summed', values })
    } catch (error) {
      waiting.cause = error
      post({ type: 'summed' })
    }
  }
  worker.on('message', (reply: ThreadReply) => {
    if (reply.type === 'open') return ready.resolve()
    if (reply.type === 'warning') return warn?.(reply.message)
    const waiting = pending.get(reply.id)
    if (waiting === undefined) return
    if (reply.type === 'ready') return waiting.onReady?.(reply.from)
    if (reply.type === 'allreduce') return void sum(waiting, reply.values)
    pending.delete(reply.id)
    if (reply.type === 'failed') return waiting.reject(waiting.cause ?? engineError(reply.message, waiting.subject))
    if (copied !== undefined) Object.assign(copied, reply.copied)
    waiting.resolve(reply.outcome)
  })
  worker.on('error', error => {
    fail(new CrashedError(`the engine's thread failed: ${withoutInternals(error instanceof Error ? error.message : String(error))}`))
  })
  worker.on('exit', code => fail(new CrashedError(`the engine's thread exited with code ${code}`)))
  await ready.promise

  const ask = (call: ThreadCall, subject: string, callbacks?: Pick<StepOptions, 'onReady' | 'allreduce'>) => {
    if (failure !== undefined) return Promise.reject(failure)
    const waiting = Promise.withResolvers<Outcome | undefined>()
    pending.set(++sequence, { ...waiting, ...callbacks, subject })
    const buffers = 'batch' in call ? Object.values(call.batch.feeds).map(({ data }) => data.buffer as ArrayBuffer) : []
    post({ ...call, id: sequence }, buffers)
    return waiting.promise
  }
  const samples = ({ count }: GraphBatch) => `${count} sample${count === 1 ? '' : 's'}`
  let lastEvaluated: WeakRef<Float32Array> | undefined
  return {
    copied,
    resident: optimizer && {
      update: async update => void (await ask({ type: 'update', update }, 'an optimizer step')),
      download: async arena => void (await ask({ type: 'download', arena }, `a copy of the ${arena} arena`)),
      // It fails only if the thread has ended, which the next call reports.
      invalidate: arena => void ask({ type: 'invalidate', arena }, `a change of the ${arena} arena`).catch(() => {})
    },
    forwardBackward(batch, { onReady, allreduce, ...options } = {}) {
      const call = { type: 'step', batch, options, sums: allreduce !== undefined } as const
      return ask(call, `a training batch of ${samples(batch)}`, { onReady, allreduce }) as Promise<Outcome>
    },
    forward(batch, parameters, options) {
      // Two evaluations can alternate, and the thread keeps only the last parameters.
      const unchanged = options?.unchanged === true && lastEvaluated?.deref() === parameters
      lastEvaluated = new WeakRef(parameters)
      const call = { type: 'evaluate', batch, parameters: parameters === init.parameters ? undefined : parameters, unchanged } as const
      return ask(call, `an evaluation batch of ${samples(batch)}`) as Promise<Outcome>
    },
    async close() {
      const profiled = init.profile !== undefined && failure === undefined ? ask({ type: 'close' }, 'its profile') : undefined
      failure ??= new CrashedError('the engine is closed')
      try {
        await profiled
      } finally {
        await worker.terminate()
      }
    }
  }
}
