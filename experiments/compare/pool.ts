import { extname } from 'node:path'
import { Worker } from 'node:worker_threads'
import { startOf } from '../../actors/runtime/index.ts'
import { bundlesOf } from '../../actors/training/plugins/index.ts'
import { AbortedError } from '../../common/index.ts'
import type { MetricLine } from './metrics-file.ts'
import type { RunResult, RunSpec } from './types.ts'
import type { WorkerReply, WorkerRequest } from './worker.ts'

/** The outcome of one run. `metrics` is present if they have not been written to their file yet. */
export type Outcome = { result: RunResult; metrics?: MetricLine[] } | { error: string }

/** Runs that have no stored result, and the callbacks that report on them. */
export interface RunBatch {
  specs: readonly RunSpec[]
  versions: RunResult['versions']
  /** Returns the path of a run's metrics file. */
  metricsOf(spec: RunSpec): string
  /** Returns a key that changes whenever a stored result of the run would no longer be valid. */
  keyOf(spec: RunSpec): string
  onStart(spec: RunSpec): void
  onEnd(spec: RunSpec, outcome: Outcome): void
  signal: AbortSignal
}

/**
 * Executes simulated runs on up to `threads` worker threads. A run that fails or crashes its thread is reported as failed, and the other
 * runs continue.
 *
 * @throws AbortedError when `signal` is aborted; runs in progress are discarded
 */
export async function runOnThreads(init: Omit<RunBatch, 'keyOf'> & { threads: number }): Promise<void> {
  const { specs, threads, versions, signal } = init
  let next = 0
  const runQueue = async () => {
    let worker: Worker | undefined
    try {
      while (next < specs.length && !signal.aborted) {
        const spec = specs[next++]!
        worker ??= startWorker()
        init.onStart(spec)
        const outcome = await runOnWorker(worker, { spec, plugins: bundlesOf(spec), versions, metrics: init.metricsOf(spec) }, signal)
        if ('crashed' in outcome) {
          await worker.terminate()
          worker = undefined
          init.onEnd(spec, { error: outcome.crashed })
        } else {
          init.onEnd(spec, outcome)
        }
      }
    } finally {
      await worker?.terminate()
    }
  }
  // Wait for every thread, because the process crashes if it exits while a thread is inside ONNX Runtime.
  const ends = await Promise.allSettled(Array.from({ length: Math.max(1, Math.min(threads, specs.length)) }, runQueue))
  if (signal.aborted) throw new AbortedError('the comparison was interrupted')
  for (const end of ends) if (end.status === 'rejected') throw end.reason
}

/** Executes one simulated run on a thread of its own. */
export async function runOnThread(request: WorkerRequest): Promise<Outcome> {
  const worker = startWorker()
  const outcome = await runOnWorker(worker, request, new AbortController().signal)
  await worker.terminate()
  return 'crashed' in outcome ? { error: outcome.crashed } : outcome
}

function startWorker(): Worker {
  return new Worker(startOf(new URL(`./worker${extname(import.meta.url)}`, import.meta.url)))
}

function runOnWorker(worker: Worker, request: WorkerRequest, signal: AbortSignal): Promise<Outcome | { crashed: string }> {
  return new Promise((resolve, reject) => {
    const settle = (act: () => void) => {
      worker.off('message', onMessage)
      worker.off('error', onError)
      worker.off('exit', onExit)
      signal.removeEventListener('abort', onAbort)
      act()
    }
    const interrupted = () => settle(() => reject(new AbortedError('the comparison was interrupted')))
    const onMessage = (reply: WorkerReply) => {
      if (signal.aborted) interrupted()
      else settle(() => resolve(reply.type === 'done' ? { result: reply.result } : { error: reply.error }))
    }
    const onError = (error: unknown) => settle(() => resolve({ crashed: error instanceof Error ? error.message : String(error) }))
    const onExit = (code: number) => settle(() => resolve({ crashed: `the run's worker thread exited with code ${code}` }))
    // Terminating a thread inside ONNX Runtime crashes the process, so ask the run to stop and wait for its reply.
    const onAbort = () => worker.postMessage('abort')
    worker.on('message', onMessage)
    worker.on('error', onError)
    worker.on('exit', onExit)
    signal.addEventListener('abort', onAbort)
    if (signal.aborted) interrupted()
    else worker.postMessage(request)
  })
}
