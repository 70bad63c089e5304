import type { VoteMessage } from '../../network/messages.ts'

const NO_VOTE = new Float32Array(0)

/** What this trainer has heard from another one in the current generation. */
interface Voter {
  /** Its votes that have not been counted yet. */
  inbox: VoteMessage[]
  /** Whether its channel has closed. */
  isGone: boolean
}

/**
 * The votes with which the members of a device group agree to enter their next collective. A member sends each vote to all others at once,
 * or through its node's first member, and says so when it casts no more. Messages arrive in order, so all members see the same outcome of
 * every vote unless one dies.
 */
export class Votes {
  readonly #self: string
  readonly #send: (to: string, message: VoteMessage) => void
  readonly #voters = new Map<string, Voter>()
  /** The latest generation that each connected trainer has left. Its word may arrive before this trainer has begun that generation. */
  readonly #left = new Map<string, number>()
  #generation = 0
  #abandoned: number | undefined
  #relaying: Promise<Float32Array[] | undefined> | undefined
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
      const leave = () => this.#tell(others, NO_VOTE, generation)
      // That word must not overtake the votes that this member still has to pass on.
      if (this.#relaying === undefined) leave()
      else void this.#relaying.then(leave)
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

  /**
   * Votes for the next collective.
   *
   * @param nodes - the trainers of each node, if they vote through the first of them
   * @returns the values of all `trainers`, or with `nodes` only their {@link tally}. It is undefined if one of them will not enter.
   */
  async cast(trainers: readonly string[], values: Float32Array, nodes?: readonly string[][]): Promise<Float32Array[] | undefined> {
    if (nodes === undefined) {
      this.#tell(trainers, values)
      return await this.#collect(trainers, values)
    }
    const mates = nodes.find(node => node.includes(this.#self))!
    if (mates[0] !== this.#self) {
      this.#tell([mates[0]], values)
      return await this.#collect([mates[0]], values)
    }
    const leaders = nodes.map(([first]) => first)
    this.#relaying = this.#relay(mates, leaders, values)
    return await this.#relaying.finally(() => {
      this.#relaying = undefined
    })
  }

  async #relay(mates: readonly string[], leaders: readonly string[], values: Float32Array): Promise<Float32Array[] | undefined> {
    const ofNode = tally(await this.#collect(mates, values))
    this.#tell(leaders, ofNode ?? NO_VOTE)
    const ofAll = ofNode && tally(await this.#collect(leaders, ofNode))
    this.#tell(mates, ofAll ?? NO_VOTE)
    return ofAll && [ofAll]
  }

  #tell(trainers: readonly string[], values: Float32Array, generation = this.#generation): void {
    for (const trainer of trainers) if (trainer !== this.#self) this.#send(trainer, { type: 'vote', generation, values })
  }

  /** Waits for the next vote of each trainer, and counts `own` for this one if it is among them. */
  async #collect(trainers: readonly string[], own: Float32Array): Promise<Float32Array[] | undefined> {
    const others = trainers.filter(trainer => trainer !== this.#self)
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
    return trainers.map(trainer => (trainer === this.#self ? own : this.#voters.get(trainer)!.inbox.shift()!.values))
  }
}

/** Returns the least of the votes' first values, and the sums of the others. */
function tally(votes: Float32Array[] | undefined): Float32Array | undefined {
  return votes?.reduce((total, vote) => total.map((value, i) => (i === 0 ? Math.min(value, vote[i]) : value + vote[i])))
}
