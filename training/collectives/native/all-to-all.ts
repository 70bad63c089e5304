import { type Logger, UnreachableError } from '../../../common/index.ts'
import type { BulkEndpoint } from '../../../mesh/bulk/index.ts'
import { transferName } from '../collective.ts'

/** What a rank needs to negotiate the native allreduce with the other ranks of its generation. */
export interface NegotiationInit {
  generation: number
  members: readonly { trainer: string; node: string }[]
  rank: number
  endpoint: Pick<BulkEndpoint, 'channel' | 'lanes' | 'extraLinks'>
  /** The gradients, which must start at the beginning of an arena. */
  array: Float32Array
  logger: Logger
  signal: AbortSignal
}

/** Sends `mine(rank)` to each of `ranks`, and receives the same number of bytes from each. `what` is part of the transfer id. */
export async function allToAll(
  init: NegotiationInit,
  what: string,
  ranks: readonly number[],
  mine: (rank: number) => Uint8Array
): Promise<Map<number, Buffer>> {
  const { signal } = init
  const id = transferName(init.generation, `sums/${what}`)
  const got = new Map<number, Buffer>()
  await Promise.all(
    ranks.map(async r => {
      const { trainer } = init.members[r]!
      const channel = init.endpoint.channel(trainer)
      if (channel === undefined) throw new UnreachableError(`the channel to ${trainer} has closed`)
      const from = mine(r)
      const into = Buffer.alloc(from.length)
      got.set(r, into)
      await Promise.all([channel.receive(id, into, { signal }), channel.send(id, from, { signal })])
    })
  )
  return got
}
