import { parentPort } from 'node:worker_threads'
import type { PluginBundle } from '../../actors/training/plugins/index.ts'
import { loadBundle } from '../../actors/training/plugins/index.ts'
import { MetricsFile } from './metrics-file.ts'
import { simulatedRun } from './simulated-run.ts'
import type { RunResult, RunSpec } from './types.ts'

// This worker thread executes simulated runs one at a time. The message 'abort' stops the current run.

export interface WorkerRequest {
  spec: RunSpec
  /** The run's plug-ins as they were when the comparison started. */
  plugins: PluginBundle[]
  versions: RunResult['versions']
  /** The path of the run's metrics file. */
  metrics: string
  /** The folders and URL prefixes that the run's data may refer to. @default any location */
  dataRoots?: string[]
}

export type WorkerReply = { type: 'done'; result: RunResult } | { type: 'failed'; error: string }

const port = parentPort!
let running = new AbortController()

port.on('message', async (request: WorkerRequest | 'abort') => {
  if (request === 'abort') {
    running.abort()
    return
  }
  const { spec, versions } = request
  const metrics = new MetricsFile(request.metrics)
  running = new AbortController()
  const { signal } = running
  let reply: WorkerReply
  try {
    for (const plugin of request.plugins) loadBundle(plugin)
    const result = await simulatedRun(spec, { versions, dataRoots: request.dataRoots, onMetric: line => metrics.add(line), signal })
    metrics.end()
    reply = { type: 'done', result }
  } catch (error) {
    reply = { type: 'failed', error: error instanceof Error ? error.message : String(error) }
  }
  port.postMessage(reply)
})
