import { z } from 'zod'
import { MalformedError, orTimeout, UnreachableError } from '../../../common/index.ts'
import { decodeValue, encodeValue } from '../../values.ts'
import { isSettled } from '../epoch-core.ts'
import type { PartitionContext } from './context.ts'
import { partitionOf, storedSince } from './partition-core.ts'
import type { PartitionStore } from './partition-store.ts'

const PARTITION_PROTOCOL = '/gradmesh/actor-partition/1.0.0'
/** The most actors that one request or reply lists. */
export const PAGE_SIZE = 128
const TIMEOUT_MS = 10_000
/** A migration waits this long for the turns that the actor is running under its own record. */
const PASSIVATE_TIMEOUT_MS = 5000

const name = z.string().max(512)
const epoch = z.int().positive()
const schemas = {
  /** From the owner to a source: lists the keys of the stored actors. */
  keys: { request: z.object({ partition: name, epoch, after: name }), reply: z.array(name).max(PAGE_SIZE) },
  /** From the owner to a voter: deletes the replicas of erased actors that are older than the given epochs. */
  delete: { request: z.object({ partition: name, epoch, actors: z.array(z.tuple([name, epoch])).max(PAGE_SIZE) }), reply: z.null() },
  /** From a voter to the owner: these actors seem to be due or to have no state. */
  attend: { request: z.object({ partition: name, actors: z.array(name).max(PAGE_SIZE) }), reply: z.null() },
  /** From the owner to the node that still runs an actor under its own record. */
  passivate: { request: name, reply: z.null() },
  /** Returns the position of an actor's replica. */
  position: { request: name, reply: z.object({ epoch: z.int(), seq: z.int() }) }
}

type Method = keyof typeof schemas
type Request<M extends Method> = z.infer<(typeof schemas)[M]['request']>
type Reply<M extends Method> = z.infer<(typeof schemas)[M]['reply']>
type Handlers = { [M in Method]: (request: Request<M>, from: string) => Promise<Reply<M>> }

/** Sends and answers the requests with which nodes maintain partitions. */
export class Requests {
  /** The number of lists of keys that this node has served. It grows while a partition is copied from here. */
  listed = 0
  readonly #context: PartitionContext
  readonly #store: PartitionStore
  readonly #handlers: Handlers
  readonly #off: () => void

  constructor(context: PartitionContext, store: PartitionStore, attend: (partition: string, actors: string[]) => Promise<void>) {
    this.#context = context
    this.#store = store
    this.#handlers = {
      keys: async ({ partition, epoch, after }, from) => {
        const { shelf } = await this.#authorize(from, partition, epoch)
        this.listed++
        return store.keys(shelf, after, PAGE_SIZE)
      },
      delete: async ({ partition, epoch, actors }, from) => {
        const { shelf, record } = await this.#authorize(from, partition, epoch)
        // Otherwise the next owner might read the sources again, which still have the actors' old states.
        if (!isSettled(record)) throw new UnreachableError(`${partition} is still being copied to its voters`)
        for (const [actor] of actors) checkMember(partition, actor)
        store.delete(shelf, actors)
        return null
      },
      attend: async ({ partition, actors }) => {
        for (const actor of actors) checkMember(partition, actor)
        await attend(partition, actors)
        return null
      },
      passivate: async actor => {
        await orTimeout(context.passivateUnmigrated(actor), PASSIVATE_TIMEOUT_MS, () => {})
        return null
      },
      position: async actor => {
        const partition = partitionOf(actor)
        const record = context.epochs.get(partition)
        return store.position({ partition, since: (record && storedSince(record, context.mesh.peer)) ?? 0 }, actor)
      }
    }
    this.#off = context.mesh.handle(PARTITION_PROTOCOL, async (bytes, { from }) =>
      encodeValue(await this.#answer(decodeValue(bytes, 'request about a partition'), from), 'reply about a partition')
    )
  }

  /** Sends a request to a node, which may be this one. */
  async ask<M extends Method>(to: string, method: M, request: Request<M>): Promise<Reply<M>> {
    const { mesh } = this.#context
    if (to === mesh.peer) return (await this.#answer([method, request], to)) as Reply<M>
    const bytes = encodeValue([method, request], 'request about a partition')
    const reply = await mesh.request(to, PARTITION_PROTOCOL, bytes, { deadline: TIMEOUT_MS })
    return parse(schemas[method].reply, decodeValue(reply, 'reply about a partition')) as Reply<M>
  }

  close(): void {
    this.#off()
  }

  async #answer(message: unknown, from: string): Promise<unknown> {
    const [method, request] = Array.isArray(message) ? message : []
    if (typeof method !== 'string' || !Object.hasOwn(schemas, method)) throw new MalformedError('unknown request about a partition')
    return await this.#handlers[method as Method](parse(schemas[method as Method].request, request) as never, from)
  }

  /** Checks that `from` owns the partition's newest epoch, and fences the earlier ones. */
  async #authorize(from: string, partition: string, epoch: number) {
    const { mesh, epochs } = this.#context
    if (mesh.catchUp.isBehind()) throw new UnreachableError(`${mesh.hostName(mesh.peer)} is catching up`)
    if ((epochs.get(partition)?.epoch ?? 0) < epoch && from !== mesh.peer) await mesh.records.compare(from)
    const record = epochs.get(partition)
    const since = record && storedSince(record, mesh.peer)
    if (record?.epoch !== epoch || record.owner !== from || since === undefined || this.#store.raiseFence(partition, epoch) > epoch)
      throw new UnreachableError(`this node does not store epoch ${epoch} of ${partition} for ${mesh.hostName(from)}`)
    return { record, shelf: { partition, since } }
  }
}

function parse(schema: z.ZodType, value: unknown): unknown {
  const parsed = schema.safeParse(value)
  if (!parsed.success) throw new MalformedError(`malformed message about a partition: ${parsed.error.issues[0]?.message}`)
  return parsed.data
}

function checkMember(partition: string, actor: string): void {
  if (!actor.includes('/') || partitionOf(actor) !== partition) throw new MalformedError(`${actor} does not belong to ${partition}`)
}
