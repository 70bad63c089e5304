import type { StrategyEffect } from '../../exchange/strategy.ts'

/** The control messages of an allreduce with backup workers. */
export type BackupMessage =
  /** The sender's gradients for `round` are ready, and `wanted` ranks should count. With 0 they are not, and it asks for the decision. */
  | { type: 'ready'; round: number; wanted: number }
  /** The gradients of these ranks, in ascending order, count in `round`. */
  | { type: 'named'; round: number; ranks: number[] }

/** The encoding is one byte for the type, the round as f64, and each remaining number as u16, all little-endian. */
export function sendBackupMessage(to: string, message: BackupMessage, effects: StrategyEffect[]): void {
  const numbers = message.type === 'ready' ? [message.wanted] : message.ranks
  const body = new Uint8Array(9 + 2 * numbers.length)
  const data = new DataView(body.buffer)
  data.setUint8(0, message.type === 'ready' ? 0 : 1)
  data.setFloat64(1, message.round, true)
  for (const [i, number] of numbers.entries()) data.setUint16(9 + 2 * i, number, true)
  effects.push({ type: 'message', to, body })
}

/**
 * @param world - the number of ranks
 * @param most - the maximum number of ranks whose gradients count in a step
 * @returns undefined if the message is malformed
 */
export function decodeBackup(body: Uint8Array, world: number, most: number): BackupMessage | undefined {
  if (body.length < 11 || body.length > 9 + 2 * most || body.length % 2 === 0) return undefined
  const data = new DataView(body.buffer, body.byteOffset, body.byteLength)
  const round = data.getFloat64(1, true)
  const numbers = Array.from({ length: (body.length - 9) / 2 }, (_, i) => data.getUint16(9 + 2 * i, true))
  if (!Number.isSafeInteger(round)) return undefined
  if (body[0] === 0) return numbers.length === 1 && numbers[0]! <= most ? { type: 'ready', round, wanted: numbers[0]! } : undefined
  const ascending = numbers.every((rank, i) => rank < world && (i === 0 || rank > numbers[i - 1]!))
  return body[0] === 1 && ascending ? { type: 'named', round, ranks: numbers } : undefined
}
