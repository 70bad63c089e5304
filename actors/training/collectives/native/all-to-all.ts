import { type Logger, UnreachableError } from '../../../../common/index.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import { transferName } from '../../trainer/loops/strategy-executor.ts'

/** A rank of a generation that is about to agree with the others on how sums are made. */
export interface SumsInit {
  generation: number
  members: readonly { trainer: string; node: string }[]
  rank: number
  channel(trainer: string): BulkChannel | undefined
  /** From the beginning of an arena. */
  array: Float32Array
  logger: Logger
  signal: AbortSignal
}

/** Gives each of `ranks` what is meant for it, and takes as many bytes of each. */
export async function swap(
  init: SumsInit,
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
      const channel = init.channel(trainer)
      if (channel === undefined) throw new UnreachableError(`the channel to ${trainer} is gone`)
      const from = mine(r)
      const into = Buffer.alloc(from.length)
      got.set(r, into)
      await Promise.all([channel.receive(id, into, { signal }), channel.send(id, from, { signal })])
    })
  )
  return got
}
