import { z } from 'zod'
import {
  AbortedError,
  FencedError,
  GradmeshError,
  MalformedError,
  NotFoundError,
  OutcomeUnknownError,
  pause,
  UnreachableError
} from '../../common/index.ts'
import type { Activations, RuntimeContext } from '../activation/index.ts'
import type { Callable } from '../calls/index.ts'
import type { Fenced } from '../fenced/index.ts'
import type { Places } from '../placement/index.ts'
import { decodeValue, encodeValue } from '../values.ts'
import { entrySchema } from './entry.ts'

const INVENTORY_PROTOCOL = '/gradmesh/actor-inventory/1.0.0'
const REQUEST_TIMEOUT_MS = 60_000
/** A step is repeated for this long. That covers the time in which the mesh notices a dead node and moves its actors. */
const RETRY_TIMEOUT_MS = 30_000
const MAX_RETRY_DELAY_MS = 2000
/** The most actors that a request about a partition, or one that writes, may name. */
export const BATCH_SIZE = 256
/** The most soft actors in one reply. It is large because each request makes a node look at all of them. */
export const SOFT_PAGE_SIZE = 4096
/** A larger state does not travel inside a request or a reply, but in a stream of its own. */
export const MAX_INLINE_BYTES = 128 * 1024
/** A request or a reply takes no further states once it has this size. */
export const MAX_BATCH_BYTES = 1024 * 1024

export interface InventoryInit extends RuntimeContext {
  router: Callable
  places: Places
  activations: Activations
  fenced: Fenced
  /** Whether an actor type belongs to the nodes themselves. Such actors are neither listed nor written. */
  isBuiltIn(actor: string): boolean
}

const name = z.string().max(512)
const names = z.array(name)
const bytesSchema = entrySchema.shape.bytes
const range = (most: number) => ({ prefix: name, after: name, limit: z.int().min(1).max(most) })
const failure = z.object({ name: z.string(), message: z.string(), retryable: z.boolean() })

const schemas = {
  /** Lists the fenced actors that have, or may have, a record of their own. */
  individuals: { request: z.object({ prefix: name, after: name }), reply: z.object({ recorded: names, undecided: names }) },
  partitions: { request: z.object({ prefix: name }), reply: names },
  /** Lists the soft actors whose state is on the node. */
  soft: { request: z.object(range(SOFT_PAGE_SIZE)), reply: names.max(SOFT_PAGE_SIZE) },
  /** Lists the node's replicas in a partition: each one's key, position, and whether it is empty. */
  rows: {
    request: z.object({ partition: name, epoch: z.int(), settled: z.boolean(), ...range(BATCH_SIZE) }),
    reply: z.object({ since: z.int(), rows: z.array(z.tuple([name, z.int(), z.int(), z.boolean()])).max(BATCH_SIZE) })
  },
  /** Reads the first few of these replicas. Null means that the state must be read from the actor's owner. */
  read: {
    request: z.array(z.tuple([name, z.int()])).max(BATCH_SIZE),
    reply: z.array(z.object({ bytes: bytesSchema, runs: z.boolean() }).nullable()).min(1)
  },
  /** Writes actors that belong on the node. A number in place of the bytes names a large state that the sender offers as a stream. */
  write: {
    request: z.object({
      replace: z.boolean(),
      entries: z.array(entrySchema.extend({ bytes: bytesSchema.or(z.int()) })).max(BATCH_SIZE)
    }),
    reply: z.array(z.enum(['written', 'unchanged', 'kept', 'withoutCode']).or(failure))
  }
}

type Method = keyof typeof schemas
export type Request<M extends Method> = z.infer<(typeof schemas)[M]['request']>
export type Reply<M extends Method> = z.infer<(typeof schemas)[M]['reply']>
export type Handlers = { [M in Method]: (request: Request<M>, from: string) => Reply<M> | Promise<Reply<M>> }

/** Sends and answers the requests with which a node lists, reads and writes the actors of other nodes. */
export class Requests {
  readonly close: () => void
  readonly #init: RuntimeContext
  readonly #handlers: Handlers

  constructor(init: RuntimeContext, handlers: Handlers) {
    this.#init = init
    this.#handlers = handlers
    this.close = init.mesh.handle(INVENTORY_PROTOCOL, async (bytes, { from }) => {
      const message = decodeValue(bytes, 'request about stored actors')
      const [method, request] = Array.isArray(message) ? message : []
      if (typeof method !== 'string' || !Object.hasOwn(schemas, method)) throw new MalformedError('unknown request about stored actors')
      const reply = await handlers[method as Method](parse(schemas[method as Method].request, request) as never, from)
      return encodeValue(reply, 'reply about stored actors')
    })
  }

  /** Sends a request to a node, which may be this one. */
  async ask<M extends Method>(to: string, method: M, request: Request<M>, signal: AbortSignal): Promise<Reply<M>> {
    const { mesh } = this.#init
    if (to === mesh.peer) {
      // A long series of local requests must not starve the event loop.
      await new Promise(resolve => setImmediate(resolve))
      return await this.#handlers[method](request, to)
    }
    const bytes = encodeValue([method, request], 'request about stored actors')
    const reply = await mesh.request(to, INVENTORY_PROTOCOL, bytes, { deadline: REQUEST_TIMEOUT_MS, signal }).catch(cause => {
      throw cause instanceof NotFoundError ? new UnreachableError(`${mesh.hostName(to)} is stopping`, { cause }) : cause
    })
    return parse(schemas[method].reply, decodeValue(reply, 'reply about stored actors')) as Reply<M>
  }

  /** Repeats a step, which must be idempotent, while it fails because nodes die or actors move. */
  async retry<T>(signal: AbortSignal, step: (attempt: number) => Promise<T>): Promise<T> {
    const { clock } = this.#init
    let end: number | undefined
    for (let attempt = 0; !signal.aborted; attempt++) {
      try {
        return await step(attempt)
      } catch (error) {
        end ??= clock.now() + RETRY_TIMEOUT_MS
        if (!signal.aborted && (!isTransient(error) || clock.now() > end)) throw error
      }
      // The loop reports an abort.
      await pause(clock, Math.min(MAX_RETRY_DELAY_MS, 25 * 2 ** attempt), signal).catch(() => {})
    }
    // A command prints nothing for an abort, so it must learn if the node has stopped instead.
    throw signal.reason instanceof UnreachableError ? signal.reason : new AbortedError('the operation on the stored actors was aborted')
  }
}

function isTransient(error: unknown): boolean {
  return error instanceof OutcomeUnknownError || error instanceof FencedError || (error instanceof GradmeshError && error.retryable)
}

function parse(schema: z.ZodType, value: unknown): unknown {
  const parsed = schema.safeParse(value)
  if (!parsed.success) throw new MalformedError(`malformed message about stored actors: ${parsed.error.issues[0]?.message}`)
  return parsed.data
}
