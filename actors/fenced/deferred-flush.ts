import { actorOf } from './partitions/partition-core.ts'

export interface DeferredFlushInit {
  /** The names of the actor types. Their commits may have to wait for a free thread, so this suits only those that can be repeated. */
  actors: readonly string[]
  /** Runs a write to the store at once, and resolves when it and all earlier ones are on disk. */
  run(write: () => void): Promise<void>
}

/** Lets the replicas of some actors be written without waiting for the disk, and holds back their answers until the changes are on it. */
export class DeferredFlush {
  readonly #init: DeferredFlushInit | undefined
  /** Whether the last write has reached the disk. It is undefined once that has succeeded. */
  #pending: Promise<boolean> | undefined
  #hasFailed = false

  constructor(init: DeferredFlushInit | undefined) {
    this.#init = init
  }

  covers(name: string): boolean {
    return this.#init?.actors.includes(actorOf(name)) ?? false
  }

  /** @throws the error of `write` */
  write(write: () => void): void {
    const end = (isFlushed: boolean): boolean => {
      this.#hasFailed = !isFlushed
      if (isFlushed && this.#pending === flush) this.#pending = undefined
      return isFlushed
    }
    // The check of the state folder reports the error of a flush.
    const flush: Promise<boolean> = this.#init!.run(write).then(
      () => end(true),
      () => end(false)
    )
    this.#pending = flush
  }

  /** Calls `answer` once all writes so far have reached the disk, or have failed to. */
  afterFlush(name: string, answer: (isFlushed: boolean) => void): void {
    if (this.#pending === undefined || !this.covers(name)) {
      answer(true)
      return
    }
    if (this.#hasFailed) this.write(() => {})
    void this.#pending.then(answer)
  }
}
