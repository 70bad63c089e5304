import { UnreachableError } from '../../../common/index.ts'
import type { Group } from '../exchange/index.ts'
import type { ExchangePorts } from './exchange-driver.ts'
import { joinLaneSums, type LaneSumsInit } from './lane-sums.ts'
import { joinSharedSums, type SharedSumsInit } from './shared-sums.ts'

/** A lane also ends when its other end begins the next generation, or dies: this one hears of either within so many ms. */
const GRACE = 3_000

/** What the native layer sums of a generation: in memory that ranks share, over lanes, both or nothing. */
export interface NativeSums extends Required<Pick<ExchangePorts, 'sum' | 'allreduce'>> {
  /** What the strategy is told of it. */
  group: Pick<Group, 'shared' | 'lanes'>
  /** When this returns, the array is touched no more. Lanes stay: a rank that is not told of the generation's end would take theirs for a fault. */
  stop(): void
  /** Stops, and closes the lanes. */
  close(): void
}

export interface NativeSumsInit extends SharedSumsInit, LaneSumsInit {
  /** As of the strategy. */
  partners(group: Pick<Group, 'shared'>): number[] | undefined
  /** So many bytes have left over lanes. */
  sent?(bytes: number): void
  /** A lane to this trainer broke, and the generation has not ended. */
  fault(trainer: string, error: Error): void
}

/**
 * Agrees with the other ranks on what the native layer sums.
 *
 * @throws what a channel throws when it breaks meanwhile, the signal's reason
 */
export async function joinNativeSums(init: NativeSumsInit): Promise<NativeSums> {
  const host = await joinSharedSums(init)
  const shared = host && { shared: host.ranks }
  let lanes: Awaited<ReturnType<typeof joinLaneSums>>
  let cancel = () => {}
  const stop = () => {
    cancel()
    host?.sum.close()
    lanes?.sum?.stop()
  }
  const close = () => {
    stop()
    lanes?.sum?.close()
  }
  try {
    const partners = host?.ranks.length === init.members.length ? undefined : init.partners({ ...shared })
    if (partners !== undefined) lanes = await joinLaneSums(init, partners)
    init.signal.throwIfAborted()
  } catch (error) {
    close()
    throw error
  }
  return {
    group: { ...shared, ...(lanes && { lanes: true }) },
    sum: (_, slices, ended) => host!.sum.run(slices, ended),
    allreduce(slices, ended) {
      const sum = lanes!.sum!
      const before = sum.bytesSent
      sum.run(slices, broken => {
        init.sent?.(sum.bytesSent - before)
        if (broken === undefined) return ended()
        const { trainer } = init.members[broken.peer]!
        const error = new UnreachableError(`a lane that gradients are summed over broke: ${broken.problem}`)
        cancel = init.clock.setTimer(GRACE, () => init.fault(trainer, error))
        ended(error)
      })
    },
    stop,
    close
  }
}
