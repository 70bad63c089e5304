/**
 * Chooses the step after which all ranks of a generation wait for the next one, without I/O.
 *
 * The coordinator's request reaches the ranks at different times, so only one of them, the leader, follows it. It names the first step to
 * which it has not contributed, because no rank can have finished that. A rank that hears of it only after it has begun the next step
 * counts as paused too, and the vote discards that attempt. Safety never depends on a pause, because the vote freezes all ranks.
 */
export class StepPause {
  /** The generation's last step, once it is known. */
  step: number | undefined
  /** The last step whose gradients this rank has given to the exchange. */
  contributed: number
  readonly #isLeader: boolean
  #finished: number

  /** @param first - the step that the generation starts from. It takes at least one more, in which its own joiners get the state. */
  constructor(first: number, isLeader: boolean) {
    this.#finished = this.contributed = first
    this.#isLeader = isLeader
  }

  get isReached(): boolean {
    return this.step !== undefined && this.#finished >= this.step
  }

  /** Call it with each reply to a heartbeat. Returns the step to tell the other ranks, again each time, since they may start later. */
  announcement(isRequested: boolean): number | undefined {
    if (!this.#isLeader) return undefined
    if (isRequested) this.step ??= this.contributed + 1
    return this.step
  }

  /** Records that this rank has finished `step`, and returns whether it must not begin another. */
  holdsAt(step: number): boolean {
    this.#finished = step
    return this.isReached
  }
}
