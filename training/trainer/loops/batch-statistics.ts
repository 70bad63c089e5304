// A script's `job.mean` and `job.all_gather`, and the adapters' exchanges, are all sums, for which the code between two steps counts as a
// step of its own. A sum that a change of the group interrupts gives NaN. Inside a step, the script then finishes with substitute rows, and
// the trainer discards the attempt. For `job.mean` between two steps, see `mean` in script/gradients/collectives.py.
import { InvalidParametersError } from '../../../common/index.ts'
import type { GroupMember } from '../../../jobs/records.ts'
import { encodeMessage, type StatisticsMessage } from '../network/messages.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'
import { addPiece, cutPiece, type Vector } from './vector-pieces.ts'
import { allGather, channelTo } from './with-channel.ts'

type StatisticsInit = Pick<SessionInit, 'run' | 'peers' | 'coordinator' | 'reporter'>

/** The code between two steps has the number of the first plus this. */
const BETWEEN = 0.5

/** The length of the sum that shares a script's variables. Only some ranks may ask for it, so another vector counts as zeros in it. */
const OPTIONAL_LENGTH = 258

const FINISHED = new Float64Array(0)

const NO_EFFECT =
  '--sync-batch-norm has no effect, because the model trains no batch normalization layer or its engine does not synchronize them'

/**
 * Sums small vectors over the ranks of one generation in the middle of a step, for synchronized batch normalization and scripts.
 *
 * Each rank sends its vector to every other rank, and adds all vectors in rank order, so all ranks get the same bits after one network
 * delay. Messages arrive in order, so a rank's k-th vector of a step meets every other rank's k-th. A rank that has finished its
 * computation answers further vectors by saying so, and counts as zeros. That covers a rank with an empty batch slice or with fewer
 * micro-batches, and a step without sums costs no message.
 *
 * Nothing here changes the state of the run. When the generation ends, a waiting sum rejects, and the next generation repeats the step.
 */
export class BatchStatistics {
  /** The total time that this rank has waited for the vectors of the others. */
  waitMs = 0
  readonly #init: StatisticsInit
  readonly #generation: Generation
  /** The messages of each other rank that have not been used yet. */
  readonly #inboxes: Map<string, StatisticsMessage[]>
  /** The last step that this rank has finished computing. */
  #finished = 0
  /** The last step that each other rank has said it has finished. */
  readonly #finishedBy = new Map<string, number>()
  /** The sum that the next call of {@link allreduce} stands for. */
  #begun: Promise<Float64Array> | undefined
  #wake = () => {}
  /** Whether the engine has asked for a sum, or the job has been warned that it does not. */
  #used: boolean

