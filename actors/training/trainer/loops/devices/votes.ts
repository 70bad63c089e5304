import type { VoteMessage } from '../../network/messages.ts'

/** What this trainer has heard from another one in the current generation. */
interface Voter {
  /** Its votes that have not been counted yet. */
  inbox: VoteMessage[]
  /** Whether its channel has closed. */
  isGone: boolean
}

/**
 * The votes with which the members of a device group agree to enter their next collective. A member sends each vote to all others at once,
 * and says so when it casts no more. Messages arrive in order, so all members that stay alive see the same outcome of every vote.
 */
export class Votes {
  readonly #self: string
  readonly #send: (to: string, message: VoteMessage) => void
  readonly #voters = new Map<string, Voter>()
  /** The latest generation that each connected trainer has left. Its word may arrive before this trainer has begun that generation. */
  readonly #left = new Map<string, number>()
  #generation = 0
  #abandoned: number | undefined
  #wake = () => {}

  /** @param send - it may drop a message if the channel has closed, which {@link disconnected} then reports */
  constructor(self: string, send: (to: string, message: VoteMessage) => void) {
    this.#self = self
    this.#send = send
  }

  /**
   * Promises the trainers that may be in this one's group either a vote or word that none will come. Call it before any of them can ask for a vote, and
   * after the last vote of the previous generation has been decided.
   */
  begin(generation: number, trainers: readonly string[], signal: AbortSignal): void {
    signal.throwIfAborted()
    const others = trainers.filter(trainer => trainer !== this.#self)
    this.#generation = generation
    this.#voters.clear()
    for (const trainer of others) this.#voters.set(trainer, { inbox: [], isGone: false })
    signal.addEventListener('abort', () => {
      for (const trainer of others) this.#send(trainer, { type: 'vote', generation, values: new Float32Array(0) })
    })
  }

  receive(from: string, message: VoteMessage): void {
    if (message.values.length === 0) this.#left.set(from, Math.max(message.generation, this.#left.get(from) ?? 0))
    else if (message.generation === this.#generation) this.#voters.get(from)?.inbox.push(message)
    this.#wake()
  }

  disconnected(trainer: string): void {
    const voter = this.#voters.get(trainer)
    if (voter !== undefined) voter.isGone = true
    this.#left.delete(trainer)
    this.#wake()
  }

  isGone(trainer: string): boolean {
    return this.#voters.get(trainer)?.isGone === true
  }

  /** Ends the wait for the pending vote, and for all later ones of a generation. The others may be left in a collective. */
  abandon(generation: number): void {
    this.#abandoned = generation
    this.#wake()
  }

  /** Votes for the next collective. @returns the values of all `trainers`, or undefined if one of them will not enter it */
  async cast(trainers: readonly string[], values: Float32Array): Promise<Float32Array[] | undefined> {
    const others = trainers.filter(trainer => trainer !== this.#self)
    for (const trainer of others) this.#send(trainer, { type: 'vote', generation: this.#generation, values })
    const voters = others.map(trainer => this.#voters.get(trainer)!)
    const hasLeft = (trainer: string) => (this.#left.get(trainer) ?? 0) >= this.#generation
    for (;;) {
      if (this.#abandoned === this.#generation) return undefined
      if (voters.some(({ inbox, isGone }, i) => isGone || (hasLeft(others[i]!) && inbox.length === 0))) return undefined
      if (voters.every(({ inbox }) => inbox.length > 0)) break
      await new Promise<void>(resolve => {
        this.#wake = resolve
      })
    }
    return trainers.map(trainer => (trainer === this.#self ? values : this.#voters.get(trainer)!.inbox.shift()!.values))
  }
}
