import { NoQuorumError } from '../../../common/index.ts'
import { quorum } from '../owner-core.ts'
import type { PartitionContext } from './context.ts'
import { actorOf, readGroups } from './partition-core.ts'
import { PAGE_SIZE, type Requests } from './requests.ts'
import type { Term } from './term.ts'

/**
 * Copies all actors of a partition from its sources to its voters, and then announces that the sources are no longer needed. The actors
 * can be called in the meantime.
 *
 * @throws NoQuorumError, or Moved if the term ends
 */
export async function transfer({ mesh, epochs }: PartitionContext, requests: Requests, term: Term): Promise<void> {
  const { partition, epoch } = term
  const groups = readGroups(term.record).slice(0, -1)
  for (let after: string | undefined = ''; after !== undefined;) {
    const request: { partition: string; epoch: number; after: string } = { partition, epoch, after }
    const sources = groups.flat().filter(peer => mesh.alive().includes(peer))
    const replies = await Promise.allSettled(sources.map(peer => requests.ask(peer, 'keys', request)))
    const pages = new Map(replies.flatMap((reply, i) => (reply.status === 'fulfilled' ? [[sources[i]!, reply.value] as const] : [])))
    // Every committed actor is on a majority of the sources, so any majority lists it.
    if (groups.some(group => group.filter(peer => pages.has(peer)).length < quorum(group)))
      throw new NoQuorumError(`${partition} cannot be copied because too few of the nodes that store it answer`)
    // All lists are complete up to the end of the full page that ends first.
    const ends = [...pages.values()].flatMap(page => (page.length === PAGE_SIZE ? [page.at(-1)!] : []))
    const end: string | undefined = ends.sort(compareBytes)[0]
    const keys = new Set([...pages.values()].flat().filter(key => end === undefined || compareBytes(key, end) <= 0))
    await Promise.all([...keys].map(key => term.visit(`${actorOf(partition)}/${key}`)))
    after = end
  }
  if (term.accepting) epochs.settle(partition)
}

function compareBytes(a: string, b: string): number {
  return Buffer.compare(Buffer.from(a), Buffer.from(b))
}
