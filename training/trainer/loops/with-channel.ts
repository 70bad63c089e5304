import { aborted } from 'node:util'
import { UnreachableError } from '../../../common/index.ts'
import type { BulkChannel } from '../../../mesh/bulk/index.ts'
import type { SessionInit } from '../session/session.ts'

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
  try {
    const channel = peers.channel(peer)
    if (channel === undefined) throw new UnreachableError(`the channel to ${peer} has closed`)
    await transfer(channel)
  } catch (error) {
    if (!signal.aborted) {
      coordinator.reportFault(error as Error, peer)
      await aborted(signal, peers)
    }
    throw error
  }
}

/** Like {@link withChannel}, for an exchange with all ranks. */
export async function untilGenerationEnds<T>(
  { coordinator }: Pick<SessionInit, 'coordinator'>,
  signal: AbortSignal,
  exchange: Promise<T>
): Promise<T> {
  try {
    return await exchange
  } catch (error) {
    if (!signal.aborted) coordinator.reportFault(error as Error)
    await aborted(signal, coordinator)
    throw error
  }
}
