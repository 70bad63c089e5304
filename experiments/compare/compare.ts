import { join, resolve } from 'node:path'
import type { NodeService, StartEmbeddedOptions } from '../../actors/training/service-types.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { availableCores } from '../../native/index.ts'
import { experimentOf } from './experiment.ts'
import { checkInputs } from './inputs.ts'
import { deviceFor, realRun } from './real-run.ts'
import { type CompareInit, type Comparison, runComparison } from './runner.ts'
import type { ExperimentSettings } from './types.ts'
import { machineHere, versionsHere } from './versions.ts'

export interface CompareOptions
  extends Partial<Pick<CompareInit, 'besideReal' | 'commands' | 'notes' | 'onProgress' | 'onRun' | 'signal'>> {
  /** The folder for the report. Runs that are already stored in it are not repeated. @default runs/compare-NAME */
  out?: string
  /** The number of simulated runs to execute in parallel. @default the number of cores */
  jobs?: number
  /** Starts the mesh of a real run. @default embed */
  embed?(options: StartEmbeddedOptions): Promise<NodeService>
}

/**
 * Trains every combination of strategies, delay models and seeds, and writes a report. A run that fails is listed in the result and does
 * not stop the others. Calling it again with the same `out` resumes the comparison, or only rewrites the report if all runs are stored.
 *
 * @throws InvalidParametersError before the first run if a setting or an input is invalid
 * @throws AbortedError if `options.signal` is aborted; completed runs stay stored
 */
export async function compare(settings: ExperimentSettings, options: CompareOptions = {}): Promise<Comparison> {
  const experiment = experimentOf({ ...settings }, 'the experiment')
  const { out = join('runs', `compare-${experiment.name}`), jobs = availableCores(), commands = [], notes = [], besideReal } = options
  const { signal = new AbortController().signal, embed = defaultEmbed } = options
  if (!Number.isInteger(jobs) || jobs < 1) throw new InvalidParametersError(`jobs must be a whole number from 1, not ${jobs}`)
  if (besideReal && experiment.mode === 'real') {
    throw new InvalidParametersError(
      '--beside-real checks simulated runs against real ones, but these runs are real already; omit the flag'
    )
  }
  const versions = { ...versionsHere(), data: await checkInputs(experiment, signal) }
  const largest = Math.max(...experiment.strategies.map(({ trainers = experiment.trainers }) => trainers))
  const device = experiment.mode === 'real' ? await deviceFor(largest, embed, signal) : besideReal ? 'cpu' : undefined
  const machine = machineHere(device)
  return await runComparison({
    ...options,
    experiment,
    out: resolve(out),
    threads: jobs,
    versions,
    machine,
    real: (spec, signal) => realRun({ spec, versions, machine, start: mesh => embed({ ...mesh, device }), signal }),
    commands,
    notes,
    now: () => performance.now(),
    signal
  })
}

/** The node is loaded on demand, because simulated runs do not need libp2p. */
async function defaultEmbed(options: StartEmbeddedOptions): Promise<NodeService> {
  return await (await import('../../actors/node/index.ts')).startEmbedded(options)
}
