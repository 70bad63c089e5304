import { pause } from '../../../../common/index.ts'
import { scaledByLoad } from '../../../../mesh/index.ts'
import type { HaltMessage } from '../../network/messages.ts'
import { Patience } from '../../session/patience.ts'
import type { SessionInit } from '../../session/session.ts'
import type { Generation } from '../generations-core.ts'
import { LastStepOffers } from './rounds-core.ts'

/** How long a stop waits for a group that is changing or does not answer. A rank answers without waiting for its device. */
const ANSWER_TIMEOUT_MS = 8000
const POLL_INTERVAL_MS = 20
/** If the change for which the ranks have paused does not come within this time, they ask for a generation in which they go on. */
const PAUSE_TIMEOUT_MS = 60_000

/** Makes the ranks of a generation end their round at the same step and pause, so that a change of the group undoes nothing. */
export class RoundEnd {
  /** Whether this rank takes no further step in its generation. */
  isClosed = false
  onClosed: (() => void) | undefined
  readonly #init: SessionInit
  readonly #generation: Generation
  readonly #offers: LastStepOffers
  readonly #decided = Promise.withResolvers<void>()
  #isRequested = false
  /** The last step that can no longer be made the last one. It is undefined until the strategy has started. */
  #passed: number | undefined

  constructor(init: SessionInit, generation: Generation) {
    this.#init = init
    this.#generation = generation
    this.#offers = new LastStepOffers(generation.record.members.length)
    generation.signal.addEventListener('abort', () => this.#decided.resolve())
  }

  /** Whether all ranks have agreed on a step, and are on their way to it. */
  get isUnderWay(): boolean {
    const { record, self, signal } = this.#generation
    const areConnected = record.members.every(({ trainer }) => trainer === self || this.#init.peers.channel(trainer) !== undefined)
    return this.#offers.agreed !== undefined && areConnected && !signal.aborted
  }

  /** Call it when all ranks have entered the generation, because they would drop an earlier offer. */
  begin(step: number): void {
    this.#passed = step
    if (this.#isRequested) this.request()
  }

  /** Any rank may call it, any number of times. */
  request(): void {
    const { record, self, signal } = this.#generation
    this.#isRequested = true
    if (this.#passed === undefined || this.#offers.has(self) || signal.aborted) return
    const offer = { type: 'halt', generation: record.generation, step: this.#passed + 1 } as const
    for (const { trainer } of record.members) if (trainer !== self) this.#init.peers.send(trainer, offer)
    this.received(self, offer)
  }

  received(from: string, { generation, step }: HaltMessage): void {
    if (generation !== this.#generation.record.generation || !this.#generation.includes(from)) return
    this.#offers.add(from, step)
    if (this.#offers.agreed !== undefined) this.#decided.resolve()
    this.request()
  }

  /** Call it before the strategy gets the gradients of `step`. */
  async isLast(step: number): Promise<boolean> {
    if (this.#isRequested) await this.#decided.promise
    this.#passed = Math.max(this.#passed!, step)
    return step === this.#offers.agreed
  }

  /** Call it between two steps. Returns whether the training loop has to end here. */
  closeIfDue(): boolean {
    const { run, coordinator, clock } = this.#init
    const { signal } = this.#generation
    if (signal.aborted || !(run.finished || run.progress.step === this.#offers.agreed)) return false
    this.isClosed = true
    this.onClosed?.()
    if (run.finished) return true
    const goOn = () => coordinator.reportFault(new Error('the trainers have ended their round for a change that has not come'))
    signal.addEventListener('abort', clock.setTimer(PAUSE_TIMEOUT_MS, goOn))
    return true
  }
}

/**
 * Ends the round before a trainer stops. It gives up after `timeoutMs` without progress, or earlier if the group cannot do it.
 *
 * @param current - returns the object of the trainer's present generation
 */
export async function endRound(
  { clock }: Pick<SessionInit, 'clock'>,
  current: () => RoundEnd | undefined,
  timeoutMs: number,
  progress: () => number
): Promise<void> {
  const { signal } = new AbortController()
  const patience = new Patience(clock, timeoutMs, progress)
  let polls = 0
  // A group that copies its state to a joiner cannot answer yet.
  const forAnswers = new Patience(clock, scaledByLoad(ANSWER_TIMEOUT_MS), () => progress() + (current()?.isUnderWay ? ++polls : polls))
  for (let end = current(); end !== undefined && !end.isClosed; end = current()) {
    end.request()
    if (patience.isOver() || forAnswers.isOver()) return
    await pause(clock, POLL_INTERVAL_MS, signal)
  }
}
