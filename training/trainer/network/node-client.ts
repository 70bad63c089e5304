import { setTimeout as sleep } from 'node:timers/promises'
import type { ProcessContext } from '../../../actors/index.ts'
import type { Logger } from '../../../common/index.ts'
import type { Remedy, WorkerNotice } from '../../../jobs/index.ts'
import type { SpareSource } from '../../../jobs/python/index.ts'
import { CHECK_FINDING, originalNodeOf } from '../../../jobs/records.ts'
import { Notices } from '../../../jobs/worker-process/index.ts'
import { overload } from '../../../mesh/index.ts'
import type { JobRecord } from '../../job/records.ts'
import type { TrainerInit } from '../../job/trainer-actor.ts'
import { splitOf } from '../../spec/split.ts'

/** The node may have to fetch a checkpoint before it can say where it is, which takes hours for a large model on a slow link. */
const LOCATE_TIMEOUT_MS = 12 * 3_600_000
const ORIGINAL_POLL_MS = 50

/** A trainer's calls to the node that supervises it. */
export class NodeClient extends Notices {
  /** The node's peer id. */
  readonly peer: string
  readonly #logger: Logger
  /** Runs before the node is told that the whole job has failed. */
  beforeJobFails: (() => Promise<void>) | undefined
  /** How the script's imported code differs from the main trainer's, which may be why this trainer cannot take part. */
  otherCode: string | undefined
  /** Returns clauses about what else this node has or lacks, compared with the original's, that may have caused a failure. */
  otherCauses: (failure: string) => string[] = () => []
  /** Returns which files of the original's the script has missed at its start, with the remedy. */
  missedFiles: () => string | undefined = () => undefined
  /** The ids of this process and of any spare that it has taken over. */
  readonly roots = [process.pid]
  readonly spares: SpareSource = {
    take: async key => {
      const taken = await this.node.call('takeSpare', { ...this.caller, key })
      if (taken.address !== undefined) this.roots.push(taken.address.pid)
      return taken
    },
    prepare: recipe => {
      this.node.call('prepareSpare', { ...this.caller, recipe }).catch(error => this.#logger.debug(`no spare follows: ${error.message}`))
    },
    log: (level, message) => {
      this.notify({ type: 'events', events: [{ type: 'log', level, message, node: this.peer }] }).catch(() => this.#logger.debug(message))
    }
  }

  constructor(context: ProcessContext<TrainerInit>, job: string, trainer: string, logger: Logger) {
    super(context, job, trainer)
    this.peer = context.self
    this.#logger = logger
  }

  /** The node and the device of this trainer, by which messages name it. */
  get slot(): string {
    return this.caller.slot
  }

  /** Returns whether a generation belongs to the branch that the node follows. If the node does not answer, the next heartbeat asks again. */
  accepts(group: Uint8Array): Promise<boolean> {
    return this.node.call('accepts', group).catch(() => false)
  }

  /** Returns the local paths of one of the job's checkpoints. @param part - the only part of a split model that is needed */
  locate(checkpoint: string, part?: number) {
    const request = { job: this.caller.job, checkpoint, ...(part !== undefined && { part }) }
    return this.node.call('locate', request, { deadline: LOCATE_TIMEOUT_MS })
  }

  /** Returns where this trainer should write its own copy of a checkpoint that the node `holder` will offer, or null. */
  beginMirror(checkpoint: string, holder: string, bytes: number): Promise<string | null> {
    return this.node.call('beginMirror', { job: this.caller.job, slot: this.slot, checkpoint, holder, bytes })
  }

  /** Says that this trainer has written that copy, or has failed to. The node may have to hash it. */
  endMirror(checkpoint: string): Promise<void> {
    return this.node.call('endMirror', { job: this.caller.job, checkpoint }, { deadline: Number.POSITIVE_INFINITY })
  }

  /** Returns the names of the job's complete checkpoints on all nodes, newest first. */
  checkpoints() {
    return this.node.call('checkpoints', { job: this.caller.job })
  }

  /** Returns the trainer that leads the job's trainers on this node. If there is none, this one does from now on. */
  leader(): Promise<string> {
    return this.node.call('leader', this.caller, { deadline: Number.POSITIVE_INFINITY })
  }

  /** Returns the first value that any trainer of the job has given under a name. A value of null only asks for that. */
  async agree(name: string, value: unknown): Promise<{ value: unknown; isFirst: boolean }> {
    const { job, slot } = this.caller
    const text = value === null ? null : JSON.stringify(value)
    const finding = await this.node.call('agree', { job, slot, name, text }, { deadline: Number.POSITIVE_INFINITY })
    return { value: finding === null ? null : JSON.parse(finding.text), isFirst: finding?.slot === slot }
  }

  /** Returns the slots that the queue gives the job at present. */
  slots(): Promise<string[]> {
    return this.node.call('slots', { job: this.caller.job }, { deadline: Number.POSITIVE_INFINITY })
  }

  /** Returns how many of the job's slots on this node sort before this one. A slot that the queue no longer gives the job is the last. */
  async indexOnNode(): Promise<number> {
    const own = (await this.slots()).filter(slot => slot.startsWith(`${this.peer}/`)).sort()
    return own.includes(this.slot) ? own.indexOf(this.slot) : own.length
  }

  /** Waits until the job's script has been checked, or has this finding, for as long as another trainer is to be its original. */
  async awaitOriginal(record: JobRecord, finding = CHECK_FINDING): Promise<void> {
    while (await this.followsOriginal(record)) {
      for (const name of new Set([finding, CHECK_FINDING])) if ((await this.agree(name, null)).value !== null) return
      await sleep(ORIGINAL_POLL_MS)
    }
  }

  /** Whether another trainer is the job's original, or is about to be. */
  async followsOriginal(record: JobRecord): Promise<boolean> {
    const home = originalNodeOf(record)
    // The parts of a split model start together.
    if (home === undefined || (home === this.peer && splitOf(record.spec) !== undefined)) return false
    const [original = this.slot] = (await this.slots()).filter(slot => slot.startsWith(`${home}/`)).sort()
    return original !== this.slot
  }

  /** Stretches the timeouts of this trainer and its node for some seconds. */
  noteSlowLink(): void {
    overload.noteSlowLink()
    this.notify({ type: 'slowLink' }).catch(error => this.#logger.debug(`the node was not told of a slow link: ${error.message}`))
  }

  override async notify(given: WorkerNotice): Promise<void> {
    const notice = given.type === 'failed' && given.mends === 'elsewhere' ? { ...given, message: this.#withCauses(given.message) } : given
    if (notice.type === 'failed' && notice.mends === 'nothing') await this.beforeJobFails?.()
    await super.notify(notice.type === 'failed' && this.otherCode && !notice.certain ? { ...notice, otherCode: this.otherCode } : notice)
  }

  /** The clauses go into the first line. */
  #withCauses(failure: string): string {
    const clauses = this.otherCauses(failure).map(clause => `; ${clause}`)
    return failure.replace(/$/m, () => clauses.join(''))
  }

  override fail(error: unknown, remedy: Remedy): void {
    const message = error instanceof Error ? error.message : String(error)
    // The command reports a failure of the job itself, and it also shows the errors of a node that it has started.
    if (!this.failed.aborted) this.#logger[remedy === 'nothing' ? 'info' : 'error'](message)
    super.fail(message, remedy)
  }
}
