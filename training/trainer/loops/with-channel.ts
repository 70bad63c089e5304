import { aborted } from 'node:util'
import { UnreachableError } from '../../../common/index.ts'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import { transferName } from '../../collectives/collective.ts'
import type { SessionInit } from '../session/session.ts'
import type { Generation } from './generations-core.ts'

export function channelTo(peers: SessionInit['peers'], trainer: string): BulkChannel {
  const channel = peers.channel(trainer)
  if (channel === undefined) throw new UnreachableError(`the channel to ${trainer} has closed`)
  return channel
}

/** Returns the bytes that each rank passes under this name. All must pass the same number. */
export function allGather(peers: SessionInit['peers'], { record, self, signal }: Generation, name: string, own: Buffer): Promise<Buffer[]> {
  const id = transferName(record.generation, name)
  const swapWith = async (trainer: string): Promise<Buffer> => {
    const [channel, theirs] = [channelTo(peers, trainer), Buffer.alloc(own.length)]
    await Promise.all([channel.receive(id, theirs, { signal }), channel.send(id, own, { signal })])
    return theirs
  }
  return Promise.all(record.members.map(({ trainer }) => (trainer === self ? own : swapWith(trainer))))
}

/**
 * Runs transfers with a peer. If they fail, it reports that and rejects once the generation has ended.
 *
 * @param signal - the generation's signal
 */
export async function withChannel(
  { peers, coordinator }: Pick<SessionInit, 'peers' | 'coordinator'>,
  signal: AbortSignal,
  peer: string,
  transfer: (channel: BulkChannel) => Promise<unknown>
): Promise<void> {
  signal.throwIfAborted()
  const attempt = async () => await transfer(channelTo(peers, peer))
  await untilGenerationEnds({ coordinator }, signal, attempt(), peer)
}

/** Like {@link withChannel}, for an exchange that has begun. Without `peer`, it is one with all ranks. */
export async function untilGenerationEnds<T>(
  { coordinator }: Pick<SessionInit, 'coordinator'>,
  signal: AbortSignal,
  exchange: Promise<T>,
  peer?: string
): Promise<T> {
  try {
    return await exchange
  } catch (error) {
    if (!signal.aborted) coordinator.reportFault(error as Error, peer)
    await aborted(signal, coordinator)
    throw error
  }
}
