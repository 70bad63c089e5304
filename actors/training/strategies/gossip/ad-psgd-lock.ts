import type { StrategyEffect } from '../strategy.ts'

/** An exchange that locks its two trainers. */
export interface Lock {
  peer: string
  /** The number that the requesting trainer gave the exchange. */
  id: number
  /** Whether this trainer's own gradients are waiting for this average. */
  active: boolean
  granted: boolean
  /** Whether the transfer of the peer's copy failed. */
  broken: boolean
  /** The ids of the pending transfers. */
  sending?: string | undefined
  receiving?: string | undefined
}

/**
 * The control messages of AD-PSGD.
 *
 * - `ask` requests an average, and `join` requests a copy of the parameters.
 * - `grant`: the sender is now locked and its copy follows. `refuse`: it is locked in another exchange.
 */
export interface LockMessage {
  type: 'ask' | 'join' | 'grant' | 'refuse'
  id: number
}

const kinds = ['ask', 'join', 'grant', 'refuse'] as const

/** The encoding is one byte for the type, followed by the id as a little-endian u32. */
export function sendLockMessage(to: string, { type, id }: LockMessage, effects: StrategyEffect[]): void {
  const body = new Uint8Array(5)
  body[0] = kinds.indexOf(type)
  new DataView(body.buffer).setUint32(1, id, true)
  effects.push({ type: 'message', to, body })
}

/** @returns undefined if the message is malformed */
export function decodeLockMessage(body: Uint8Array): LockMessage | undefined {
  const type = kinds[body[0] ?? 255]
  if (type === undefined || body.length !== 5) return undefined
  return { type, id: new DataView(body.buffer, body.byteOffset).getUint32(1, true) }
}
