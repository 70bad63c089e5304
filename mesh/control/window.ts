import type { Stream } from '@libp2p/interface'

/** The fields that a yamux stream has in addition to libp2p's stream interface. */
interface Windowed {
  state: number
  /** The number of bytes that the sender may have in flight, and how many of them are unused. */
  recvWindow: number
  recvWindowCapacity: number
  sendWindowUpdate(): void
}

/** The state of a yamux stream that both sides have acknowledged. */
const ESTABLISHED = 3

/**
 * Makes `stream` send a window update only when half of the window is used. By default yamux sends one after every message, in a separate
 * frame that costs both sides as much as a short message.
 */
export function updateSparingly(stream: Stream): void {
  const windowed = stream as Stream & Partial<Windowed>
  const update = windowed.sendWindowUpdate?.bind(stream)
  if (update === undefined) return
  windowed.sendWindowUpdate = () => {
    const { state, recvWindow = 0, recvWindowCapacity = 0 } = windowed
    if (state !== ESTABLISHED || recvWindowCapacity < recvWindow / 2) update()
  }
}
