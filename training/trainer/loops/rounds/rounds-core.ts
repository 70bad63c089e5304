// Decides at which step the ranks end an averaging round early. Two rules keep the local steps since the last commit:
//
// - A planned change, such as a join or a stop, waits for the round. Each rank offers its next step, and all commit at the highest offer.
// - After any other change, the survivors tell each other which round they hold. If it is the same one, they continue it up to the furthest
//   rank's step. Otherwise all return to the commit.

/** What a member of a new generation still has of the round that the change has interrupted. */
export interface HeldRound {
  /** The generation that assigned the round's samples, or 0 if the member has no round that it could continue. */
  origin: number
  /** The step after which the round began, and the member's last local step. */
  start: number
  reached: number
}

/**
 * Returns the step up to which the members continue the interrupted round, or undefined if they start from the last commit.
 *
 * @param held - by rank
 * @param start - the step of that commit
 * @param workers - the sets of ranks that take each step together
 */
export function continuedUntil(held: readonly HeldRound[], start: number, workers: readonly number[][] = []): number | undefined {
  const { origin } = held[0]
  if (origin === 0 || held.some(round => round.origin !== origin || round.start !== start)) return undefined
  if (workers.some(ranks => ranks.some(rank => held[rank].reached !== held[ranks[0]].reached))) return undefined
  const furthest = Math.max(...held.map(round => round.reached))
  return furthest > start ? furthest : undefined
}

/** Each rank offers its next step as the last one, and does not complete it before it has all offers. So none has passed the highest. */
export class LastStepOffers {
  readonly #ranks: number
  readonly #steps = new Map<string, number>()

  constructor(ranks: number) {
    this.#ranks = ranks
  }

  add(trainer: string, step: number): void {
    if (!this.has(trainer)) this.#steps.set(trainer, step)
  }

  has(trainer: string): boolean {
    return this.#steps.has(trainer)
  }

  /** It is undefined until all ranks have made their offers. */
  get agreed(): number | undefined {
    return this.#steps.size === this.#ranks ? Math.max(...this.#steps.values()) : undefined
  }
}
