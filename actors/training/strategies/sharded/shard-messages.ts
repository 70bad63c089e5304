import { MAX_TRAINERS } from '../../../../common/index.ts'
import { Reader, Writer } from '../../bytes.ts'
import type { StrategyEffect } from '../strategy.ts'

const kinds = ['push', 'exchange', 'fetch', 'reply', 'moved', 'hello', 'rest', 'query', 'have', 'give', 'ended', 'leave'] as const

/**
 * What trainers of member-owned shards tell one another beside the transfers.
 *
 * - `push`: a gradient follows; `exchange`: one follows and the shard is wanted back; `fetch`: only the shard is wanted
 * - `reply`: the shard follows, at `clock`; `moved`: ask its owner
 * - `hello`: the sender takes part from now on; `rest`: it has nothing to train for now
 * - `ended`: the epochs are over, and the owners have the sender's last gradient; with `value` 0 it asks whether they have the receiver's
 * - `query`: the sender owns the shard now: who has what? `have`: a copy at `clock`, the owner's own where `value` is 1, then with its account, and
 *   `seq` for the number of the sender's last request that is answered; `give`: send it
 * - `leave`: the sender takes part no more, and waits until its shards are taken over; with `value` 1: the sender needs nothing more of the receiver
 */
export interface ShardMessage {
  type: (typeof kinds)[number]
  shard: number
  /** The sender's number of the request. */
  seq: number
  attempt: number
  /** Of the copy that a gradient was computed on, or that follows. */
  clock: number
  /** Of a gradient, and of the last fetch, which makes an update of an unfinished sum: the learning rate. Of a reply: where the others are, to one that is not waited for (0 to all else). */
  value: number
  account?: Account
}

/** What goes with a shard that changes its owner beside its arrays: who asks the new one again shall not have its gradient applied twice. */
export interface Account {
  updates: number
  count: number
  last: Map<string, number>
}

const HEAD = 25
/** Heads are written and read here: a view of a small array's own buffer would move each out of the heap first. */
const head = new Uint8Array(HEAD)
const data = new DataView(head.buffer)
/** Longest name of a trainer, bytes: an account of all that a job can have fits a control message. */
const MAX_NAME = 768

/** One byte of kind, then little-endian: shard u16, attempt u16, seq u32, clock f64, value f64; and an account in integers of base 128. */
export function tellShard(to: string, message: Partial<ShardMessage> & { type: ShardMessage['type'] }, effects: StrategyEffect[]): void {
  const { type, shard = 0, seq = 0, attempt = 0, clock = 0, value = 0, account } = message
  data.setUint8(0, kinds.indexOf(type))
  data.setUint16(1, shard, true)
  data.setUint16(3, attempt, true)
  data.setUint32(5, seq, true)
  data.setFloat64(9, clock, true)
  data.setFloat64(17, value, true)
  const rest = account && encodeAccount(account)
  const body = new Uint8Array(HEAD + (rest?.length ?? 0))
  body.set(head)
  if (rest !== undefined) body.set(rest, HEAD)
  effects.push({ type: 'message', to, body })
}

/** @returns undefined for bytes that no trainer of this version sends */
export function decodeShard(body: Uint8Array): ShardMessage | undefined {
  const type = kinds[body[0] ?? 255]
  if (type === undefined || body.length < HEAD) return undefined
  for (let i = 0; i < HEAD; i++) head[i] = body[i]!
  const clock = data.getFloat64(9, true)
  const value = data.getFloat64(17, true)
  if (!Number.isSafeInteger(clock) || clock < 0 || !(value >= 0 && value <= 2 ** 31)) return undefined
  const message = { type, shard: data.getUint16(1, true), attempt: data.getUint16(3, true), seq: data.getUint32(5, true), clock, value }
  if (type === 'have' && value === 1) {
    const account = decodeAccount(body.subarray(HEAD))
    return account === undefined ? undefined : { ...message, account }
  }
  return body.length === HEAD ? message : undefined
}

function encodeAccount({ updates, count, last }: Account): Uint8Array {
  const writer = new Writer().uint(updates).uint(count).uint(last.size)
  for (const [name, seq] of last) writer.text(name).uint(seq)
  return writer.finish()
}

function decodeAccount(bytes: Uint8Array): Account | undefined {
  const reader = new Reader(bytes, 'a shard’s account')
  try {
    const account: Account = { updates: reader.uint(Number.MAX_SAFE_INTEGER), count: reader.uint(2 ** 32), last: new Map() }
    for (let left = reader.uint(MAX_TRAINERS); left > 0; left--) account.last.set(reader.text(MAX_NAME), reader.uint(2 ** 32))
    return reader.done ? account : undefined
  } catch {
    return undefined
  }
}
