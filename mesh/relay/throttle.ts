import type { Stream } from '@libp2p/interface'
import { Uint8ArrayList } from 'uint8arraylist'

const TICK_MS = 20
/** After a pause, the throttle passes at most this much time's worth of data at once. */
const MAX_BURST_MS = 100

/** The methods through which yamux delivers to a stream, and with which a stream withholds and grants its window. */
interface YamuxStream {
  onData(data: Uint8Array | Uint8ArrayList): void
  onRemoteCloseWrite(): void
  sendPause(): void
  sendResume(): void
}

interface Backlog {
  data: Uint8ArrayList
  deliver(data: Uint8ArrayList): void
  /** Called when all data has been delivered. */
  drained(): void
}

/**
 * Limits the rate at which a set of streams receives. Streams that have data waiting get equal shares, so heartbeats do not queue behind
 * gradients. `Stream.pause` would not do: it releases a whole window at once, and on a slow relay the silence in between looks like a stall.
 */
export class Throttle {
  readonly #bytesPerMs: number
  readonly #backlogs = new Set<Backlog>()
  #credit = 0
  #creditedAt = Number.NEGATIVE_INFINITY
  #timer: NodeJS.Timeout | undefined

  constructor(bytesPerSecond: number) {
    this.#bytesPerMs = bytesPerSecond / 1000
  }

  /** Throttles `stream` until it closes. Its sender gets no new window while data waits here, so at most one window does. */
  add(stream: Stream): void {
    const inner = stream as unknown as YamuxStream
    const endInput = inner.onRemoteCloseWrite.bind(inner)
    let ended = false
    let paused = false
    const backlog: Backlog = {
      data: new Uint8ArrayList(),
      deliver: inner.onData.bind(inner),
      drained() {
        if (ended) endInput()
        else if (paused && stream.status === 'open') inner.sendResume()
        paused = false
      }
    }
    inner.onData = data => {
      backlog.data.append(data)
      this.#backlogs.add(backlog)
      if (this.#timer === undefined) this.#release()
      if (!this.#backlogs.has(backlog)) return
      paused = true
      inner.sendPause()
    }
    inner.onRemoteCloseWrite = () => {
      ended = true
      // yamux processes a frame's flags before its data.
      queueMicrotask(() => this.#backlogs.has(backlog) || endInput())
    }
    stream.addEventListener('close', () => this.#backlogs.delete(backlog), { once: true })
  }

  #release(): void {
    const now = performance.now()
    this.#credit = Math.min(this.#credit + (now - this.#creditedAt) * this.#bytesPerMs, MAX_BURST_MS * this.#bytesPerMs)
    this.#creditedAt = now
    // The shortest backlogs go first, so that the others can use what those leave of their shares.
    const waiting = [...this.#backlogs].sort((a, b) => a.data.byteLength - b.data.byteLength)
    for (const [i, backlog] of waiting.entries()) {
      const bytes = Math.min(backlog.data.byteLength, Math.floor(this.#credit / (waiting.length - i)))
      const piece = backlog.data.sublist(0, bytes)
      backlog.data.consume(bytes)
      this.#credit -= bytes
      backlog.deliver(piece)
      if (backlog.data.byteLength === 0 && this.#backlogs.delete(backlog)) backlog.drained()
    }
    this.#timer = this.#backlogs.size === 0 ? undefined : setTimeout(() => this.#release(), TICK_MS).unref()
  }
}
