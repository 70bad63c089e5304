import { MAX_CHUNK_BYTES } from '../limits.ts'

const PIECES_PER_WINDOW = 4
const MIN_WINDOW_BYTES = 128 * 1024
const MAX_WINDOW_BYTES = 16 * 2 ** 20
/** A smaller piece counts as this large, which bounds the number of requests. */
const MIN_COUNTED_BYTES = 32 * 1024
/** How much longer than twice the fastest piece another may take before the window shrinks. */
const TARGET_DELAY_MS = 25

/**
 * Limits the bytes that have been requested from one peer and have not arrived. The limit follows the delay of the pieces, as in LEDBAT
 * (RFC 6817), so the link is full but its queues stay short. Heartbeats share those queues, and a requested piece can no longer give way.
 */
export class ReadWindow {
  #limit = MIN_WINDOW_BYTES
  #inFlight = 0
  /** The bytes that have arrived late since the last piece that was in time. */
  #lateBytes = 0
  #fastestMs = Number.POSITIVE_INFINITY
  readonly #waiting: { bytes: number; start(): void }[] = []

  /** Whether another piece would be requested at once. */
  get hasRoom(): boolean {
    return this.#inFlight < this.#limit
  }

  /** The size of a piece that suits the link. */
  get pieceBytes(): number {
    return Math.min(MAX_CHUNK_BYTES, 2 ** Math.floor(Math.log2(this.#limit / PIECES_PER_WINDOW)))
  }

  /** Calls `read` once there is room. If there is room now, the piece takes it before this call returns. */
  async run<T>(pieceBytes: number, read: () => Promise<T>): Promise<T> {
    const bytes = Math.max(pieceBytes, MIN_COUNTED_BYTES)
    await new Promise<void>(start => {
      this.#waiting.push({ bytes, start })
      this.#startNext()
    })
    const started = performance.now()
    try {
      const result = await read()
      this.#adapt(bytes, performance.now() - started)
      return result
    } finally {
      this.#inFlight -= bytes
      this.#startNext()
    }
  }

  #adapt(bytes: number, elapsedMs: number): void {
    this.#fastestMs = Math.min(this.#fastestMs, elapsedMs)
    const isLate = elapsedMs > 2 * this.#fastestMs + TARGET_DELAY_MS
    this.#lateBytes = isLate ? this.#lateBytes + bytes : 0
    // A pause of either process delays one window of pieces. Only a delay that outlasts it is a queue.
    if (this.#lateBytes > this.#limit) this.#limit = Math.max(MIN_WINDOW_BYTES, this.#limit - bytes / 2)
    else if (!isLate && 2 * this.#inFlight >= this.#limit) this.#limit = Math.min(MAX_WINDOW_BYTES, this.#limit + bytes / 2)
  }

  #startNext(): void {
    while (this.hasRoom && this.#waiting.length > 0) {
      const { bytes, start } = this.#waiting.shift()!
      this.#inFlight += bytes
      start()
    }
  }
}
