import type { Logger } from '../../../common/index.ts'
import { Node, type NodeCalls } from '../../jobs/actors.ts'
import type { Remedy, WorkerNotice } from '../../jobs/index.ts'
import type { Handle, ProcessContext } from '../../runtime/index.ts'
import type { TrainerInit } from './definition.ts'

/** The timeout of calls about files. The node reads whole files before it offers them, and may have to fetch them first. */
const FILES_TIMEOUT_MS = 300_000

/** A trainer's calls to the node that supervises it. */
export class NodeClient {
  /** The node's peer id. */
  readonly peer: string
  readonly #node: Handle<NodeCalls>
  readonly #caller: { job: string; slot: string; trainer: string }
  readonly #logger: Logger
  readonly #failed = new AbortController()
  /** Runs before the node is told that the whole job has failed. */
  beforeJobFails: (() => Promise<void>) | undefined

  constructor(context: ProcessContext<TrainerInit>, job: string, trainer: string, logger: Logger) {
    this.peer = context.self
    this.#node = context.at(Node, context.self, { node: context.self })
    this.#caller = { job, slot: context.argument.slot, trainer }
    this.#logger = logger
  }

  /** The node and the device of this trainer, by which messages name it. */
  get slot(): string {
    return this.#caller.slot
  }

  /** Aborted when {@link fail} is called. */
  get failed(): AbortSignal {
    return this.#failed.signal
  }

  /** Requests the certificate with which this trainer proves its membership of the mesh. */
  certify() {
    const { job, slot, trainer } = this.#caller
    return this.#node.call('certify', { job, slot, peer: trainer })
  }

  /** Returns the relays through which a trainer can be reached, and those of this trainer's node. */
  relays(trainer: string) {
    return this.#node.call('relays', { trainer })
  }

  /** Returns the local paths of one of the job's checkpoints. */
  locate(checkpoint: string) {
    return this.#node.call('locate', { job: this.#caller.job, checkpoint }, { deadline: FILES_TIMEOUT_MS })
  }

  /** Returns the names of the job's complete checkpoints on all nodes, newest first. */
  checkpoints() {
    return this.#node.call('checkpoints', { job: this.#caller.job })
  }

  async notify(notice: WorkerNotice): Promise<void> {
    if (notice.type === 'failed' && notice.mends === 'nothing') await this.beforeJobFails?.()
    await this.#node.call('notice', { ...this.#caller, notice }, notice.type === 'files' ? { deadline: FILES_TIMEOUT_MS } : {})
  }

  /** Reports that the trainer could not start training. Only the first failure counts. */
  fail(error: unknown, remedy: Remedy): void {
    if (this.failed.aborted) return
    this.#failed.abort()
    const message = error instanceof Error ? error.message : String(error)
    this.#logger.error(message)
    // If the node cannot be notified, exiting is the only way to show it that this trainer has stopped working.
    this.notify({ type: 'failed', message, mends: remedy }).catch(() => process.exit(1))
  }
}
