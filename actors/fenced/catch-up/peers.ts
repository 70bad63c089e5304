import { z } from 'zod'
import { MalformedError } from '../../../common/index.ts'
import { contentId } from '../../content.ts'
import { MAX_ENCODED_STATE } from '../../state/index.ts'
import { download } from '../../transfer.ts'
import { decodeValue, encodeValue } from '../../values.ts'
import { isSettled } from '../epoch-core.ts'
import type { Block, Position, ReplicaState } from '../replica-core.ts'
import { type CatchUpContext, holdingOf } from './holdings.ts'

const FENCES_PROTOCOL = '/gradmesh/actor-fences/1.0.0'
const POSITIONS_PROTOCOL = '/gradmesh/actor-positions/1.0.0'
const REPLICAS_PROTOCOL = '/gradmesh/actor-replicas/1.0.0'
/** The most actors in one request or reply. */
export const PAGE_SIZE = 512
const WHAT = 'message about replicas'

const name = z.string().max(512)
const count = z.int().nonnegative()
const position = z.object({ epoch: count, seq: count })
const names = z.array(name).max(PAGE_SIZE)
/** Asks for the given actors, or else for the page that follows an address. */
const selectionSchema = z.object({ partition: name, actors: z.union([names, name]) })
const positionsSchema = z.object({
  /** The layout of the partition if the sender knows it to be settled. */
  layout: z.string().nullable(),
  rows: z.array(z.object({ name, fence: count, held: position })).max(PAGE_SIZE)
})
/** Precedes the blocks of a replica. */
const headerSchema = z.object({ fence: count, held: position, log: z.array(z.instanceof(Uint8Array)), blocks: count })

export interface Positions {
  layout: string | null
  rows: { name: string; fence: number; held: Position }[]
}

/** Reads the replicas of other nodes as they are, and serves this node's. No owner or epoch is involved, and nothing changes. */
export class PeerReplicas {
  readonly #context: CatchUpContext
  readonly #subscriptions: (() => void)[]

  constructor(context: CatchUpContext) {
    this.#context = context
    const { mesh, partitions } = context
    const fences = (): [string, number][] => partitions.store.partitions().map(partition => [partition, partitions.store.fence(partition)])
    this.#subscriptions = [
      mesh.handle(FENCES_PROTOCOL, () => encodeValue(fences(), WHAT)),
      mesh.handle(POSITIONS_PROTOCOL, request => encodeValue(this.#positions(parse(selectionSchema, request)), WHAT)),
      mesh.handleStream(REPLICAS_PROTOCOL, request => this.#serve(parse(selectionSchema.extend({ actors: names }), request)))
    ]
  }

  /** Returns the fence of each partition that a node knows. */
  async fences(peer: string, signal: AbortSignal): Promise<[partition: string, fence: number][]> {
    return parse(z.array(z.tuple([name, count])), await this.#context.mesh.request(peer, FENCES_PROTOCOL, new Uint8Array(0), { signal }))
  }

  /** @param actors - the addresses to look up, or the address after which the page begins */
  async positions(peer: string, partition: string, actors: string[] | string, signal: AbortSignal): Promise<Positions> {
    const request = encodeValue({ partition, actors }, WHAT)
    return parse(positionsSchema, await this.#context.mesh.request(peer, POSITIONS_PROTOCOL, request, { signal }))
  }

  /** Yields a node's replicas of these actors, in order. @throws MalformedError */
  async *read(peer: string, partition: string, actors: string[], signal: AbortSignal): AsyncGenerator<[string, ReplicaState]> {
    if (actors.length === 0) return
    const chunks = download(this.#context.mesh, peer, REPLICAS_PROTOCOL, encodeValue({ partition, actors }, WHAT), { signal })
    const next = async (): Promise<Uint8Array> => {
      const { done, value } = await chunks.next()
      if (done === true) throw new MalformedError(`the replicas that ${peer} has sent are incomplete`)
      return value
    }
    try {
      for (const actor of actors) {
        const { blocks, ...replica } = parse(headerSchema, await next())
        const base: Block[] = []
        for (let size = 0; base.length < blocks;) {
          const bytes = await next()
          size += bytes.length + 1
          if (size > 2 * MAX_ENCODED_STATE) throw new MalformedError(`the replica of ${actor} that ${peer} has sent is too large`)
          base.push({ cid: contentId(bytes), bytes })
        }
        yield [actor, { ...replica, base }]
      }
    } finally {
      await chunks.return(undefined)
    }
  }

  /** Describes which nodes store a partition and since when, or returns null while its actors are being copied to other voters. */
  layout(partition: string): string | null {
    const record = this.#context.epochs.get(partition)
    return record !== undefined && isSettled(record) ? record.voters.map(voter => `${voter} ${record.since?.[voter]}`).join() : null
  }

  close(): void {
    for (const unsubscribe of this.#subscriptions) unsubscribe()
  }

  #positions({ partition, actors }: z.infer<typeof selectionSchema>): Positions {
    const holding = holdingOf(this.#context, partition)
    const rows = (typeof actors === 'string' ? holding.names(actors, PAGE_SIZE) : actors).map(name => {
      const { fence, held } = holding.get(name)
      return { name, fence, held: { ...held } }
    })
    return { layout: this.layout(partition), rows }
  }

  async *#serve({ partition, actors }: { partition: string; actors: string[] }): AsyncGenerator<Uint8Array> {
    for (const actor of actors) {
      const { fence, held, base, log } = holdingOf(this.#context, partition).get(actor)
      // The blocks are loaded first, because the replica may change while they are being sent.
      const blocks = base.map(block => block.bytes)
      yield encodeValue({ fence, held, log, blocks: blocks.length }, WHAT, Number.POSITIVE_INFINITY)
      yield* blocks
    }
  }
}

function parse<Value>(schema: z.ZodType<Value>, bytes: Uint8Array): Value {
  const parsed = schema.safeParse(decodeValue(bytes, WHAT))
  if (!parsed.success) throw new MalformedError(`malformed ${WHAT}: ${parsed.error.issues[0]?.message}`)
  return parsed.data
}
