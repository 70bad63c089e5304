/** The worker of a simulation job. The run executes in a thread, so that the heartbeats of this one stay on time. */
import { randomUUID } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { mkdir, writeFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { type ProcessContext, serve, startOf } from '../../../actors/index.ts'
import { openInBackground } from '../../../datasets/index.ts'
import { BasicWorker } from '../../../jobs/worker-process/index.ts'
import { pluginsOf } from '../../../training/names/plugins.ts'
import { runOnThread } from '../pool.ts'
import { machineHere, versionsHere } from '../versions.ts'
import { METRICS_FILE, RESULT_FILE, type SimulationInit, type SimulationRecord, simulationRecord, withFiles } from './simulation-record.ts'

const NO_PROGRESS = { step: 0, epoch: 0, position: 0 }

class SimulationWorker {
  readonly #context: ProcessContext<SimulationInit>
  readonly #record: SimulationRecord
  readonly worker: BasicWorker

  constructor(context: ProcessContext<SimulationInit>) {
    this.#context = context
    this.#record = simulationRecord.decode(context.argument.job)
    this.worker = new BasicWorker(context, this.#record.job, randomUUID(), {
      progress: () => NO_PROGRESS,
      activity: () => ({ busy: true })
    })
    this.worker.startHeartbeats()
    // A problem before the run starts is this node's, so another node may succeed.
    this.#work().catch(error => this.worker.fail(error.message, this.worker.phase === 'starting' ? 'elsewhere' : 'restart'))
  }

  async #work(): Promise<void> {
    const { folder, dataRoots } = this.#context.argument
    const { run, versions } = this.#record.spec
    await this.#checkVersions()
    await mkdir(folder, { recursive: true })
    this.worker.phase = 'running'
    const spec = withFiles(run, (_, name) => join(folder, name))
    const plugins = pluginsOf(run).map(plugin => ({ ...plugin, code: readFileSync(join(folder, `${plugin.kind}.cjs`), 'utf8') }))
    const outcome = await runOnThread({ spec, plugins, versions, dataRoots, metrics: join(folder, METRICS_FILE) })
    if ('error' in outcome) return this.worker.fail(outcome.error, 'nothing')
    const { samples, updates, loss, accuracy } = outcome.result
    await writeFile(
      join(folder, RESULT_FILE),
      JSON.stringify({ ...outcome.result, machine: `${machineHere()}, Node.js ${process.version}` })
    )
    await this.worker.notify({ type: 'files', names: [METRICS_FILE, RESULT_FILE] })
    await this.worker.notify({ type: 'finished', samples, step: updates, loss, accuracy })
  }

  /** @throws if this node has other code or data than the submitter */
  async #checkVersions(): Promise<void> {
    const { run, versions } = this.#record.spec
    const own = versionsHere()
    const describe = ({ gradmesh, code, onnxruntime }: typeof own) => `gradmesh ${gradmesh} (code ${code}) with ONNX Runtime ${onnxruntime}`
    if (describe(own) !== describe(versions))
      throw new Error(`${hostname()} has ${describe(own)}, but the comparison uses ${describe(versions)}; install the same one there`)
    const dataset = await openInBackground(run.data, { dataRoots: this.#context.argument.dataRoots, locate: startOf })
    const { digest } = dataset.fingerprint
    await dataset.close()
    if (digest !== versions.data)
      throw new Error(`${run.data} on ${hostname()} differs from the data of the comparison; copy it there again`)
  }
}

serve((context: ProcessContext<SimulationInit>) => ({
  create: () => new SimulationWorker(context),
  calls: {
    // There is nothing to hand over, because another worker starts the run again.
    leave: () => {},
    status: ({ state }: { state: SimulationWorker }) => state.worker.status()
  }
}))
