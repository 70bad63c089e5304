/** A set of 64-bit hashes of states, each with the most faults that were left when it was reached. It takes about 20 bytes for a state. */
export class Visited {
  size = 0
  #hashes = new Int32Array(2 * 1024)
  /** One more than the faults that were left, so that 0 marks a free slot. */
  #marks = new Uint8Array(1024)

  /** Returns false if the state has been reached before with at least as many faults left. */
  add(high: number, low: number, faultsLeft: number): boolean {
    if (4 * this.size > 3 * this.#marks.length) this.#grow()
    const [hashes, marks] = [this.#hashes, this.#marks]
    let slot = low & (marks.length - 1)
    while (marks[slot] !== 0 && (hashes[2 * slot] !== high || hashes[2 * slot + 1] !== low)) slot = (slot + 1) & (marks.length - 1)
    if (marks[slot]! > faultsLeft) return false
    if (marks[slot] === 0) this.size++
    hashes[2 * slot] = high
    hashes[2 * slot + 1] = low
    marks[slot] = faultsLeft + 1
    return true
  }

  #grow(): void {
    const [hashes, marks] = [this.#hashes, this.#marks]
    this.#hashes = new Int32Array(2 * hashes.length)
    this.#marks = new Uint8Array(2 * marks.length)
    this.size = 0
    for (let slot = 0; slot < marks.length; slot++)
      if (marks[slot] !== 0) this.add(hashes[2 * slot]!, hashes[2 * slot + 1]!, marks[slot]! - 1)
  }
}
