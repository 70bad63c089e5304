/** The entry point of an inference worker. It sends heartbeats, claims parts for its compute thread, and offers the finished ones. */
import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { Worker } from 'node:worker_threads'
import { Coordinator, type CoordinatorCalls, Node } from '../../jobs/actors.ts'
import { partName } from '../../jobs/coordinator/parts.ts'
import type { Remedy, WorkerNotice, WorkerState } from '../../jobs/index.ts'
import { type Handle, moduleUrl, type ProcessContext, serve, startOf } from '../../runtime/index.ts'
import { holdDevice, RecentDelay } from '../../training/worker.ts'
import type { InferenceInit, ThreadMessage } from './messages.ts'
import { type InferenceRecord, inferenceRecord } from './records.ts'

const HEARTBEAT_INTERVAL_MS = 500
/** Heartbeats are more frequent until the coordinator has started the job. */
const FIRST_HEARTBEATS_INTERVAL_MS = 100
/** How often a worker without a part asks for one. */
const CLAIM_INTERVAL_MS = 50
const COORDINATOR_TIMEOUT_MS = 2000
/** The node hashes a part and waits for another node to copy it. */
const NOTICE_TIMEOUT_MS = 300_000
/** The reported throughput is the mean over about this long. */
const RATE_WINDOW_MS = 2000

class InferenceWorker {
  readonly #context: ProcessContext<InferenceInit>
  readonly #record: InferenceRecord
  readonly #coordinator: Handle<CoordinatorCalls>
  readonly #trainer = randomUUID()
  readonly #delay = new RecentDelay()
  readonly #taken: number[] = []
  /** The parts that this worker has taken and that no other node has copied yet. */
  readonly #unfinished = new Set<number>()
  #phase: 'starting' | 'running' | 'leaving' | 'failed' = 'starting'
  /** It becomes 1 once the coordinator has started the job. */
  #generation = 0
  /** The samples that the whole job has computed, as far as this worker knows. */
  #samples = 0
  #rate = { since: performance.now(), samples: 0, perSecond: 0 }

  constructor(context: ProcessContext<InferenceInit>) {
    this.#context = context
    this.#record = inferenceRecord.decode(context.argument.job)
    this.#coordinator = context.at(Coordinator, this.#record.job)
    void this.#sendHeartbeats()
    this.#startThread().catch(error => this.#fail(error.message, 'elsewhere'))
  }

  status(): WorkerState {
    const progress = { step: Math.ceil(this.#samples / this.#record.spec.batch!), epoch: 0, position: this.#samples }
    return {
      trainer: this.#trainer,
      phase: this.#phase,
      generation: this.#generation,
      progress,
      channels: {},
      eventLoopDelay: this.#delay.read()
    }
  }

  /** Takes no more parts, and waits until those that it has are finished. The node does not wait for that longer than a few seconds. */
  async leave(): Promise<void> {
    if (this.#phase !== 'failed') this.#phase = 'leaving'
    while (this.#unfinished.size > 0 && this.#phase === 'leaving') await sleep(CLAIM_INTERVAL_MS)
  }

  async #startThread(): Promise<void> {
    const { argument } = this.#context
    if (argument.gpu !== undefined) await holdDevice(argument.gpu)
    const thread = new Worker(startOf(moduleUrl(import.meta.url, './thread')), { workerData: argument })
    thread.on('error', error => this.#fail((error as Error).message, 'restart'))
    thread.on('message', (message: ThreadMessage) => this.#handle(message, thread).catch(error => this.#fail(error.message, 'restart')))
  }

  async #handle(message: ThreadMessage, thread: Worker): Promise<void> {
    switch (message.type) {
      case 'next':
        if (this.#phase === 'starting') this.#phase = 'running'
        return await this.#claim(thread)
      case 'computed':
        this.#samples = Math.min(this.#record.samples, this.#samples + message.samples)
        this.#rate.samples += message.samples
        return
      case 'written':
        await this.#notify({ type: 'files', names: [partName(message.part)] })
        this.#unfinished.delete(message.part)
        return
      case 'log': {
        const { level, lines } = message
        return await this.#notify({
          type: 'events',
          events: lines.map(message => ({ type: 'log', level, message, node: this.#context.self }))
        })
      }
      case 'failed':
        return this.#fail(message.message, message.remedy)
    }
  }

  /** Asks for a part until there is one for the thread, or until the job is complete. */
  async #claim(thread: Worker): Promise<void> {
    const { samples, partSize, spec } = this.#record
    for (; this.#phase === 'running'; await sleep(CLAIM_INTERVAL_MS)) {
      const claim = { trainer: this.#trainer, taken: this.#taken, busy: this.#unfinished.size > 0 }
      // The coordinator may be moving to another node, so a failed claim is repeated.
      const reply = await this.#coordinator.call('claim', claim, { deadline: COORDINATOR_TIMEOUT_MS }).catch(() => undefined)
      if (reply === undefined) continue
      this.#samples = Math.min(samples, Math.max(this.#samples, reply.done * partSize))
      if (reply.complete) return await this.#notify({ type: 'finished', samples, step: Math.ceil(samples / spec.batch!) })
      if (reply.part === undefined) continue
      this.#taken.push(reply.part)
      this.#unfinished.add(reply.part)
      return thread.postMessage(reply.part)
    }
  }

  async #sendHeartbeats(): Promise<void> {
    const member = { trainer: this.#trainer, node: this.#context.self, slot: this.#context.argument.slot, endpoints: [] }
    let version: string | undefined
    for (; this.#phase !== 'failed'; await sleep(version === undefined ? FIRST_HEARTBEATS_INTERVAL_MS : HEARTBEAT_INTERVAL_MS)) {
      const now = performance.now()
      const { since, samples } = this.#rate
      if (now - since > RATE_WINDOW_MS && samples > 0) this.#rate = { since: now, samples: 0, perSecond: (1000 * samples) / (now - since) }
      const { generation, progress } = this.status()
      const work = { samples: this.#samples, samplesPerSecond: this.#rate.perSecond }
      const heartbeat = { member, generation, progress, work, ready: this.#phase !== 'starting', busy: true, ...(version && { version }) }
      // The next heartbeat replaces one that fails.
      const reply = await this.#coordinator.call('enrol', heartbeat, { deadline: COORDINATOR_TIMEOUT_MS }).catch(() => undefined)
      version = reply?.version ?? version
      if (version !== undefined) this.#generation = 1
    }
  }

  async #notify(notice: WorkerNotice): Promise<void> {
    const { self, argument } = this.#context
    const request = { job: this.#record.job, slot: argument.slot, trainer: this.#trainer, notice }
    await this.#context.at(Node, self, { node: self }).call('notice', request, { deadline: NOTICE_TIMEOUT_MS })
  }

  #fail(message: string, remedy: Remedy): void {
    if (this.#phase === 'failed') return
    this.#phase = 'failed'
    // If the node cannot be notified, exiting shows it that this worker has stopped working.
    this.#notify({ type: 'failed', message, mends: remedy }).catch(() => process.exit(1))
  }
}

serve((context: ProcessContext<InferenceInit>) => ({
  create: () => new InferenceWorker(context),
  reentrant: true,
  calls: {
    leave: ({ state }: { state: InferenceWorker }) => state.leave(),
    status: ({ state }: { state: InferenceWorker }) => state.status()
  }
}))
