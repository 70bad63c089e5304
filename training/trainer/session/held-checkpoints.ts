/** A checkpoint that is on disk, but that the node does not know yet. */
export interface HeldCheckpoint {
  name: string
  offer(): Promise<void>
  discard(): Promise<void>
}

/**
 * Holds back a script's checkpoints until another node has the files that the script had saved by then. A job that loses those files with
 * their machine thus still has a checkpoint from which it writes them again. Training goes on meanwhile.
 *
 * Two checkpoints wait at most: the one whose files are being copied, and the newest.
 */
export class HeldCheckpoints {
  readonly #filesCopied: () => Promise<void>
  readonly #onError: (error: Error) => void
  #current: HeldCheckpoint | undefined
  #next: HeldCheckpoint | undefined
  #offering: Promise<void> = Promise.resolve()
  #isReleased = false
  #stopWaiting = () => {}

  constructor(filesCopied: () => Promise<void>, onError: (error: Error) => void) {
    this.#filesCopied = filesCopied
    this.#onError = onError
  }

  async add(checkpoint: HeldCheckpoint): Promise<void> {
    const replaced = this.#next
    this.#next = checkpoint
    // A step may be saved twice.
    const isNeeded = replaced?.name === checkpoint.name || replaced?.name === this.#current?.name
    if (this.#current === undefined) this.#offering = this.#offerAll()
    else if (!isNeeded) await replaced?.discard()
  }

  /** Resolves when no checkpoint is held. */
  idle(): Promise<void> {
    return this.#offering
  }

  /** Offers the checkpoints at once, because a later one is about to be offered. */
  async release(): Promise<void> {
    this.#isReleased = true
    this.#stopWaiting()
    await this.#offering
    this.#isReleased = false
  }

  async #offerAll(): Promise<void> {
    while (this.#next !== undefined) {
      this.#current = this.#next
      this.#next = undefined
      const { promise, resolve } = Promise.withResolvers<void>()
      this.#stopWaiting = resolve
      if (!this.#isReleased) await Promise.race([this.#filesCopied(), promise])
      await this.#current.offer().catch(this.#onError)
    }
    this.#current = undefined
  }
}
