import { moduleUrl, startOf } from '../../actors/index.ts'
import { CrashedError } from '../../common/index.ts'
import type { ParameterLayout } from '../../models/index.ts'
import { ChildThread } from '../../system/ipc/index.ts'
import { type FloatsForThread, forThread } from './arenas.ts'
import type { DeviceCall, DeviceExchange } from './device-exchange.ts'
import type { Outcome, ResidentArena, ResidentUpdate, StepOptions } from './engine.ts'
import { type GraphBatch, type GraphRunner, type RunnerInit, usesDevice } from './onnx-runner.ts'

/** The result of a call, and the bytes that have been copied to and from the device so far. */
export interface Reply<Result = void> {
  result: Result
  copied: GraphRunner['copied']
}

/** What the engine's thread offers. */
export interface EngineThread {
  calls: {
    open(init: RunnerInit<FloatsForThread>): void
    step(request: { step: number; batch: GraphBatch; options: Omit<StepOptions, 'onReady' | 'allreduce'>; sums: boolean }): Reply<Outcome>
    /** An evaluation without `parameters` uses the arena. */
    evaluate(request: { batch: GraphBatch; parameters?: Float32Array; unchanged: boolean }): Reply<Outcome>
    update(update: ResidentUpdate): Reply
    download(arena: ResidentArena): Reply
    invalidate(arena: ResidentArena): Reply
    exchange(request: { method: DeviceCall; argument: unknown }): Reply<unknown>
    close(): Reply
  }
}

/** What the thread may ask of its parent. `step` is the number of the request that it is computing. */
export interface EngineParent {
  calls: { allreduce(request: { step: number; values: Float32Array | Float64Array }): Float32Array | Float64Array }
  notices: { ready(bucket: { step: number; from: number }): void; warning(message: string): void }
}

interface PendingStep extends Pick<StepOptions, 'onReady' | 'allreduce'> {
  /** The error of its `allreduce`, which the step then fails with. */
  cause?: unknown
}

/** Runs a training graph in a worker thread, because a session's `run()` blocks the calling thread. */
export async function startThread({ warn, ...init }: RunnerInit): Promise<GraphRunner> {
  // The fillers of a loaded model hold all its weights, which the thread does not need a copy of.
  const bare = ({ total, parameters }: ParameterLayout) =>
    ({ total, parameters: parameters.map(({ filler: _, ...place }) => place) }) as ParameterLayout
  const graph = { ...init.graph, layout: bare(init.graph.layout), state: bare(init.graph.state) }
  const optimizer = usesDevice(init.provider) && init.optimizer ? { ...init.optimizer, state: forThread(init.optimizer.state) } : undefined
  const copied = usesDevice(init.provider) ? { toDevice: 0, fromDevice: 0 } : undefined
  const steps = new Map<number, PendingStep>()
  let lastStep = 0
  let lastEvaluated: WeakRef<Float32Array> | undefined

  const allreduce = async ({ step, values }: { step: number; values: Float32Array | Float64Array }) => {
    const pending = steps.get(step)!
    try {
      await pending.allreduce?.(values)
      return values
    } catch (error) {
      pending.cause = error
      throw error
    }
  }
  const request = { ...init, graph, optimizer, parameters: forThread(init.parameters), gradients: forThread(init.gradients) }
  const thread = new ChildThread<EngineThread, EngineParent>(startOf(moduleUrl(import.meta.url, './engine-worker')), {
    name: "the engine's thread",
    handlers: {
      calls: { allreduce },
      notices: { ready: ({ step, from }) => steps.get(step)?.onReady?.(from), warning: message => warn?.(message) }
    }
  })
  await thread.call('open', request).catch(async error => {
    await thread.stop()
    throw error
  })

  const resultOf = <Result>(reply: Reply<Result>): Result => {
    if (copied !== undefined) Object.assign(copied, reply.copied)
    return reply.result
  }
  const buffersOf = ({ feeds }: GraphBatch) => Object.values(feeds).map(({ data }) => data.buffer as ArrayBuffer)
  const inThread = (method: DeviceCall, argument: unknown) => thread.call('exchange', { method, argument }).then(resultOf)
  let closing: Promise<void> | undefined
  const close = async () => {
    try {
      if (init.profile !== undefined && thread.failure === undefined) await thread.call('close', undefined)
    } finally {
      await thread.stop(new CrashedError('the engine is closed'))
    }
  }
  return {
    copied,
    resident: optimizer && {
      update: update => thread.call('update', update).then(resultOf),
      download: arena => thread.call('download', arena).then(resultOf),
      // It fails only if the thread has ended, which the next call reports.
      invalidate: arena => void thread.call('invalidate', arena).then(resultOf, () => {})
    },
    deviceExchange: optimizer && init.provider === 'cuda' ? forwardExchange(inThread) : undefined,
    async forwardBackward(batch, { onReady, allreduce, ...options } = {}) {
      const step = ++lastStep
      const pending: PendingStep = { onReady, allreduce }
      steps.set(step, pending)
      try {
        return resultOf(await thread.call('step', { step, batch, options, sums: allreduce !== undefined }, { transfer: buffersOf(batch) }))
      } catch (error) {
        throw pending.cause ?? error
      } finally {
        steps.delete(step)
      }
    },
    forward(batch, parameters, options) {
      // Two evaluations can alternate, and the thread keeps only the last parameters.
      const unchanged = options?.unchanged === true && lastEvaluated?.deref() === parameters
      lastEvaluated = new WeakRef(parameters)
      const request = { batch, parameters: parameters === init.parameters ? undefined : parameters, unchanged }
      return thread.call('evaluate', request, { transfer: buffersOf(batch) }).then(resultOf)
    },
    close: () => (closing ??= close())
  }
}

/** Returns an exchange whose methods all go to one function. */
function forwardExchange(call: (method: DeviceCall, argument: unknown) => Promise<unknown>): DeviceExchange {
  return {
    probe: () => call('probe', undefined) as Promise<string>,
    open: group => call('open', group) as Promise<number[]>,
    allreduce: async contribution => void (await call('allreduce', contribution)),
    reduceScatter: async contribution => void (await call('reduceScatter', contribution)),
    allGather: async () => void (await call('allGather', undefined)),
    invite: () => call('invite', undefined) as Promise<string>,
    // It fails only if the thread has ended, which the pending call reports.
    abort: () => void call('abort', undefined).catch(() => {}),
    close: async () => void (await call('close', undefined))
  }
}
