import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { AbortedError, CrashedError, InvalidParametersError, NotFoundError } from '../../../../common/index.ts'
import { matesOf, replicaMembers } from '../../../../jobs/records.ts'
import { transferName } from '../../../collectives/collective.ts'
import type { ReplicaEngine } from '../../../spec/parts.ts'
import { encodeMessage, type ReplicaMessage } from '../../network/messages.ts'
import type { SessionInit } from '../../session/session.ts'
import { CommitRule } from '../commit-core.ts'
import type { Generation } from '../generations-core.ts'
import { withChannel } from '../with-channel.ts'
import { ChannelLink } from './replica-link.ts'
import type { Commit, Model } from './whole-model.ts'

/**
 * What a trainer with one part of a split model does with the holders of the other parts during one generation. Its methods reject with
 * `AbortedError` when the generation ends.
 */
export class Replica implements Model {
  /** Whether {@link connectAtOnce} is in progress. */
  isConnecting = false
  /** The norm of the whole model's gradients in the current step, if the job clips them. */
  gradientNorm: number | undefined
  readonly #hasRounds: boolean
  /** The step or round that waits for the other parts. */
  #held: Commit | undefined
  readonly #init: SessionInit
  readonly #generation: Generation
  /** The trainers of this replica, by part. */
  readonly #mates: string[]
  /** The other trainers of all replicas. */
  readonly #others: string[]
  readonly #link: ChannelLink
  readonly #rule: CommitRule
  /** The numbers that each mate has sent for sums, and that have not been used yet. */
  readonly #terms: Map<string, number[]>
  #joining: Promise<void> | undefined
  #wake = () => {}

