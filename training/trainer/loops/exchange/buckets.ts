import type { GradientDelivery } from '../../../engines/engine.ts'
import type { Announcements } from '../../network/ask-peers.ts'

/**
 * Returns the gradient buckets of a generation's allreduce, which must be the same on all ranks. Those that the job asks for are. Those
 * that an engine has chosen for its GPU count only if every rank has chosen the same, which one on a CPU has not.
 *
 * @param answers - tells the other ranks this one's buckets, and asks for theirs; without it, chosen buckets are not used
 * @param others - the other ranks, which must be connected
 */
export async function agreeOnBuckets(
  { buckets = [0], choseBuckets }: Partial<GradientDelivery>,
  answers: Announcements | undefined,
  others: readonly string[],
  signal: AbortSignal
): Promise<number[]> {
  const own = choseBuckets ? buckets.join() : ''
  answers?.announce(own)
  if (!choseBuckets || buckets.length === 1) return buckets
  const theirs = await answers?.ask(others, signal)
  return theirs?.every(answer => answer === own) ? buckets : [0]
}
