/** The worker of a simulation job. The run executes in a thread, so that the heartbeats of this one stay on time. */
import { randomUUID } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { mkdir, writeFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { Coordinator, Node } from '../../../actors/jobs/actors.ts'
import type { Remedy, WorkerNotice, WorkerState } from '../../../actors/jobs/index.ts'
import { type ProcessContext, serve, startOf } from '../../../actors/runtime/index.ts'
import { pluginsOf } from '../../../actors/training/plugins/references.ts'
import { RecentDelay } from '../../../actors/training/worker.ts'
import { openInBackground } from '../../../datasets/index.ts'
import { runOnThread } from '../pool.ts'
import { machineHere, versionsHere } from '../versions.ts'
import { METRICS_FILE, RESULT_FILE, type SimulationInit, type SimulationRecord, simulationRecord, withFiles } from './simulation-record.ts'

const HEARTBEAT_INTERVAL_MS = 500
const COORDINATOR_TIMEOUT_MS = 2000
/** The node hashes the results and waits for another node to copy them. */
const NOTICE_TIMEOUT_MS = 300_000
const NO_PROGRESS = { step: 0, epoch: 0, position: 0 }

class SimulationWorker {
  readonly #context: ProcessContext<SimulationInit>
  readonly #record: SimulationRecord
  readonly #trainer = randomUUID()
  readonly #delay = new RecentDelay()
  #phase: 'starting' | 'running' | 'failed' = 'starting'
  /** It becomes 1 once the coordinator has started the job. */
  #generation = 0

  constructor(context: ProcessContext<SimulationInit>) {
    this.#context = context
    this.#record = simulationRecord.decode(context.argument.job)
    void this.#sendHeartbeats()
    // A problem before the run starts is this node's, so another node may succeed.
    this.#work().catch(error => this.#fail(error.message, this.#phase === 'starting' ? 'elsewhere' : 'restart'))
  }

  status(): WorkerState {
    const eventLoopDelay = this.#delay.read()
    return { trainer: this.#trainer, phase: this.#phase, generation: this.#generation, progress: NO_PROGRESS, channels: {}, eventLoopDelay }
  }

  async #work(): Promise<void> {
    const { folder, dataRoots } = this.#context.argument
    const { run, versions } = this.#record.spec
    await this.#checkVersions()
    await mkdir(folder, { recursive: true })
    this.#phase = 'running'
    const spec = withFiles(run, (_, name) => join(folder, name))
    const plugins = pluginsOf(run).map(plugin => ({ ...plugin, code: readFileSync(join(folder, `${plugin.kind}.cjs`), 'utf8') }))
    const outcome = await runOnThread({ spec, plugins, versions, dataRoots, metrics: join(folder, METRICS_FILE) })
    if ('error' in outcome) return this.#fail(outcome.error, 'nothing')
    const { samples, updates, loss, accuracy } = outcome.result
    await writeFile(
      join(folder, RESULT_FILE),
      JSON.stringify({ ...outcome.result, machine: `${machineHere()}, Node.js ${process.version}` })
    )
    await this.#notify({ type: 'files', names: [METRICS_FILE, RESULT_FILE] })
    await this.#notify({ type: 'finished', samples, step: updates, loss, accuracy })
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

  async #sendHeartbeats(): Promise<void> {
    const { self, argument } = this.#context
    const coordinator = this.#context.at(Coordinator, this.#record.job)
    const member = { trainer: this.#trainer, node: self, slot: argument.slot, endpoints: [] }
    for (; this.#phase !== 'failed'; await sleep(HEARTBEAT_INTERVAL_MS)) {
      const heartbeat = { member, generation: this.#generation, progress: NO_PROGRESS, ready: this.#phase === 'running', busy: true }
      // The next heartbeat replaces one that fails.
      const reply = await coordinator.call('enrol', heartbeat, { deadline: COORDINATOR_TIMEOUT_MS }).catch(() => undefined)
      if (reply?.version !== undefined) this.#generation = 1
    }
  }

  async #notify(notice: WorkerNotice): Promise<void> {
    const { self, argument } = this.#context
    const request = { job: this.#record.job, slot: argument.slot, trainer: this.#trainer, notice }
    await this.#context.at(Node, self, { node: self }).call('notice', request, { deadline: NOTICE_TIMEOUT_MS })
  }

  #fail(message: string, remedy: Remedy): void {
    this.#phase = 'failed'
    // If the node cannot be notified, exiting shows it that this worker has stopped working.
    this.#notify({ type: 'failed', message, mends: remedy }).catch(() => process.exit(1))
  }
}

serve((context: ProcessContext<SimulationInit>) => ({
  create: () => new SimulationWorker(context),
  calls: {
    // There is nothing to hand over, because another worker starts the run again.
    leave: () => {},
    status: ({ state }: { state: SimulationWorker }) => state.status()
  }
}))
