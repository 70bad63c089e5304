/** While a copy is under way, the oldest of the later checkpoints are deleted if those have more than this. The newest always stays. */
const MAX_WAITING_BYTES = 2 ** 28

/** A checkpoint that is on disk, but that the node does not know yet. */
export interface HeldCheckpoint {
  name: string
  offer(): Promise<void>
  discard(): Promise<void>
}

/**
 * Holds back a script's checkpoints until another node has the files that the script had saved by then. A job that loses those files with
 * their machine thus still has a checkpoint from which it writes them again. Training goes on meanwhile.
 */
export class HeldCheckpoints {
  readonly #filesCopied: () => Promise<void>
  readonly #onError: (error: Error) => void
  readonly #maxWaiting: number
  /** The checkpoints whose files are being copied, and the later ones. */
  #current: HeldCheckpoint[] = []
  #waiting: HeldCheckpoint[] = []
  #offering: Promise<void> = Promise.resolve()
  #isReleased = false
  #stopWaiting = () => {}

  /** @param bytes - the size of one checkpoint */
  constructor(bytes: number, filesCopied: () => Promise<void>, onError: (error: Error) => void) {
    this.#maxWaiting = Math.max(1, Math.floor(MAX_WAITING_BYTES / bytes))
    this.#filesCopied = filesCopied
    this.#onError = onError
  }

  async add(checkpoint: HeldCheckpoint): Promise<void> {
    // A step may be saved twice.
    this.#waiting = [...this.#waiting.filter(({ name }) => name !== checkpoint.name), checkpoint]
    const oldest = this.#waiting.length > this.#maxWaiting ? this.#waiting.shift() : undefined
    if (this.#current.length === 0) this.#offering = this.#offerAll()
    else if (!this.#current.some(({ name }) => name === oldest?.name)) await oldest?.discard()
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
    while (this.#waiting.length > 0) {
      this.#current = this.#waiting.splice(0)
      const { promise, resolve } = Promise.withResolvers<void>()
      this.#stopWaiting = resolve
      if (!this.#isReleased) await Promise.race([this.#filesCopied(), promise])
      for (const checkpoint of this.#current) await checkpoint.offer().catch(this.#onError)
    }
    this.#current = []
  }
}
