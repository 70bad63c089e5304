import { extname } from 'node:path'
import { startOf } from '../../actors/index.ts'
import { AbortedError } from '../../common/index.ts'
import { ChildThread } from '../../system/ipc/index.ts'
import { bundlesOf } from '../../training/plugins/index.ts'
import type { MetricLine } from './metrics-file.ts'
import type { RunResult, RunSpec } from './types.ts'
import type { RunThread, WorkerRequest } from './worker.ts'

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
export async function runOnThreads(init: Omit<RunBatch, 'keyOf'> & { threads: number; python?: string }): Promise<void> {
  const { specs, threads, versions, python, signal } = init
  let next = 0
  const runQueue = async () => {
    let thread: ChildThread<RunThread> | undefined
    // Terminating a thread inside ONNX Runtime crashes the process, so ask the run to stop and wait for its reply.
    const interrupt = () => thread?.notify('interrupt', undefined)
    signal.addEventListener('abort', interrupt)
    try {
      while (next < specs.length && !signal.aborted) {
        const spec = specs[next++]!
        if (thread === undefined || thread.failure !== undefined) thread = startThread()
        init.onStart(spec)
        // `onStart` may have aborted the signal.
        if (signal.aborted) return
        const outcome = await outcomeOf(thread, { spec, plugins: bundlesOf(spec), versions, python, metrics: init.metricsOf(spec) })
        if (!signal.aborted) init.onEnd(spec, outcome)
      }
    } finally {
      signal.removeEventListener('abort', interrupt)
      await thread?.stop()
    }
  }
  // Wait for every thread, because the process crashes if it exits while a thread is inside ONNX Runtime.
  const ends = await Promise.allSettled(Array.from({ length: Math.max(1, Math.min(threads, specs.length)) }, runQueue))
  if (signal.aborted) throw new AbortedError('the comparison was interrupted')
  for (const end of ends) if (end.status === 'rejected') throw end.reason
}

/** Executes one simulated run on a thread of its own. */
export async function runOnThread(request: WorkerRequest): Promise<Outcome> {
  const thread = startThread()
  const outcome = await outcomeOf(thread, request)
  await thread.stop()
  return outcome
}

function startThread(): ChildThread<RunThread> {
  return new ChildThread(startOf(new URL(`./worker${extname(import.meta.url)}`, import.meta.url)), { name: "the run's worker thread" })
}

function outcomeOf(thread: ChildThread<RunThread>, request: WorkerRequest): Promise<Outcome> {
  return thread.call('run', request).then(
    result => ({ result }),
    error => ({ error: error.message })
  )
}
