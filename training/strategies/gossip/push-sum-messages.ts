/** The control messages of the push-sum strategies. push-sum.ts explains the protocol. */
export type GossipMessage =
  /**
   * Announces a share, whose parameters follow as a transfer. It is repeated until it is acknowledged or refused. `mean` is the sender's
   * estimate of the average weight per trainer.
   */
  | { type: 'offer'; share: number; attempt: number; weight: number; clock: number; mean: number }
  /**
   * - `ack`: the receiver has merged the share. It is repeated until it is confirmed.
   * - `confirm`: the sender has seen the `ack` and will not take the share back.
   * - `refuse`: the receiver is leaving and will not accept the share.
   * - `void`: the sender has taken the share back, because the receiver seemed dead.
   */
  | { type: 'ack' | 'confirm' | 'refuse' | 'void'; share: number }
  /** The sender is new and asks for half the receiver's weight. */
  | { type: 'join' }
  /** Precedes the `ack` of a share that is far behind the highest known age. It is sent once. */
  | { type: 'behind'; age: number }

const kinds = ['offer', 'ack', 'confirm', 'refuse', 'void', 'join', 'behind'] as const
const lengths = { offer: 33, ack: 5, confirm: 5, refuse: 5, void: 5, join: 1, behind: 9 }

/** The largest plausible weight. All weights sum to 1, or briefly to a little more while a partition heals. */
const MAX_WEIGHT = 64

const isClock = (value: number): boolean => Number.isSafeInteger(value) && value >= 0

/** The encoding is one byte for the type, then little-endian fields: share u32, attempt u32, weight f64, clock f64, mean f64; or age f64. */
export function encodeGossip(message: GossipMessage): Uint8Array {
  const body = new Uint8Array(lengths[message.type])
  const data = new DataView(body.buffer)
  data.setUint8(0, kinds.indexOf(message.type))
  if (message.type === 'join') return body
  if (message.type === 'behind') {
    data.setFloat64(1, message.age, true)
    return body
  }
  data.setUint32(1, message.share, true)
  if (message.type !== 'offer') return body
  data.setUint32(5, message.attempt, true)
  data.setFloat64(9, message.weight, true)
  data.setFloat64(17, message.clock, true)
  data.setFloat64(25, message.mean, true)
  return body
}

/** @returns undefined if the message is malformed */
export function decodeGossip(body: Uint8Array): GossipMessage | undefined {
  const type = kinds[body[0]]
  if (type === undefined || body.length !== lengths[type]) return undefined
  if (type === 'join') return { type }
  const data = new DataView(body.buffer, body.byteOffset, body.byteLength)
  if (type === 'behind') {
    const age = data.getFloat64(1, true)
    return isClock(age) ? { type, age } : undefined
  }
  const share = data.getUint32(1, true)
  if (type !== 'offer') return { type, share }
  const attempt = data.getUint32(5, true)
  const weight = data.getFloat64(9, true)
  const clock = data.getFloat64(17, true)
  const mean = data.getFloat64(25, true)
  const plausible = (value: number) => value > 0 && value <= MAX_WEIGHT
  if (!(plausible(weight) && plausible(mean) && isClock(clock))) return undefined
  return { type, share, attempt, weight, clock, mean }
}
