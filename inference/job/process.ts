/** The entry point of an inference worker. It sends heartbeats, claims parts for its compute thread, and offers the finished ones. */
import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { type Handle, moduleUrl, type ProcessContext, serve, startOf } from '../../actors/index.ts'
import { Coordinator, type CoordinatorCalls } from '../../jobs/actors.ts'
import { partName } from '../../jobs/coordinator/parts.ts'
import type { Heartbeat } from '../../jobs/records.ts'
import { BasicWorker } from '../../jobs/worker-process/index.ts'
import { ChildThread, type Handlers, type Side } from '../../system/ipc/index.ts'
import { holdDevice } from '../../training/trainer/device-hold.ts'
import { openModelEnvironment } from '../environment.ts'
import type { InferenceInit, ThreadParent } from './messages.ts'
import { inferenceRecord } from './records.ts'

/** How often a worker without a part asks for one. */
const CLAIM_INTERVAL_MS = 50
const COORDINATOR_TIMEOUT_MS = 2000
/** The reported throughput is the mean over about this long. */
const RATE_WINDOW_MS = 2000

class InferenceWorker {
  readonly worker: BasicWorker
  readonly #context: ProcessContext<InferenceInit>
  readonly #record: ReturnType<typeof inferenceRecord.decode>
  readonly #coordinator: Handle<CoordinatorCalls>
  readonly #trainer = randomUUID()
  readonly #taken: number[] = []
  /** The parts that this worker has taken and that no other node has copied yet. */
  readonly #unfinished = new Set<number>()
  /** The samples that the whole job has computed, as far as this worker knows. */
  #samples = 0
  #rate = { since: performance.now(), samples: 0, perSecond: 0 }

  constructor(context: ProcessContext<InferenceInit>) {
    this.#context = context
    this.#record = inferenceRecord.decode(context.argument.job)
    this.#coordinator = context.at(Coordinator, this.#record.job)
    this.worker = new BasicWorker(context, this.#record.job, this.#trainer, {
      progress: () => ({ step: Math.ceil(this.#samples / this.#record.spec.batch), epoch: 0, position: this.#samples }),
      activity: () => ({ busy: true, work: this.#measureWork() })
    })
    this.worker.startHeartbeats()
    this.#startThread().catch(error => this.worker.fail(error.message, 'elsewhere'))
  }

  /** Takes no more parts, and waits until those that it has are finished. The node does not wait for that longer than a few seconds. */
  async leave(): Promise<void> {
    if (this.worker.phase !== 'failed') this.worker.phase = 'leaving'
    while (this.#unfinished.size > 0 && this.worker.phase === 'leaving') await sleep(CLAIM_INTERVAL_MS)
  }

  async #startThread(): Promise<void> {
    const { argument } = this.#context
    if (argument.gpu !== undefined) await holdDevice(argument.gpu)
    const python = await openModelEnvironment(this.#record.spec, argument, this.worker, this.#context.self)
    if (python === undefined) return
    const module = startOf(moduleUrl(import.meta.url, './thread'))
    const options = { name: 'the compute thread', handlers: this.#handlers(), workerData: { ...argument, ...python } }
    const { message } = await new ChildThread<Side, ThreadParent>(module, options).ended
    this.worker.fail(message, 'restart')
  }

  #handlers(): Handlers<ThreadParent> {
    const restart = (error: Error) => void this.worker.fail(error.message, 'restart')
    return {
      calls: { claim: () => this.#claim().catch(restart) },
      notices: {
        computed: samples => {
          this.#samples = Math.min(this.#record.samples, this.#samples + samples)
          this.#rate.samples += samples
        },
        written: part => this.worker.notify({ type: 'files', names: [partName(part)] }).then(() => this.#unfinished.delete(part), restart),
        log: ({ level, lines }) => {
          const events = lines.map(message => ({ type: 'log' as const, level, message, node: this.#context.self }))
          this.worker.notify({ type: 'events', events }).catch(restart)
        },
        failed: ({ message, remedy }) => this.worker.fail(message, remedy)
      }
    }
  }

  /** Asks for a part until there is one for the thread, or until the job is complete. */
  async #claim(): Promise<number | undefined> {
    if (this.worker.phase === 'starting') this.worker.phase = 'running'
    const { samples, partSize, spec } = this.#record
    for (; this.worker.phase === 'running'; await sleep(CLAIM_INTERVAL_MS)) {
      const claim = { trainer: this.#trainer, taken: this.#taken, busy: this.#unfinished.size > 0 }
      // The coordinator may be moving to another node, so a failed claim is repeated.
      const reply = await this.#coordinator.call('claim', claim, { deadline: COORDINATOR_TIMEOUT_MS }).catch(() => undefined)
      if (reply === undefined) continue
      this.#samples = Math.min(samples, Math.max(this.#samples, reply.done * partSize))
      if (reply.complete) return void (await this.worker.notify({ type: 'finished', samples, step: Math.ceil(samples / spec.batch) }))
      if (reply.part === undefined) continue
      this.#taken.push(reply.part)
      this.#unfinished.add(reply.part)
      return reply.part
    }
    return undefined
  }

  #measureWork(): Heartbeat['work'] {
    const now = performance.now()
    const { since, samples } = this.#rate
    if (now - since > RATE_WINDOW_MS && samples > 0) this.#rate = { since: now, samples: 0, perSecond: (1000 * samples) / (now - since) }
    return { samples: this.#samples, samplesPerSecond: this.#rate.perSecond }
  }
}

serve((context: ProcessContext<InferenceInit>) => ({
  create: () => new InferenceWorker(context),
  reentrant: true,
  calls: {
    leave: ({ state }: { state: InferenceWorker }) => state.leave(),
    status: ({ state }: { state: InferenceWorker }) => state.worker.status()
  }
}))
