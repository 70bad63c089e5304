/** The entry point of a replica, which is the worker of a serving job. It computes the batches that entry points send it. */
import { randomUUID } from 'node:crypto'
import { setTimeout as sleep } from 'node:timers/promises'
import { Worker } from 'node:worker_threads'
import { GradmeshError, InvalidParametersError } from '../../../common/index.ts'
import { Coordinator, Node } from '../../jobs/actors.ts'
import type { WorkerInit, WorkerState } from '../../jobs/index.ts'
import { moduleUrl, type ProcessContext, serve, startOf } from '../../runtime/index.ts'
import { holdDevice, RecentDelay } from '../../training/worker.ts'
import { servingRecord } from './records.ts'
import type { ThreadReply } from './replica-thread.ts'
import type { EncodedTensors } from './tensors.ts'
import { replicaId } from './types.ts'

const HEARTBEAT_INTERVAL_MS = 250
const CALL_TIMEOUT_MS = 2000
/** The reported throughput is the mean over about this long. */
const RATE_WINDOW_MS = 2000

type Context = ProcessContext<WorkerInit & { provider: string; gpu?: string }>

class Replica {
  readonly #context: Context
  readonly #job: string
  readonly #id: string
  readonly #delay = new RecentDelay()
  readonly #pending = new Map<number, PromiseWithResolvers<EncodedTensors>>()
  readonly #thread: Promise<Worker>
  #ready = false
  /** It becomes 1 once the coordinator has started the job. */
  #generation = 0
  #batches = 0
  #samples = 0

  constructor(context: Context) {
    this.#context = context
    this.#job = servingRecord.decode(context.argument.job).job
    this.#id = replicaId(context.argument.slot, randomUUID())
    this.#thread = this.#startThread()
    this.#thread.catch(error => this.#giveUp(error.message))
    void this.#sendHeartbeats()
  }

  async infer(inputs: EncodedTensors): Promise<EncodedTensors> {
    const thread = await this.#thread
    const id = ++this.#batches
    thread.postMessage({ id, inputs })
    const outputs = await this.#replyTo(id)
    this.#samples += Object.values(inputs)[0]?.shape[0] ?? 1
    return outputs
  }

  /** Finishes the batches that have arrived. Entry points send later ones to another replica. */
  async leave(): Promise<void> {
    await Promise.allSettled([...this.#pending.values()].map(({ promise }) => promise))
  }

  status(): WorkerState {
    return {
      trainer: this.#id,
      phase: this.#ready ? 'running' : 'starting',
      generation: this.#generation,
      progress: { step: this.#batches, epoch: 0, position: 0 },
      channels: {},
      eventLoopDelay: this.#delay.read()
    }
  }

  async #startThread(): Promise<Worker> {
    const { folder, provider, threads, gpu } = this.#context.argument
    if (gpu !== undefined) await holdDevice(gpu)
    // An uncaught error in the thread ends this process, which its node then restarts.
    const thread = new Worker(startOf(moduleUrl(import.meta.url, './replica-thread')), { workerData: { folder, provider, threads } })
    thread.on('message', ({ id, outputs, error }: ThreadReply) => {
      const pending = this.#pending.get(id)
      this.#pending.delete(id)
      if (error === undefined) pending?.resolve(outputs!)
      else pending?.reject(new (error.isInvalid ? InvalidParametersError : GradmeshError)(error.message))
    })
    await this.#replyTo(0)
    this.#ready = true
    return thread
  }

  #replyTo(id: number): Promise<EncodedTensors> {
    const reply = Promise.withResolvers<EncodedTensors>()
    this.#pending.set(id, reply)
    return reply.promise
  }

  async #sendHeartbeats(): Promise<void> {
    const coordinator = this.#context.at(Coordinator, this.#job)
    const member = { trainer: this.#id, node: this.#context.self, slot: this.#context.argument.slot, endpoints: [] }
    let window = { since: performance.now(), samples: 0, perSecond: 0 }
    for (; ; await sleep(HEARTBEAT_INTERVAL_MS)) {
      const now = performance.now()
      if (now - window.since > RATE_WINDOW_MS) {
        window = { since: now, samples: this.#samples, perSecond: (1000 * (this.#samples - window.samples)) / (now - window.since) }
      }
      const { generation, progress } = this.status()
      const work = { samples: this.#samples, samplesPerSecond: window.perSecond }
      const heartbeat = { member, generation, progress, work, ready: this.#ready }
      // The next heartbeat replaces one that fails.
      const reply = await coordinator.call('enrol', heartbeat, { deadline: CALL_TIMEOUT_MS }).catch(() => undefined)
      if (reply?.version !== undefined) this.#generation = 1
    }
  }

  /** Reports that this device cannot load the model. The job fails if no device can. */
  #giveUp(message: string): void {
    const { self, argument } = this.#context
    const notice = { type: 'failed', message, mends: 'elsewhere' } as const
    this.#context
      .at(Node, self, { node: self })
      .call('notice', { job: this.#job, slot: argument.slot, trainer: this.#id, notice })
      // If the node cannot be notified, exiting shows it that this replica does not work.
      .catch(() => process.exit(1))
  }
}

serve((context: Context) => ({
  create: () => new Replica(context),
  reentrant: true,
  calls: {
    infer: ({ state }: { state: Replica }, inputs: EncodedTensors) => state.infer(inputs),
    leave: ({ state }: { state: Replica }) => state.leave(),
    status: ({ state }: { state: Replica }) => state.status()
  }
}))
