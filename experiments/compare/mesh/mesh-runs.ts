/** Executes the runs of a comparison as jobs: simulated runs as simulation jobs, and real runs as training jobs. */
import { createWriteStream, writeFileSync } from 'node:fs'
import { dirname, join, resolve } from 'node:path'
import { json } from 'node:stream/consumers'
import { pipeline } from 'node:stream/promises'
import { setTimeout as sleep } from 'node:timers/promises'
import { GradmeshError, InvalidParametersError, UnreachableError } from '../../../common/index.ts'
import { openDataset } from '../../../datasets/index.ts'
import { makeFolder } from '../../../mesh/state/index.ts'
import type { JobSpec, NodeService, NodeStatus } from '../../../node/service-types.ts'
import { bundlesOf } from '../../../training/plugins/index.ts'
import type { JobRunner, JobRunnerOptions, JobTask } from '../../job-runner.ts'
import { deviceCount } from '../../mesh-devices.ts'
import type { Outcome, RunBatch } from '../pool.ts'
import { collectRun, jobOf } from '../real-run.ts'
import type { Experiment, RunResult, RunSpec } from '../types.ts'
import { METRICS_FILE, RESULT_FILE, SIMULATION_KIND, type SimulationSpec, withFiles } from './simulation-record.ts'

/** The longest time slice. A preempted simulation would start again, and a preempted real run would have no valid timing. */
const SLICE_MS = 86_400_000
/** The news of a job's files may arrive after that of its end, so they are listed this many times, half a second apart. */
const LIST_ATTEMPTS = 20

export interface MeshOptions extends Pick<JobRunnerOptions, 'service' | 'warn' | 'onDetach'>, Pick<JobSpec, 'where' | 'priority'> {
  /** Called when a run's job has been submitted. @param started.adopted - whether an earlier call submitted it */
  onStart?(started: { run: string; job: string; adopted: boolean }): void
}

/** The devices on which all runs of a comparison execute. */
export interface Placement {
  where: Record<string, string>
  /** Describes them for the report. */
  description: string
}

/** A report names the machine that wrote it, which need not have simulated anything. */
export const MESH_NOTE = 'The simulations were spread over a mesh. results.csv describes the machine of each run that was a job.'

/** What a report assumes about real runs on a mesh. */
export const MESH_ASSUMPTIONS = [
  'Each run was a job with devices of its own. Jobs that ran at the same time may have shared machines and links, and the queue chose the nodes of each job.',
  "Times come from the trainers' own clocks, so they include any offset between the machines.",
  'Synchronous trainers pause during evaluation, and that time is included. Asynchronous trainers continue, and every evaluation but the last uses the model of one trainer instead of the average.',
  'Trainers on one machine run allreduce in shared memory, and that traffic is not counted as bytes sent.'
]

/**
 * Chooses one kind of device for all runs. Real runs get GPUs if there are enough for the largest variant. Simulations compute on the CPU
 * in any slot, so they get the kind of which there are more.
 *
 * @throws InvalidParametersError if the mesh cannot run the experiment
 */
export function place(experiment: Experiment, { mesh, members }: NodeStatus, labels: Record<string, string> = {}): Placement {
  const real = experiment.mode === 'real'
  if (!real && experiment.script !== undefined)
    throw new InvalidParametersError(
      "a script is simulated only on this machine; omit --on-mesh, or add --real to train on the mesh's devices"
    )
  const delay = experiment.delays.find(delay => delay !== 'constant')
  const local = delay === undefined ? (['churn', 'links'] as const).find(key => experiment[key] !== undefined) : delay
  if (real && local !== undefined)
    throw new InvalidParametersError(
      `real runs on a mesh have its own speeds and failures, so '${local}' does not apply; remove it, or simulate`
    )
  const needed = real ? Math.max(...experiment.strategies.map(({ trainers = experiment.trainers }) => trainers)) : 1
  const [gpus, cpus] = ['gpu', 'cpu'].map(device => deviceCount(members, { device, ...labels }))
  const where = { device: gpus >= (real ? needed : Math.max(1, cpus)) ? 'gpu' : 'cpu', ...labels }
  const selected = Object.entries(where).map(([key, value]) => `${key}=${value}`)
  const devices = deviceCount(members, where)
  if (devices < needed) {
    const advice = devices > 0 ? `pass --trainers ${devices}, or add nodes with mesh join` : 'check --where, or add nodes with mesh join'
    throw new InvalidParametersError(`the mesh has ${devices} devices with ${selected.join(',')}, but a run needs ${needed}; ${advice}`)
  }
  return { where, description: `real trainers on the devices with ${selected.sort().join(',')} of mesh ${mesh}` }
}

