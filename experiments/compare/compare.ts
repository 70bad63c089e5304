import { join, resolve } from 'node:path'
import { InvalidParametersError } from '../../common/index.ts'
import { availableCores } from '../../native/index.ts'
import type { NodeService, StartEmbeddedOptions } from '../../node/service-types.ts'
import { checkPython } from '../../training/engines/pytorch/index.ts'
import { withPortAdvice } from '../../training/spec/index.ts'
import { JobRunner } from '../job-runner.ts'
import { experimentOf } from './experiment.ts'
import { checkInputs } from './inputs.ts'
import { MESH_ASSUMPTIONS, MESH_NOTE, type MeshOptions, place, runOnMesh } from './mesh/mesh-runs.ts'
import { deviceFor, realRun } from './real-run.ts'
import { type CompareInit, type Comparison, runComparison } from './runner.ts'
import { checkSeedsInText, longRoundWarnings, parallelScripts, profileScript } from './script.ts'
import type { Experiment, ExperimentSettings, RunResult } from './types.ts'
import { machineHere, versionsHere } from './versions.ts'

export * as finished from './finished/index.ts'

const PORT_ADVICE = 'a strategy takes part in each step, so the only way to compare strategies is to port the script'

export interface CompareOptions
  extends Partial<Pick<CompareInit, 'besideReal' | 'commands' | 'figure' | 'mixesVersions' | 'notes' | 'onProgress' | 'onRun' | 'signal'>> {
  /** The folder for the report. Runs that are already stored in it are not repeated. @default runs/compare-NAME */
  out?: string
  /** The number of simulated runs, or of jobs on a mesh, to execute in parallel. @default the number of cores, or of the mesh's devices */
  jobs?: number
  /** Executes the runs as jobs on the mesh of a node on this machine. The experiment's data must then have an absolute path. */
  mesh?: MeshOptions
  /** The interpreter for a script, unless that runs on a mesh. */
  python?: string
  /** Receives what the check of a script has found. */
  warn?(message: string): void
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
  return await compareChecked(settings, options).catch(error => {
    if (error instanceof InvalidParametersError) error.message = withPortAdvice(error.message, PORT_ADVICE)
    throw error
  })
}

async function compareChecked(settings: ExperimentSettings, options: CompareOptions): Promise<Comparison> {
  let experiment = experimentOf({ ...settings }, 'the experiment')
  let { jobs = availableCores() } = options
  const { out = join('runs', `compare-${experiment.name}`), commands = [], notes = [], besideReal } = options
  const { signal = new AbortController().signal, embed = defaultEmbed, mesh } = options
  if (!Number.isInteger(jobs) || jobs < 1) throw new InvalidParametersError(`jobs must be a whole number from 1, not ${jobs}`)
  if (besideReal && experiment.mode === 'real') {
    throw new InvalidParametersError(
      '--beside-real checks simulated runs against real ones, but these runs are real already; omit the flag'
    )
  }
  const placement = mesh && place(experiment, await mesh.service.status({ signal }), mesh.where)
  const realMesh = experiment.mode === 'real' ? placement : undefined
  const versions = { ...versionsHere(), data: await checkInputs(experiment, signal) }
  const python = await pythonFor(experiment, options)
  const largest = Math.max(...experiment.strategies.map(({ trainers = experiment.trainers }) => trainers))
  const warnings: string[] = []
  let opened: RunResult['opened']
  if (python !== undefined) {
    const profile = await profileScript(experiment, { python, digest: versions.data, out: resolve(out), signal })
    experiment = { ...experiment, batch: profile.batch, samples: profile.samples, computeMs: experiment.computeMs || profile.computeMs }
    warnings.push(...profile.warnings, ...longRoundWarnings(experiment))
    for (const warning of warnings) options.warn?.(warning)
    opened = profile.opened
    jobs = options.jobs ?? parallelScripts(profile, largest, jobs)
  } else if (experiment.script !== undefined) await checkSeedsInText(experiment)
  const device = experiment.mode === 'real' && mesh === undefined ? await deviceFor(largest, embed, signal) : besideReal ? 'cpu' : undefined
  const machine = realMesh?.description ?? machineHere(device)
  const init: CompareInit = {
    ...options,
    experiment,
    out: resolve(out),
    threads: jobs,
    python,
    versions,
    machine,
    real: (spec, signal) => realRun({ spec, versions, machine, opened, start: local => embed({ ...local, device, python }), signal }),
    commands,
    notes,
    warnings,
    now: () => performance.now(),
    signal
  }
  if (mesh === undefined) return await runComparison(init)
  return await JobRunner.use(init.out, { ...mesh, parallel: options.jobs }, signal, runner =>
    runComparison({
      ...init,
      ...(realMesh ? { assumptions: MESH_ASSUMPTIONS } : { notes: [...notes, MESH_NOTE] }),
      onMesh: batch => runOnMesh(batch, { ...mesh, where: placement?.where, runner, name: experiment.name, machine })
    })
  )
}

/** Returns the interpreter if a script runs on this machine. */
async function pythonFor({ script }: Experiment, { python, mesh }: CompareOptions): Promise<string | undefined> {
  if (script === undefined && python !== undefined) throw new InvalidParametersError('--python applies only to a script; remove it')
  if (script === undefined || mesh !== undefined) return undefined
  if (python === undefined) throw new InvalidParametersError('a script runs its own code, which needs --python PATH')
  return (await checkPython(python)).python
}

/** The node is loaded on demand, because simulated runs do not need libp2p. */
async function defaultEmbed(options: StartEmbeddedOptions): Promise<NodeService> {
  return await (await import('../../node/index.ts')).startEmbedded(options)
}
