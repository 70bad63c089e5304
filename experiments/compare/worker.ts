import { dirname, join } from 'node:path'
import { connectToParent, type IncomingCall, type Side } from '../../system/ipc/index.ts'
import type { PluginBundle } from '../../training/plugins/index.ts'
import { loadBundle } from '../../training/plugins/index.ts'
import { MetricsFile } from './metrics-file.ts'
import { simulatedRun } from './simulated-run.ts'
import type { RunResult, RunSpec } from './types.ts'

// This worker thread executes simulated runs one at a time.

export interface WorkerRequest {
  spec: RunSpec
  /** The run's plug-ins as they were when the comparison started. */
  plugins: PluginBundle[]
  versions: RunResult['versions']
  /** The path of the run's metrics file. */
  metrics: string
  /** The folders and URL prefixes that the run's data may refer to. @default any location */
  dataRoots?: string[]
  /** The interpreter, if the run is a script's. */
  python?: string
}

export interface RunThread {
  calls: { run(request: WorkerRequest): RunResult }
  notices: {
    /** Stops the current run, whose call then fails. */
    interrupt(): void
  }
}

async function run(request: WorkerRequest, { signal }: IncomingCall): Promise<RunResult> {
  const { spec, plugins, versions, dataRoots, python, metrics: path } = request
  const script = python === undefined ? undefined : { python, log: join(dirname(path), 'script.log') }
  const metrics = new MetricsFile(path)
  for (const plugin of plugins) loadBundle(plugin)
  const result = await simulatedRun(spec, { versions, dataRoots, script, onMetric: line => metrics.add(line), signal })
  metrics.end()
  return result
}

const parent = connectToParent<Side, RunThread>({ calls: { run }, notices: { interrupt: (): void => parent.abortIncoming() } })
