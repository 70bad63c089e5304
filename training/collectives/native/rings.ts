import { UnreachableError } from '../../../common/index.ts'
import type { ExtraLink } from '../../../mesh/bulk/index.ts'
import type { NegotiationInit } from './all-to-all.ts'

/** The shared-memory and RDMA links of a generation's native allreduce, by rank. */
export type RingLinks = Map<number, ExtraLink>

/** Opens a link to each partner whose channel uses shared memory or RDMA. @returns undefined, after a warning, if one has failed */
export async function openRings(
  init: NegotiationInit,
  partners: readonly number[],
  negotiated: AbortSignal
): Promise<RingLinks | undefined> {
  const links: RingLinks = new Map()
  const opening = partners.map(async rank => {
    const { trainer } = init.members[rank]!
    const factory = init.endpoint.extraLinks(trainer)
    if (factory === undefined) throw new UnreachableError(`the channel to ${trainer} has closed`)
    const link = await factory.open(init.generation, init.signal, negotiated)
    if (link !== undefined) links.set(rank, link)
  })
  const failure = (await Promise.allSettled(opening)).find(result => result.status === 'rejected')
  if (failure === undefined) return links
  closeRings(links)
  init.signal.throwIfAborted()
  init.logger.warn(`falling back to the slower allreduce over channels: ${failure.reason.message}`)
  return undefined
}

export function closeRings(links: RingLinks | undefined): void {
  for (const { link } of links?.values() ?? []) link.close()
}