  constructor(init: SessionInit, generation: Generation, hasRounds: boolean) {
    const { run, peers, coordinator } = init
    const { whole, rank, signal } = generation
    this.#init = init
    this.#generation = generation
    this.#hasRounds = hasRounds
    this.#mates = matesOf(whole, peers.self).map(member => member.trainer)
    this.#others = replicaMembers(whole).flatMap(({ trainer }) => (trainer === peers.self ? [] : trainer))
    const folder = join(run.folder, '.replicas', `${whole.generation}-${rank}`)
    const spansNodes = new Set(matesOf(whole, peers.self).map(member => member.node)).size > 1
    this.#link = new ChannelLink({ peers, coordinator, signal, folder, spansNodes, generation: whole.generation, mates: this.#mates })
    this.#rule = new CommitRule(generation, run)
    this.#terms = new Map(this.#mates.map(mate => [mate, []]))
    signal.addEventListener('abort', () => this.#wake())
  }

  /** Waits until all trainers have the starting state, because they would drop an earlier message, and then connects the engines. */
  join(): Promise<void> {
    this.#joining ??= this.#join()
    return this.#joining
  }

  /**
   * Like {@link join}, but a script does not put off connecting until its first step. It may restart to connect, which would end a device
   * group that had been formed before. Either all parts call it or none does.
   */
  async connectAtOnce(): Promise<void> {
    this.isConnecting = true
    try {
      await this.join()
      if (this.#engine.connect !== undefined) await this.#connecting(this.#engine.connect())
    } finally {
      this.isConnecting = false
    }
  }

  #connecting(work: Promise<void>): Promise<void> {
    const { run, reporter } = this.#init
    return run.watchdog.watch('connecting to the other parts of its replica', work).catch(async error => {
      // The engine has found that these devices cannot work together, so a restart would not help.
      if (error instanceof NotFoundError) await reporter.giveUpDevice(error.message)
      throw error
    })
  }

  async #join(): Promise<void> {
    const { run } = this.#init
    const { record, signal } = this.#generation
    const id = transferName(record.generation, 'replica')
    const greet = (trainer: string) =>
      withChannel(this.#init, signal, trainer, async channel => {
        await Promise.all([channel.send(id, new Uint8Array(1), { signal }), channel.receive(id, new Uint8Array(1), { signal })])
      })
    await Promise.all(this.#others.map(greet)).catch(() => signal.throwIfAborted())
    await this.#shareLossScale()
    await mkdir(this.#link.folder, { recursive: true })
    signal.throwIfAborted()
    await this.#connecting(this.#engine.join(this.#link))
    if (!this.#link.spansNodes || run.part!.split !== 'shard' || run.part!.index > 0) return
    const message = `the ${this.#mates.length} shards of a replica are on several nodes, and exchange on the trusted network`
    this.#init.reporter.event({ type: 'log', level: 'info', message, node: record.members[this.#generation.rank]!.node })
  }

  receive(from: string, { generation, topic, value }: ReplicaMessage): void {
    if (generation !== this.#generation.record.generation) return
    if (topic === 'data') this.#link.announced(from, value)
    else if (topic === 'term') this.#terms.get(from)?.push(value)
    else this.#rule.heard(from, value)
    this.#wake()
  }

  /** Returns the divisor of the pass's loss. If the pass overflowed in any part of the replica, all of them discard it. */
  async afterPass(): Promise<number> {
    const { run, checkpoints } = this.#init
    // A part's checkpoint is written from the arenas during the pass.
    await checkpoints.stateReleased()
    if (run.scaler !== undefined && (await this.#sum(Number(run.scaler.overflowed))) > 0) run.scaler.discard(run.arenas.gradients)
    if (this.#hasRounds) this.gradientNorm = await this.#computeNorm()
    return run.tail().denominator
  }

  /** Call it when the gradients are final. */
  async #computeNorm(): Promise<number | undefined> {
    const { run } = this.#init
    // A script may clip after the generation has ended, when its stages can no longer reach each other.
    const mayClip = run.job.spec.optimizer.clipNorm !== undefined || (run.engine.loop.callsOptimizer && run.part?.split === 'pipeline')
    if (!mayClip) return undefined
    const place = run.device.stepOptions.keepGradients ? 'device' : 'host'
    const squares = run.tail().denominator === 0 ? 0 : await this.#engine.gradientSquares(place)
    return Math.sqrt(await this.#sum(squares))
  }

  /** Returns whether all parts have passed the same number. */
  async areEqual(own: number): Promise<boolean> {
    const first = await this.#sum(this.#init.run.part!.index === 0 ? own : 0)
    return (await this.#sum(Number(own !== first))) === 0
  }

  /** Whether the time for a checkpoint has come on any part. All parts must ask at each step, and get the same answer. */
  async isCheckpointOverdue(): Promise<boolean> {
    return (await this.#sum(Number(this.#init.checkpoints.isOverdue))) > 0
  }

  commit(commit: Commit): void {
    this.#held = commit
  }

  /** Prepares that commit, and applies it once all trainers have prepared it. If the generation ends first, the next one settles it. */
  async afterExchange(effectsDone: Promise<void>): Promise<void> {
    await effectsDone
    const held = this.#held
    this.#held = undefined
    if (held === undefined || this.#generation.signal.aborted) return
    if (!this.#hasRounds) this.gradientNorm = await this.#computeNorm()
    const counted = held.count()
    this.#rule.prepare({ before: held.before, after: counted.progress, apply: () => held.apply(counted), discard: held.discard })
    this.#send(this.#others, 'prepared', counted.progress.step)
    await this.#until(() => this.#rule.tryCommit())
  }

  passFailed(error: Error): Promise<never> {
    return Promise.reject(error)
  }

  /** An engine notices a lost part before the generation ends. After any other error it cannot join another generation. */
  failed(error: Error): void {
    if (this.#generation.signal.aborted && !(error instanceof CrashedError)) return
    if (error instanceof AbortedError) this.#init.coordinator.reportFault(error)
    else this.#init.reporter.failed(error)
  }

  get #engine(): ReplicaEngine {
    const { engine, job } = this.#init.run
    if (engine.replica !== undefined) return engine.replica
    throw new InvalidParametersError(`the ${job.spec.engine} engine cannot split a model; remove --shard and --pipeline`)
  }

  /** With local steps each replica has a loss scale of its own, and this one's parts may come from several. They must use the same. */
  async #shareLossScale(): Promise<void> {
    const { scaler, part } = this.#init.run
    if (scaler === undefined) return
    for (const [i, value] of scaler.state.entries()) scaler.state[i] = await this.#sum(part!.index === 0 ? value : 0)
  }

  /** Adds one number of each part in the order of the parts, so that all get the same bits. */
  async #sum(own: number): Promise<number> {
    const { self } = this.#init.peers
    const others = this.#mates.filter(mate => mate !== self)
    const terms = [...this.#terms.values()]
    this.#terms.get(self)!.push(own)
    this.#send(others, 'term', own)
    await this.#until(() => terms.every(queue => queue.length > 0))
    return terms.reduce((sum, queue) => sum + queue.shift()!, 0)
  }

  async #until(isDone: () => boolean): Promise<void> {
    for (;;) {
      this.#generation.signal.throwIfAborted()
      if (isDone()) return
      await new Promise<void>(resolve => {
        this.#wake = resolve
      })
    }
  }

  #send(trainers: readonly string[], topic: ReplicaMessage['topic'], value: number): void {
    const { record, signal } = this.#generation
    const bytes = encodeMessage({ type: 'replica', generation: record.generation, topic, value })
    // A failure is reported, which ends the generation and with it every wait.
    for (const trainer of trainers) withChannel(this.#init, signal, trainer, async channel => channel.message(bytes)).catch(() => {})
  }
}
