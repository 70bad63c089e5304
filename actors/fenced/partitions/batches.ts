import { MAX_BULK_CHUNK, MalformedError } from '../../../common/index.ts'
import { decodeValue, encodeValue } from '../../values.ts'
import type { OwnershipContext } from '../ownership.ts'
import { bodyOf, type ReplicationMessage } from '../snapshot-transfer.ts'

/** Carries a list of replication messages for actors in partitions. */
const BATCH_PROTOCOL = '/gradmesh/actor-replicas/1.0.0'
/** The approximate size of a message without its changes. */
const HEADER_BYTES = 64

/** The frequent kinds of message travel as short lists that begin with these numbers. */
const [READ, APPEND, INSTALL, STATE, STORED] = [0, 1, 2, 3, 4]

/** Sends the replication messages of many actors to a node together, because encoding and sending have a high cost per message. */
export class Batches {
  readonly #init: OwnershipContext
  readonly #queues = new Map<string, { items: unknown[]; bytes: number }>()
  readonly #off: () => void

  constructor(init: OwnershipContext) {
    this.#init = init
    this.#off = init.mesh.onNotify(BATCH_PROTOCOL, (from, bytes) => this.#receive(from, bytes))
  }

  send(to: string, message: ReplicationMessage): void {
    let queue = this.#queues.get(to)
    if (queue === undefined) {
      queue = { items: [], bytes: 0 }
      this.#queues.set(to, queue)
      // The tick runs after all pending promise callbacks, and before this node blocks to write its own replicas.
      queueMicrotask(() => process.nextTick(() => this.#flush(to)))
    }
    const item = shortForm(message) ?? this.#init.pack(message)
    queue.items.push(item)
    queue.bytes += sizeOf(item)
    if (queue.bytes >= MAX_BULK_CHUNK) this.#flush(to)
  }

  close(): void {
    this.#off()
    this.#queues.clear()
  }

  #flush(to: string): void {
    const queue = this.#queues.get(to)
    this.#queues.delete(to)
    if (queue !== undefined) this.#init.mesh.notify(to, BATCH_PROTOCOL, encodeValue(queue.items, 'replication messages', Infinity))
  }

  /** @throws MalformedError */
  #receive(from: string, bytes: Uint8Array): void {
    const items = decodeValue(bytes, 'list of replication messages')
    if (!Array.isArray(items)) throw new MalformedError(`malformed list of replication messages from ${from}`)
    for (const item of items)
      this.#init.receive(from, item instanceof Uint8Array ? decodeValue(item, 'replication message') : longForm(item), sizeOf(item))
  }
}

/** Returns undefined for a message that has no short form. The changes, if there are any, are the last element. */
function shortForm(message: ReplicationMessage): unknown[] | undefined {
  const body = bodyOf(message)
  const { name, epoch, round } = body
  if ('base' in body && body.base.length > 0) return undefined
  switch (body.kind) {
    case 'read':
      return [READ, name, epoch, round]
    case 'append':
      return [APPEND, name, epoch, round, body.after.epoch, body.after.seq, body.entries]
    case 'install':
      return [INSTALL, name, epoch, round, body.seq, body.log]
    case 'state':
      return [STATE, name, epoch, round, body.held.epoch, body.held.seq, body.log]
    case 'stored':
      return [STORED, name, epoch, round, body.seq]
    default:
      return undefined
  }
}

function longForm(item: unknown): unknown {
  if (!Array.isArray(item)) return undefined
  const [kind, name, epoch, round, a, b, c] = item
  switch (kind) {
    case READ:
      return { request: { kind: 'read', name, epoch, round } }
    case APPEND:
      return { request: { kind: 'append', name, epoch, round, after: { epoch: a, seq: b }, entries: c } }
    case INSTALL:
      return { request: { kind: 'install', name, epoch, round, seq: a, base: [], log: b } }
    case STATE:
      return { reply: { kind: 'state', name, epoch, round, held: { epoch: a, seq: b }, base: [], log: c } }
    case STORED:
      return { reply: { kind: 'stored', name, epoch, round, seq: a } }
    default:
      return undefined
  }
}

function sizeOf(item: unknown): number {
  if (item instanceof Uint8Array) return item.length
  const changes = Array.isArray(item) ? item.at(-1) : undefined
  return Array.isArray(changes) ? changes.reduce((sum: number, entry) => sum + (entry?.length ?? 0), HEADER_BYTES) : HEADER_BYTES
}
