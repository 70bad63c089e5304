import type { StrategyEffect } from '../../exchange/strategy.ts'

/** The control messages of the neighbour-averaging strategies. */
export interface AveragingMessage {
  /**
   * - `at`: the sender is waiting for the receiver in `round`.
   * - `here`: the sender is in `round`, or will enter it after its current exchange.
   * - `absent`: the sender, which is in round `attempt`, will not take part in `round`.
   * - `join`: the sender is new and asks for a copy of the parameters.
   * - `welcome`: the copy follows as transfer number `attempt`, and the sender is in `round`.
   * - `hello`: the sender participates and asks whether the receiver does. `taking` confirms that it does.
   */
  type: 'at' | 'absent' | 'join' | 'welcome' | 'hello' | 'taking' | 'here'
  round: number
  attempt?: number
}

const kinds = ['at', 'absent', 'join', 'welcome', 'hello', 'taking', 'here'] as const

/** The encoding is one byte for the type, followed by `round` and `attempt` as little-endian u32. */
export function sendAveragingMessage(to: string, { type, round, attempt = 0 }: AveragingMessage, effects: StrategyEffect[]): void {
  const body = new Uint8Array(9)
  const data = new DataView(body.buffer)
  data.setUint8(0, kinds.indexOf(type))
  data.setUint32(1, round, true)
  data.setUint32(5, attempt, true)
  effects.push({ type: 'message', to, body })
}

/** @returns undefined if the message is malformed */
export function decodeAveragingMessage(body: Uint8Array): AveragingMessage | undefined {
  const type = kinds[body[0] ?? 255]
  if (type === undefined || body.length !== 9) return undefined
  const data = new DataView(body.buffer, body.byteOffset, body.byteLength)
  const round = data.getUint32(1, true)
  // No real trainer gets this far, and adopting such a round could not be undone.
  if (round > 2 ** 31) return undefined
  return { type, round, attempt: data.getUint32(5, true) }
}
