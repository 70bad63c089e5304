import type { Host } from '../../../../mesh/index.ts'
import { offerAnswer } from '../network/ask-peers.ts'

/** A trainer that accepts this protocol can send sample counts with each averaging round. */
const PROTOCOL = '/gradmesh/round-counts/1.0.0'

/** Resolves to whether all of `trainers`, which must be connected, can send sample counts. It rejects if one of them does not answer. */
export type RoundCountsProbe = (trainers: readonly string[], signal: AbortSignal) => Promise<boolean>

/**
 * Announces that this trainer can send sample counts with each averaging round, and returns a function that asks other trainers.
 *
 * The counts lengthen the array that is summed, so all ranks must agree on whether to send them, and trainers of release 0.1.0 cannot.
 * Every rank asks every other rank and gets a definite answer, so all ranks come to the same conclusion.
 */
export async function offerRoundCounts(host: Pick<Host, 'libp2p'>): Promise<RoundCountsProbe> {
  const ask = await offerAnswer(host, PROTOCOL, Promise.resolve('yes'))
  return async (trainers, signal) => !(await ask(trainers, signal)).includes(undefined)
}
