import { type Logger, MalformedError, NotFoundError } from '../../common/index.ts'
import { contentId } from '../content.ts'
import type { RuntimeMesh } from '../runtime-types.ts'
import { MAX_ENCODED_STATE } from '../state/index.ts'
import { download } from '../transfer.ts'
import { decodeValue, encodeValue } from '../values.ts'
import type { Block, ReplicaReply, ReplicaRequest, Snapshot } from './replica-core.ts'
import { MAX_BLOCK_BYTES } from './snapshot.ts'

/** Streams the blocks of an actor's state that the requester lists by CID. */
const BLOCKS_PROTOCOL = '/gradmesh/actor-blocks/1.0.0'
/** A snapshot up to this size is sent inside its message. For a larger one, the receiver fetches the blocks that it lacks. */
const MAX_INLINE_BYTES = 256 * 1024
/** The number of snapshots that this node fetches at a time. Further messages are dropped, and their senders retransmit them. */
const MAX_FETCHES = 16
/** A fetch is aborted if no block arrives for this long. */
const BLOCK_TIMEOUT_MS = 4000
const MAX_BLOCKS = MAX_ENCODED_STATE / MAX_BLOCK_BYTES + 1024

export type ReplicationMessage = { request: ReplicaRequest } | { reply: ReplicaReply }

export interface SnapshotTransferInit {
  mesh: Pick<RuntimeMesh, 'handleStream' | 'stream'>
  logger: Logger
  /** Returns the blocks of an actor's state that this node has. */
  known(name: string): Iterable<Block>
  /** Receives a message once all of its blocks are present. */
  deliver(from: string, message: ReplicationMessage): void
  /** Called each time a block of a message arrives. */
  onProgress(from: string, message: ReplicationMessage): void
}

/** Transfers the snapshots in replication messages. Blocks of a large snapshot that the receiver already has are not sent again. */
export class SnapshotTransfer {
  readonly #init: SnapshotTransferInit
  readonly #fetches = new Map<string, AbortController>()
  readonly #off: unknown

  constructor(init: SnapshotTransferInit) {
    this.#init = init
    this.#off = init.mesh.handleStream(BLOCKS_PROTOCOL, request => this.#serve(decodeValue(request, 'request for blocks')))
  }

  pack(message: ReplicationMessage): Uint8Array {
    const body = bodyOf(message)
    if (!('base' in body)) return encodeValue(message, 'replication message', Number.POSITIVE_INFINITY)
    const whole = body.base.reduce((sum, b) => sum + b.bytes.length, 0) <= MAX_INLINE_BYTES
    const packed = { ...body, base: body.base.map(({ cid, bytes }) => (whole ? { cid, bytes } : { cid })) }
    return encodeValue('request' in message ? { request: packed } : { reply: packed }, 'replication message', Number.POSITIVE_INFINITY)
  }

  /** Delivers a message, after fetching its missing blocks if there are any. @throws MalformedError */
  receive(from: string, message: ReplicationMessage): void {
    const body = bodyOf(message)
    if (!('base' in body)) {
      this.#init.deliver(from, message)
      return
    }
    const wanted = blocksOf(body.base, body.name)
    const known = new Map<string, Uint8Array>()
    for (const { cid, bytes } of wanted) if (bytes !== undefined) known.set(cid, bytes)
    if (known.size < wanted.length) for (const { cid, bytes } of this.#init.known(body.name)) known.set(cid, bytes)
    const missing = [...new Set(wanted.map(b => b.cid))].filter(cid => !known.has(cid))
    const deliver = () => {
      body.base = wanted.map(({ cid }) => ({ cid, bytes: known.get(cid)! }))
      this.#init.deliver(from, message)
    }
    if (missing.length === 0) deliver()
    else {
      this.#fetch(from, body.name, missing, (cid, bytes) => {
        known.set(cid, bytes)
        this.#init.onProgress(from, message)
      })
        .then(fetched => fetched && deliver())
        .catch(error => this.#init.logger.debug(`cannot fetch the state of ${body.name} from ${from}: ${(error as Error).message}`))
    }
  }

  close(): void {
    if (typeof this.#off === 'function') this.#off()
    for (const controller of this.#fetches.values()) controller.abort()
  }

  /** Returns false if the same fetch, or too many others, are in progress. The sender then retransmits the message. */
  async #fetch(from: string, name: string, cids: string[], arrived: (cid: string, bytes: Uint8Array) => void): Promise<boolean> {
    const id = `${from}\n${name}`
    if (this.#fetches.has(id) || this.#fetches.size >= MAX_FETCHES) return false
    const request = encodeValue({ name, cids }, 'request for blocks')
    const controller = new AbortController()
    const options = { signal: controller.signal, idleTimeoutMs: BLOCK_TIMEOUT_MS }
    this.#fetches.set(id, controller)
    let next = 0
    try {
      for await (const bytes of download(this.#init.mesh, from, BLOCKS_PROTOCOL, request, options)) {
        const cid = cids[next++]
        if (cid === undefined || contentId(bytes) !== cid) throw new MalformedError('received a block that was not requested')
        arrived(cid, bytes)
      }
    } finally {
      this.#fetches.delete(id)
    }
    if (next < cids.length) throw new MalformedError(`${cids.length - next} blocks are missing`)
    return true
  }

  async *#serve(request: unknown): AsyncGenerator<Uint8Array> {
    const { name, cids } = request as { name?: unknown; cids?: unknown }
    if (typeof name !== 'string' || !Array.isArray(cids) || cids.length > MAX_BLOCKS)
      throw new MalformedError(`a request for blocks must name an actor and at most ${MAX_BLOCKS} blocks`)
    // Collect all blocks first, because the state may change while they are being sent.
    const known = new Map([...this.#init.known(name)].map(b => [b.cid, b.bytes]))
    const blocks = cids.map(cid => known.get(cid))
    if (blocks.includes(undefined)) throw new NotFoundError(`this node no longer has a requested block of ${name}`)
    yield* blocks as Uint8Array[]
  }
}

export function bodyOf(message: ReplicationMessage): ReplicaRequest | ReplicaReply {
  return 'request' in message ? message.request : message.reply
}

/** @throws MalformedError */
function blocksOf(base: Snapshot, name: string): { cid: string; bytes?: Uint8Array }[] {
  const isBlock = ({ cid, bytes }: Partial<Block>) =>
    typeof cid === 'string' && (bytes === undefined || (bytes instanceof Uint8Array && contentId(bytes) === cid))
  if (!Array.isArray(base) || base.length > MAX_BLOCKS || !base.every(isBlock)) {
    throw new MalformedError(`malformed snapshot of ${name}`)
  }
  return base
}
