import { createRdmaTransport, type RdmaOptions } from './rdma.ts'

/** The rings only carry the probe, and both ends count against one limit of locked memory. */
const RING_BYTES = 2 ** 20

/**
 * Opens a link between two ends in this process, in which each writes into the other's ring and verifies what it has received.
 *
 * @throws UnreachableError with UCX's status
 */
export async function openLinkToSelf(options: RdmaOptions): Promise<void> {
  const ends = [0, 1].map(() => createRdmaTransport({ ...options, ringBytes: RING_BYTES }))
  try {
    const attempts = await Promise.all(ends.map((end, i) => end.begin('this machine', i === 0)))
    const signal = AbortSignal.timeout(ends[0]!.limit!)
    await Promise.all(attempts.map((attempt, i) => attempt.complete(attempts[1 - i]!.details, signal)))
  } finally {
    for (const end of ends) end.close()
  }
}
