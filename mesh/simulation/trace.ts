import { hash32, mix32 } from '../../common/index.ts'

/**
 * Records the events of a run as a hash of all of them and the text of the most recent ones. Two runs with the same seed must have the same
 * hash. The text is for debugging.
 */
export class Trace {
  readonly #keep: number
  readonly #lines: string[] = []
  #high = 0
  #low = 0
  #count = 0

  /** @param keep - lines kept for printing */
  constructor(keep = 200) {
    this.#keep = keep
  }

  add(time: number, node: string, what: string): void {
    const microseconds = Math.round(time * 1000)
    this.#high = hash32(what, hash32(node, this.#high ^ microseconds))
    this.#low = mix32(this.#low + this.#high)
    this.#count++
    if (this.#keep === 0) return
    this.#lines.push(`${time.toFixed(3)} ${node} ${what}`)
    if (this.#lines.length > this.#keep * 2) this.#lines.splice(0, this.#keep)
  }

  get hash(): string {
    return `${this.#count}-${this.#high.toString(16).padStart(8, '0')}${this.#low.toString(16).padStart(8, '0')}`
  }

  /** The last lines, oldest first. */
  get lines(): string[] {
    return this.#lines.slice(-this.#keep)
  }
}
