import type { Handle, ProcessContext } from '../../actors/index.ts'
import { AdmissionError, InvalidParametersError, UnreachableError } from '../../common/index.ts'
import type { CertificateChain } from '../../mesh/admission/index.ts'
import type { Priority } from '../../mesh/index.ts'
import { Coordinator, type CoordinatorCalls, type CoordinatorStatus, Node, type NodeCalls } from '../actors.ts'
import type { FetchWheels } from '../python/index.ts'
import type { Remedy, WorkerInit, WorkerNotice } from '../worker.ts'

/** The longest delay of a timer. Files may have any size, and the node itself gives up on a transfer that makes no progress. */
const FILES_TIMEOUT_MS = 2 ** 31 - 1

/** Sends a worker's notices to the node that supervises it. */
export class Notices {
  protected readonly node: Handle<NodeCalls>
  protected readonly caller: { job: string; slot: string; trainer: string }
  readonly #coordinator: Handle<CoordinatorCalls>
  readonly #self: string
  readonly #failed = new AbortController()

  constructor(context: ProcessContext<WorkerInit>, job: string, worker: string) {
    this.node = context.at(Node, context.self, { node: context.self })
    this.#coordinator = context.at(Coordinator, job)
    this.#self = context.self
    this.caller = { job, slot: context.argument.slot, trainer: worker }
  }

  /** Aborted when {@link fail} is called. */
  get failed(): AbortSignal {
    return this.#failed.signal
  }

  async notify(notice: WorkerNotice): Promise<void> {
    const waitsForFiles = notice.type === 'files' || notice.type === 'finished'
    await this.node.call('notice', { ...this.caller, notice }, waitsForFiles ? { deadline: FILES_TIMEOUT_MS } : {})
  }

  /** Requests the certificate with which this trainer proves its membership of the mesh. */
  certify() {
    const { job, slot, trainer } = this.caller
    return this.node.call('certify', { job, slot, peer: trainer })
  }

  /** Has the node verify a peer's certificate, because only the node knows of retired keys and revocations. */
  async verify({ bytes, leaf }: CertificateChain): Promise<void> {
    await this.node.call('verify', { certificate: bytes, peer: leaf.peer }).catch(cause => {
      throw cause instanceof AdmissionError
        ? cause
        : new UnreachableError(`this trainer's node does not answer: ${cause.message}`, { cause })
    })
  }

  /** Returns the relays through which a trainer can be reached, and those of this trainer's node. */
  relays(trainer: string) {
    return this.node.call('relays', { trainer })
  }

  /** Announces one of the job's files. For a result, it also waits until another node has a copy, unless `waits` is false. */
  offer(name: string, { waits = true, givesWay = false } = {}): Promise<void> {
    return this.notify({ type: 'files', names: [name], waits, ...(givesWay && { givesWay }) })
  }

  /** Makes the offers that are in progress stop giving way. */
  hurry(): Promise<void> {
    return this.notify({ type: 'awaitsFiles' })
  }

  /** Returns the local paths of the chain of a snapshot, or else of the newest one. */
  locateSnapshot(
    id?: string,
    { priority = 'awaited', ...options }: { priority?: Priority; onlyArchives?: boolean; mayBeLost?: boolean } = {}
  ): Promise<string[]> {
    const request = { job: this.caller.job, priority, ...(id !== undefined && { id }), ...options }
    return this.node.call('snapshot', request, { deadline: FILES_TIMEOUT_MS })
  }

  /** Has the node fetch wheels from other nodes. */
  readonly fetchWheels: FetchWheels = request => this.node.call('wheels', { job: this.caller.job, request }, { deadline: FILES_TIMEOUT_MS })

  /** Returns the state of the job, unless its coordinator does not answer. */
  jobStatus(): Promise<CoordinatorStatus | undefined> {
    return this.#coordinator.call('status', null, { idempotent: true }).catch(() => undefined)
  }

  /** Reports that the job's packages cannot be installed. That fails the job, unless it already runs and can do without this node. */
  async failToInstall(error: Error): Promise<undefined> {
    // A coordinator that does not answer fails the job later if no node can run it.
    const status = await this.jobStatus()
    const failsJob = error instanceof InvalidParametersError && status?.generation === 0
    this.fail(`on ${this.#self}, ${error.message}`, failsJob ? 'nothing' : 'elsewhere')
  }

  /** Reports that the worker cannot continue. Only the first failure counts. */
  fail(message: string, remedy: Remedy): void {
    if (this.failed.aborted) return
    this.#failed.abort()
    // If the node cannot be notified, exiting is the only way to show it that this worker has stopped working.
    this.notify({ type: 'failed', message, mends: remedy }).catch(() => process.exit(1))
  }
}
