/** The entry point of a replica, which is the worker of a serving job. It computes the batches that entry points send it. */
import { randomUUID } from 'node:crypto'
import { moduleUrl, type ProcessContext, serve, startOf } from '../../actors/index.ts'
import { NotFoundError } from '../../common/index.ts'
import type { WorkerInit } from '../../jobs/index.ts'
import type { Heartbeat } from '../../jobs/records.ts'
import { BasicWorker } from '../../jobs/worker-process/index.ts'
import { ChildThread, type Handlers } from '../../system/ipc/index.ts'
import { holdDevice } from '../../training/trainer/device-hold.ts'
import { type ModelNode, openModelEnvironment } from '../environment.ts'
import { servingRecord } from './records.ts'
import type { ReplicaThread, ReplicaThreadParent } from './replica-thread.ts'
import type { EncodedTensors } from './tensors.ts'
import { replicaId } from './types.ts'

/** The reported throughput is the mean over about this long. */
const RATE_WINDOW_MS = 2000

type Context = ProcessContext<WorkerInit & ModelNode & { provider: string; gpu?: string }>
type Thread = ChildThread<ReplicaThread, ReplicaThreadParent>

class Replica {
  readonly #context: Context
  readonly worker: BasicWorker
  readonly #thread: Promise<Thread>
  #batches = 0
  #samples = 0
  #window = { since: performance.now(), samples: 0, perSecond: 0 }

  constructor(context: Context) {
    this.#context = context
    const { job, slot } = context.argument
    this.worker = new BasicWorker(context, servingRecord.decode(job).job, replicaId(slot, randomUUID()), {
      progress: () => ({ step: this.#batches, epoch: 0, position: 0 }),
      activity: () => ({ work: this.#measureWork() })
    })
    this.#thread = this.#startThread()
    // This device cannot load the model. The job fails if no device can.
    this.#thread.catch(error => this.worker.fail(error.message, 'elsewhere'))
    this.worker.startHeartbeats()
  }

  async infer(inputs: EncodedTensors): Promise<EncodedTensors> {
    const thread = await this.#thread
    this.#batches++
    const outputs = await thread.call('compute', inputs)
    this.#samples += Object.values(inputs)[0]?.shape[0] ?? 1
    return outputs
  }

  /** Finishes the batches that have arrived. Entry points send later ones to another replica. */
  async leave(): Promise<void> {
    if (this.worker.phase === 'running') await (await this.#thread).settled()
  }

  async #startThread(): Promise<Thread> {
    const { argument, self } = this.#context
    const { folder, provider, threads, gpu } = argument
    if (gpu !== undefined) await holdDevice(gpu)
    const python = await openModelEnvironment(servingRecord.decode(argument.job).spec, argument, this.worker, self)
    if (python === undefined) throw new NotFoundError("the model's packages cannot be installed")
    const module = startOf(moduleUrl(import.meta.url, './replica-thread'))
    const thread: Thread = new ChildThread(module, { name: 'the compute thread', handlers: this.#handlers() })
    await thread.call('load', { folder, provider, threads, ...python })
    // The end of the thread ends this process, which its node then restarts.
    void thread.ended.then(error => Promise.reject(error))
    this.worker.phase = 'running'
    return thread
  }

  #handlers(): Handlers<ReplicaThreadParent> {
    return {
      notices: {
        log: ({ level, lines }) => {
          const events = lines.map(message => ({ type: 'log' as const, level, message, node: this.#context.self }))
          this.worker.notify({ type: 'events', events }).catch(error => this.worker.fail(error.message, 'restart'))
        }
      }
    }
  }

  #measureWork(): Heartbeat['work'] {
    const now = performance.now()
    const { since, samples } = this.#window
    if (now - since > RATE_WINDOW_MS) {
      this.#window = { since: now, samples: this.#samples, perSecond: (1000 * (this.#samples - samples)) / (now - since) }
    }
    return { samples: this.#samples, samplesPerSecond: this.#window.perSecond }
  }
}

serve((context: Context) => ({
  create: () => new Replica(context),
  reentrant: true,
  calls: {
    infer: ({ state }: { state: Replica }, inputs: EncodedTensors) => state.infer(inputs),
    leave: ({ state }: { state: Replica }) => state.leave(),
    status: ({ state }: { state: Replica }) => state.worker.status()
  }
}))
