import { NotFoundError, pause, systemClock } from '../../common/index.ts'

/** How often the list of holders is renewed. */
const REFRESH_INTERVAL_MS = 250
/** How often in a row a holder may fail before it counts as lacking the content. The delay between two attempts doubles. */
const MAX_FAILURES = 5
const RETRY_DELAY_MS = 100

export interface HoldersInit {
  /** Names the content in errors. */
  name: string
  candidates(): readonly string[]
  /** Returns the other live nodes. */
  alive(): readonly string[]
  patienceMs: number
}

/** Tracks which nodes can deliver the content of one download. */
export class Holders {
  /** The nodes that have delivered a piece. They keep the content for this reader, even if they no longer offer it. */
  readonly used = new Set<string>()
  readonly #init: HoldersInit
  readonly #failures = new Map<string, { count: number; retryAt: number }>()
  #live: string[] = []
  /** Another reader, which is the only node to ask until it fails. */
  #source: string | undefined
  #listedAt = Number.NEGATIVE_INFINITY
  #deliveredAt = performance.now()
  #error: { peer: string; error: Error } | undefined

  constructor(init: HoldersInit) {
    this.#init = init
  }

  /** @param source - another reader to fetch from, or undefined for the holders */
  prefer(source: string | undefined): void {
    this.#source = source !== undefined && !this.#failures.has(source) ? source : undefined
    this.#listedAt = Number.NEGATIVE_INFINITY
  }

  isReader(peer: string): boolean {
    return peer === this.#source
  }

  /** Returns the nodes that may be asked now. */
  available(): string[] {
    const now = performance.now()
    if (now - this.#listedAt >= REFRESH_INTERVAL_MS) {
      const known = new Set([...this.used, ...this.#init.candidates()])
      const alive = this.#init.alive()
      this.#live = this.#source !== undefined && alive.includes(this.#source) ? [this.#source] : alive.filter(peer => known.has(peer))
      this.#listedAt = now
    }
    return this.#live.filter(peer => (this.#failures.get(peer)?.retryAt ?? 0) <= now)
  }

  /** Waits for a node to ask. @throws NotFoundError if none has the content, or else the last error of one that is still alive */
  async next(signal: AbortSignal): Promise<string> {
    for (;;) {
      const failures = (peer: string) => this.#failures.get(peer)?.count ?? 0
      const [best] = this.available().sort((a, b) => failures(a) - failures(b))
      const isHopeless = this.#live.every(peer => failures(peer) >= MAX_FAILURES)
      if (isHopeless && performance.now() - this.#deliveredAt >= this.#init.patienceMs) {
        if (this.#error !== undefined && this.#live.includes(this.#error.peer)) throw this.#error.error
        throw new NotFoundError(`no live node holds ${this.#init.name}; try again when its holder is back`)
      }
      if (best !== undefined) return best
      await pause(systemClock, RETRY_DELAY_MS, signal)
    }
  }

  delivered(peer: string): void {
    this.used.add(peer)
    this.#failures.delete(peer)
    this.#deliveredAt = performance.now()
    this.#error = undefined
  }

  failed(peer: string, error: Error): void {
    const now = performance.now()
    if (peer === this.#source) this.prefer(undefined)
    const earlier = this.#failures.get(peer) ?? { count: 0, retryAt: 0 }
    // A broken connection fails all pieces in flight, which counts once.
    if (earlier.retryAt > now) return
    const isMissing = error instanceof NotFoundError
    const count = isMissing ? MAX_FAILURES : Math.min(MAX_FAILURES, earlier.count + 1)
    this.#failures.set(peer, { count, retryAt: now + RETRY_DELAY_MS * 2 ** (count - 1) })
    this.#listedAt = Number.NEGATIVE_INFINITY
    if (!isMissing) this.#error = { peer, error }
  }
}