export interface MeshRunsInit extends MeshOptions {
  runner: JobRunner
  /** The comparison's name, which starts the name of each job. */
  name: string
  machine: string
}

/**
 * Executes runs as jobs. A run whose job fails is reported as failed, and the others continue.
 *
 * @throws the node's error if it refuses a job or goes away, or the signal's reason; running jobs then continue
 */
export async function runOnMesh(batch: RunBatch, init: MeshRunsInit): Promise<void> {
  const { runner, where, priority } = init
  const { versions, signal } = batch
  const digests = new Map<string, string>()
  const tasks: JobTask[] = []
  for (const run of batch.specs) {
    let spec: JobTask['spec']
    if (run.mode === 'real') spec = await jobOf(run, signal)
    else {
      const { model, data } = run
      if (!digests.has(data)) digests.set(data, await digestOf(data, signal))
      const simulation: SimulationSpec = {
        trainers: 1,
        model,
        data,
        run: withFiles(run, path => resolve(path)),
        plugins: writeBundles(run, dirname(batch.metricsOf(run))),
        versions: { ...versions, data: digests.get(data)! }
      }
      spec = { ...simulation, kind: SIMULATION_KIND }
    }
    tasks.push({
      key: batch.keyOf(run),
      label: `${init.name.slice(0, 16)} ${run.label.slice(0, 26)} seed ${run.seed}`,
      spec: { ...spec, where, priority, slice: SLICE_MS },
      onStart(job, adopted) {
        batch.onStart(run)
        init.onStart?.({ run: run.id, job, adopted })
      },
      collect: async (job, signal) => batch.onEnd(run, await outcomeOf(run, job, { ...batch, signal }, init)),
      // A refusal is a mistake in the settings, which other runs would repeat.
      onError(error) {
        throw error
      }
    })
  }
  await runner.run(tasks, signal)
}

/** Saves a run's plug-ins as they were when the comparison started, so that editing them meanwhile has no effect. */
function writeBundles(run: RunSpec, folder: string): SimulationSpec['plugins'] {
  const paths: SimulationSpec['plugins'] = {}
  for (const { kind, code } of bundlesOf(run)) {
    const path = join(folder, `${kind}.cjs`)
    makeFolder(folder)
    writeFileSync(path, code)
    paths[kind] = path
  }
  return paths
}

async function digestOf(data: string, signal: AbortSignal): Promise<string> {
  const dataset = await openDataset(data, { signal })
  await dataset.close()
  return dataset.fingerprint.digest
}

async function outcomeOf(spec: RunSpec, job: string, batch: RunBatch, { service, machine }: MeshRunsInit): Promise<Outcome> {
  const { versions, signal } = batch
  try {
    if (spec.mode === 'simulated')
      return { result: { ...(await collectSimulation(service, job, batch.metricsOf(spec), signal)), spec, versions } }
    const { result, metrics } = await collectRun(service, job, { spec, versions, machine, signal })
    // The job may have run while no command followed it.
    const { submitted, finished = submitted } = await service.job(job, { signal })
    return { result: { ...result, wall: Math.max(0, finished - submitted) / 1000 }, metrics }
  } catch (error) {
    signal.throwIfAborted()
    // If the local node or disk is at fault, the job must stay for the next attempt.
    if (!(error instanceof GradmeshError) || error instanceof UnreachableError) throw error
    return { error: `job ${job}: ${error.message}` }
  }
}

/** Waits for a simulation job, downloads its metrics to `path`, and returns its result. */
async function collectSimulation(service: NodeService, job: string, path: string, signal: AbortSignal): Promise<RunResult> {
  for await (const _ of service.follow(job, { signal })) signal.throwIfAborted()
  const { state, message = `the job was ${state}` } = await service.job(job, { signal })
  if (state !== 'done') throw new GradmeshError(message)
  const isListed = async () => (await service.files(job, { signal })).some(({ name }) => name === RESULT_FILE)
  for (let attempt = 1; attempt < LIST_ATTEMPTS && !(await isListed()); attempt++) await sleep(500, undefined, { signal })
  makeFolder(dirname(path))
  await pipeline(service.file(job, METRICS_FILE, { signal }), createWriteStream(path))
  return (await json(service.file(job, RESULT_FILE, { signal }))) as RunResult
}
