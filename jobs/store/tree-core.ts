// Arranges the nodes that fetch one content at the same time, so that no node sends it to more than a few.

/** A node sends a content to this many readers at a time. */
export const FAN_OUT = 3
/** How often a reader asks for its source. */
export const ASK_INTERVAL_MS = 2000
/** A reader that has not asked for this long has given up. */
export const SILENCE_MS = 5 * ASK_INTERVAL_MS

/**
 * The first readers fetch from the holders, the next ones from readers that have finished, and all others from an earlier reader, which
 * passes on what it has so far. Readers move up as others finish, so a slow one does not keep those behind it.
 */
export class ReaderTree {
  /** When each reader last asked, in the order of their first requests. */
  readonly #reading = new Map<string, number>()
  readonly #finished = new Set<string>()
  readonly #direct: number

  /** @param holders - the number of nodes that had the content before these readers */
  constructor(holders: number) {
    this.#direct = FAN_OUT * holders
  }

  /** Returns the node that a reader should fetch from, or undefined for the holders. */
  sourceFor(reader: string, alive: ReadonlySet<string>, now: number): string | undefined {
    for (const [node, askedAt] of this.#reading) if (now - askedAt > SILENCE_MS || !alive.has(node)) this.#reading.delete(node)
    this.#reading.set(reader, now)
    this.#finished.delete(reader)
    const reading = [...this.#reading.keys()]
    const finished = [...this.#finished].filter(node => alive.has(node))
    const place = reading.indexOf(reader) - this.#direct
    if (place < 0) return undefined
    if (place < FAN_OUT * finished.length) return finished[place % finished.length]
    return reading[Math.floor(place / FAN_OUT) - finished.length]
  }

  finish(reader: string): void {
    if (this.#reading.delete(reader)) this.#finished.add(reader)
  }
}
