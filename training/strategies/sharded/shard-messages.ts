import { MAX_TRAINERS } from '../../../common/index.ts'
import { Reader, Writer } from '../../../jobs/bytes.ts'
import type { StrategyEffect } from '../../exchange/strategy.ts'

const kinds = [
  'push',
  'exchange',
  'fetch',
  'reply',
  'moved',
  'hello',
  'rest',
  'query',
  'have',
  'give',
  'ended',
  'leave',
  'pace',
  'call',
  'declined',
  'missed'
] as const

/**
 * The control messages of the sharded strategies.
 *
 * - `push`: a gradient follows. `exchange`: a gradient follows, and the sender wants the shard back. `fetch`: it only wants the shard.
 * - `reply`: the shard follows, at `clock`. `declined`: the sender does not expect that reply. `moved`: the shard has
 *   another owner.
 * - `hello`: the sender participates from now on. `rest`: it has nothing to train at the moment.
 * - `ended`: training is over and the sender's last gradient is delivered. With `value` 0, it asks whether the receiver's is too.
 *   It expects no reply to its requests up to `seq`.
 * - `query`: the sender is the shard's new owner and asks which copies exist.
 * - `have`: the sender has a copy at `clock`, and `seq` is its last answered request. With `value` 1, it is the previous owner's master
 *   copy, and `account` is present.
 * - `give`: the new owner asks for that copy.
 * - `leave`: the sender no longer participates and waits for its shards to be taken over. With `value` 1, this is the confirmation that the
 *   sender needs nothing more from the leaving trainer.
 * - `call`: the sender has begun the shard's round at `clock`, or a round of all shards. `pace` is unused, and only holds its number.
 * - `missed`: the receiver's push has missed `clock` updates. It is sent once.
 */
export interface ShardMessage {
  type: (typeof kinds)[number]
  shard: number
  /** The client's sequence number for the request. */
  seq: number
  attempt: number
  /** The clock of the copy that a gradient was computed on, or of the copy that follows. */
  clock: number
  /**
   * In a push or an exchange, the learning rate. In a fetch, 1 if it is the final one, which flushes any incomplete sum. In a reply to a
   * trainer that the owner is not waiting for, the sequence number that the other trainers have reached; in other replies, 0.
   */
  value: number
  /** In an exchange: whether the reply should also hold the rule's first array. */
  wantsMirror?: boolean
  account?: ShardCounters
}

/** The counters that move to a shard's new owner with its arrays, so that a repeated request does not apply its gradient twice. */
export interface ShardCounters {
  updates: number
  count: number
  last: Map<string, number>
}

const HEADER_BYTES = 25
/** The bit of the type byte that stands for `wantsMirror`. */
const MIRROR_BIT = 0x80
/** A shared buffer for headers. Creating a view of each small message's own buffer would make V8 move that buffer off the heap. */
const head = new Uint8Array(HEADER_BYTES)
const data = new DataView(head.buffer)
/** The longest trainer name for which the counters of the largest job still fit in a control message. */
const MAX_NAME_BYTES = 768

/** The encoding is a type byte, then shard u16, attempt u16, seq u32, clock f64, value f64 (little-endian), then `account` as varints. */
export function sendShardMessage(
  to: string,
  message: Partial<ShardMessage> & { type: ShardMessage['type'] },
  effects: StrategyEffect[]
): void {
  const { type, shard = 0, seq = 0, attempt = 0, clock = 0, value = 0, wantsMirror, account } = message
  data.setUint8(0, kinds.indexOf(type) | (wantsMirror ? MIRROR_BIT : 0))
  data.setUint16(1, shard, true)
  data.setUint16(3, attempt, true)
  data.setUint32(5, seq, true)
  data.setFloat64(9, clock, true)
  data.setFloat64(17, value, true)
  const rest = account && encodeAccount(account)
  const body = new Uint8Array(HEADER_BYTES + (rest?.length ?? 0))
  body.set(head)
  if (rest !== undefined) body.set(rest, HEADER_BYTES)
  effects.push({ type: 'message', to, body })
}

/** @returns undefined if the message is malformed */
export function decodeShard(body: Uint8Array): ShardMessage | undefined {
  const type = kinds[(body[0] ?? 255) & ~MIRROR_BIT]
  if (type === undefined || body.length < HEADER_BYTES) return undefined
  for (let i = 0; i < HEADER_BYTES; i++) head[i] = body[i]!
  const clock = data.getFloat64(9, true)
  const value = data.getFloat64(17, true)
  if (!Number.isSafeInteger(clock) || clock < 0 || !(value >= 0 && value <= 2 ** 31)) return undefined
  const message: ShardMessage = {
    type,
    shard: data.getUint16(1, true),
    attempt: data.getUint16(3, true),
    seq: data.getUint32(5, true),
    clock,
    value
  }
  if (body[0]! & MIRROR_BIT) message.wantsMirror = true
  if (type === 'have' && value === 1) {
    const account = decodeAccount(body.subarray(HEADER_BYTES))
    return account === undefined ? undefined : { ...message, account }
  }
  return body.length === HEADER_BYTES ? message : undefined
}

function encodeAccount({ updates, count, last }: ShardCounters): Uint8Array {
  const writer = new Writer().uint(updates).uint(count).uint(last.size)
  for (const [name, seq] of last) writer.text(name).uint(seq)
  return writer.finish()
}

function decodeAccount(bytes: Uint8Array): ShardCounters | undefined {
  const reader = new Reader(bytes, 'shard counters')
  try {
    const account: ShardCounters = { updates: reader.uint(Number.MAX_SAFE_INTEGER), count: reader.uint(2 ** 32), last: new Map() }
    for (let left = reader.uint(MAX_TRAINERS); left > 0; left--) account.last.set(reader.text(MAX_NAME_BYTES), reader.uint(2 ** 32))
    return reader.done ? account : undefined
  } catch {
    return undefined
  }
}