  /** @param before - the object of the previous generation */
  constructor(init: StatisticsInit, generation: Generation, before?: BatchStatistics) {
    this.#init = init
    this.#generation = generation
    this.#inboxes = new Map(generation.record.members.flatMap(({ trainer }) => (trainer === init.peers.self ? [] : [[trainer, []]])))
    this.#used = before === undefined ? false : before.#used
    generation.signal.addEventListener('abort', () => this.#wake())
  }

  /** Waits until all other ranks have entered the generation, because they would drop a message that came earlier. */
  async begin(): Promise<void> {
    await allGather(this.#init.peers, this.#generation, 'statistics', Buffer.alloc(1))
  }

  receive(from: string, message: StatisticsMessage): void {
    const inbox = this.#inboxes.get(from)
    if (message.generation !== this.#generation.record.generation || inbox === undefined) return
    if (message.values.length === 0) this.#finishedBy.set(from, message.step)
    if (message.step > this.#finished) inbox.push(message)
    else if (message.values.length > 0) this.#send([from], message.step, FINISHED)
    this.#wake()
  }

  /**
   * Replaces `values` with their sum over all ranks. Calls must not overlap.
   *
   * @param among - the ranks that take part, if they are not all
   * @throws AbortedError if the generation ends first, InvalidParametersError if the ranks' vectors differ in length
   */
  async allreduce(step: number, values: Vector, among = this.#generation.record.members): Promise<void> {
    const [begun, began] = [this.#begun, performance.now()]
    this.#begun = undefined
    this.#used = true
    values.set(await (begun ?? this.#sum(step, values, among)))
    if (among.length > 1) this.waitMs += performance.now() - began
  }

  /** Begins the first sum of {@link after} while the gradients of `step` travel. Call it after {@link finish}. */
  beginSumAfter(step: number, values: Vector): void {
    this.#begun = this.#sum(step + BETWEEN, values, this.#generation.record.members)
    // The step may never be applied.
    this.#begun.catch(() => {})
  }

  /** The ranks send one piece in each round, which bounds the messages that wait. */
  async #sum(step: number, values: Vector, among: readonly GroupMember[]): Promise<Float64Array> {
    const others = among.flatMap(({ trainer }) => (this.#inboxes.has(trainer) ? trainer : []))
    const sum = new Float64Array(values.length)
    for (let start = 0, hasMore = values.length > 0; hasMore;) {
      const { piece: own, end } = cutPiece(values, start)
      this.#generation.signal.throwIfAborted()
      const unfinished = others.filter(trainer => this.#inboxes.get(trainer)![0]?.values.length !== 0)
      this.#send(unfinished, step, own)
      hasMore = false
      for (const { trainer } of among) {
        const inbox = this.#inboxes.get(trainer)
        const piece = inbox === undefined ? own : await this.#next(inbox, step)
        if (piece.length === 0) continue
        if (piece[0] !== values.length && [piece[0], values.length].includes(OPTIONAL_LENGTH)) continue
        if (piece[0] !== values.length) throw unequalLengths(step, values.length, piece[0])
        if (addPiece(sum, piece)) hasMore = true
      }
      start = end
    }
    return sum
  }

  /**
   * Call it when this rank has computed its gradients for `step`, even if it had no samples.
   *
   * @param samples - the number of samples for which the engine should have asked for sums
   */
  finish(step: number, samples: number): void {
    this.#generation.signal.throwIfAborted()
    this.#leave(step)
    if (this.#used || samples === 0 || this.#generation.rank > 0) return
    this.#used = true
    this.#init.reporter.warn(NO_EFFECT)
  }

  /** Returns the sums for a script's code between `step` and the next step, which count as a step of their own. */
  after(step: number, among = this.#generation.record.members) {
    const between = step + BETWEEN
    const allreduce = (values: Vector) => this.allreduce(between, values, among)
    const index = among.findIndex(({ trainer }) => trainer === this.#init.peers.self)
    return { count: among.length, index, allreduce, finish: () => this.#leave(between) }
  }

  /** Tells the other ranks that this one has finished the code after `step`, although they have not asked. */
  confirmCodeAfter(step: number): void {
    this.#send([...this.#inboxes.keys()], step + BETWEEN, FINISHED)
  }

  hasConfirmedCodeAfter(step: number, trainer: string): boolean {
    return (this.#finishedBy.get(trainer) ?? 0) > step
  }

  #leave(step: number): void {
    this.#finished = step
    for (const [trainer, inbox] of this.#inboxes) for (const message of inbox.splice(0)) this.receive(trainer, message)
  }

  /** Returns a rank's next vector of the current step, which is empty if the rank has finished. */
  async #next(inbox: StatisticsMessage[], step: number): Promise<Float64Array> {
    while (inbox.length === 0) {
      this.#generation.signal.throwIfAborted()
      await new Promise<void>(resolve => {
        this.#wake = resolve
      })
    }
    // That rank may already wait for a sum of a later step.
    const values = inbox[0].step > step ? FINISHED : inbox[0].values
    if (values.length > 0) inbox.shift()
    return values
  }

  #send(trainers: string[], step: number, values: Float64Array): void {
    const { record, signal } = this.#generation
    if (signal.aborted) return
    const bytes = encodeMessage({ type: 'statistics', generation: record.generation, step, values })
    for (const trainer of trainers) {
      try {
        channelTo(this.#init.peers, trainer).message(bytes)
      } catch (error) {
        // The report ends the generation, and with it the wait of every rank.
        this.#init.coordinator.reportFault(error as Error, trainer)
      }
    }
  }
}

function unequalLengths(step: number, own: number, other: number): Error {
  return new InvalidParametersError(
    `in step ${Math.floor(step)}, one trainer synchronized ${own} batch statistics and another ${other}; all must run the ` +
      'same normalization layers under --sync-batch-norm, and the same calls of job.mean and job.all_gather in a script'
  )
}
