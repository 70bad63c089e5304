import { copyFile, mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { moduleUrl, processActor } from '../../../actors/index.ts'
import { InvalidParametersError } from '../../../common/index.ts'
import { namesLocations } from '../../../datasets/index.ts'
import type { JobKind, WorkerCalls } from '../../../jobs/index.ts'
import { parseSpec } from '../../../jobs/records.ts'
import type { StartNodeOptions } from '../../../node/service-types.ts'
import { PLUGINS_FEATURE, pluginsOf } from '../../../training/names/plugins.ts'
import { bundlePlugin } from '../../../training/plugins/index.ts'
import {
  SIMULATION_KIND,
  type SimulationInit,
  type SimulationRecord,
  type SimulationSpec,
  simulationRecord,
  simulationSpecSchema,
  withFiles
} from './simulation-record.ts'

const SimulationWorker = processActor<WorkerCalls>('simulation-worker', {
  process: moduleUrl(import.meta.url, './simulation-process'),
  remote: false,
  restart: { intensity: 5, window: 60_000, backoff: 100 }
})

/**
 * Returns the kind of job that executes one simulated run of a comparison. `mesh join` has it, and a program passes it to `join` in `kinds`.
 *
 * @param node - the options with which the node is started
 */
export function simulationKind(node: Pick<StartNodeOptions, 'dataRoots' | 'allowPlugins'> = {}): JobKind<SimulationRecord> {
  const permitted = (spec: SimulationSpec): SimulationSpec => {
    const [plugin] = pluginsOf(spec.run)
    if (plugin === undefined || node.allowPlugins) return spec
    throw new InvalidParametersError(
      `this node does not run plug-ins such as the ${plugin.kind} ${plugin.reference}; start the nodes with --allow-plugins, or omit --on-mesh`
    )
  }
  return {
    name: SIMULATION_KIND,
    records: simulationRecord,
    worker: SimulationWorker,
    resultFiles: /^(result\.json|metrics\.jsonl)$/,
    otherFiles: /^((delays|links|churn)\.csv|(strategy|codec|optimizer)\.cjs)$/,
    parseSpec: input => permitted(parseSpec(simulationSpecSchema, input)),
    // The training kind publishes this feature.
    requiredFeatures: ({ run }) => (pluginsOf(run).length > 0 ? [PLUGINS_FEATURE] : []),
    dataOf: ({ run }) => (namesLocations(run.data) ? run.data : undefined),
    async prepare({ plugins = {}, ...spec }, { folder, signal, addInputs }) {
      const paths = new Map<string, string>()
      const run = withFiles(spec.run, (path, name) => {
        paths.set(name, path)
        return name
      })
      // The files are parsed first, so that a job cannot be used to download arbitrary files from this node.
      if (paths.size > 0) await (await import('../environment.ts')).loadEnvironment(spec.run, signal)
      await mkdir(folder, { recursive: true })
      for (const [name, path] of paths) await copyFile(path, join(folder, name))
      const names = [...paths.keys()]
      for (const { kind, reference } of pluginsOf(run)) {
        await writeFile(join(folder, `${kind}.cjs`), bundlePlugin({ kind, reference: plugins[kind] ?? reference }).code)
        names.push(`${kind}.cjs`)
      }
      return { spec: { ...spec, run }, inputs: await addInputs(names) }
    },
    // The worker reports no steps, which must not look like a stall.
    describe: ({ spec, inputs }) => ({ epochSize: spec.run.samples, inputs, idles: true }),
    launch({ spec, confined }) {
      // Another node wrote the record, and may have left the feature out of it.
      permitted(spec)
      const argument: Partial<SimulationInit> = { dataRoots: node.dataRoots ?? (confined ? [] : undefined) }
      // The worker loads ONNX Runtime in a thread, which cannot set this variable itself.
      return { argument, env: { ORT_DISABLE_TELEMETRY: process.env['ORT_DISABLE_TELEMETRY'] ?? '1' } }
    }
  }
}
