import { type Clock, orAborted, UnreachableError } from '../../../common/index.ts'
import { type BareLane, type LaneMaker, OFFER_BYTES } from '../../../mesh/bulk/index.ts'
import { createLaneSum, type LaneSum, laneSumsAvailable, MOST_SUM_RANKS } from '../../../native/index.ts'
import { type SumsInit, swap } from './swap.ts'

/** Time in which lanes must stand, ms: behind a firewall that drops what it does not know, the first generation waits so long. */
const PATIENCE = 5_000

export interface LaneSumsInit extends SumsInit {
  clock: Clock
  /** As of the endpoint: undefined where the channel has a faster way than its stream, or no lanes. */
  lanes(trainer: string): LaneMaker | undefined
  /** For benchmarks, to tell what encryption costs; the same on all ranks. */
  plain?: boolean
}

/**
 * Makes, at the beginning of a generation, a lane to and from each of this rank's `partners`, and hands them to the native layer. The generation sums over
 * them if every rank has all of its own; otherwise none does. Keys travel over channels that have no other way than their encrypted stream.
 *
 * @returns undefined where the generation sums over its channels; `sum` is absent where this rank has no partners
 * @throws what a channel throws when it breaks meanwhile
 */
export async function joinLaneSums(init: LaneSumsInit, partners: readonly number[]): Promise<{ sum?: LaneSum } | undefined> {
  const { members, rank, logger } = init
  if (members.length < 2 || members.length > MOST_SUM_RANKS) return undefined
  const others = members.flatMap((_, r) => (r === rank ? [] : [r]))
  const makers = new Map(partners.map(r => [r, init.lanes(members[r]!.trainer)]))
  const able = partners.length === 0 || (laneSumsAvailable && [...makers.values()].every(maker => maker !== undefined))
  const agreed = async (what: string, own: boolean) => {
    const votes = await swap(init, what, others, () => Uint8Array.of(own ? 1 : 0))
    return own && [...votes.values()].every(([vote]) => vote === 1)
  }
  if (!(await agreed('able', able))) return undefined
  const sum = partners.length > 0 ? createLaneSum(init.array) : undefined
  let made = false
  try {
    const problem = sum && (await makeLanes(init, makers as Map<number, LaneMaker>, sum))
    if (problem !== undefined) logger.warn(`gradients are summed slower than they could: ${problem.message}`)
    made = await agreed('lanes', problem === undefined)
  } finally {
    if (!made) sum?.close()
  }
  return made ? { ...(sum && { sum }) } : undefined
}

/** @returns why not all of them stand */
async function makeLanes(init: LaneSumsInit, makers: Map<number, LaneMaker>, sum: LaneSum): Promise<Error | undefined> {
  const over = new AbortController()
  const signal = AbortSignal.any([init.signal, over.signal])
  const attach = (rank: number, role: 'send' | 'receive', { socket, key }: BareLane) => {
    if (signal.aborted) socket.destroy()
    else sum.attach(rank, role, socket, init.plain ? null : key)
  }
  const offers = new Map<number, Uint8Array | undefined>()
  const lanes: Promise<void>[] = []
  let cancel = () => {}
  try {
    for (const [rank, maker] of makers) {
      const taken = Promise.withResolvers<BareLane>()
      const lane = taken.promise.then(lane => attach(rank, 'send', lane))
      // It is waited for only once the offers are out.
      lane.catch(() => {})
      lanes.push(lane)
      offers.set(rank, await maker.offer(taken.resolve))
    }
    const theirs = await swap(init, 'offer', [...makers.keys()], rank => offers.get(rank) ?? new Uint8Array(OFFER_BYTES))
    if ([...offers.values()].includes(undefined)) return new UnreachableError('no port is free for lanes, see --bulk-ports')
    if ([...theirs.values()].some(offer => offer.every(byte => byte === 0))) return new UnreachableError('a partner has no port for lanes')
    const late = new UnreachableError(
      `lanes were not made within ${PATIENCE / 1000} s: a firewall has to let them through, see --bulk-ports`
    )
    cancel = init.clock.setTimer(PATIENCE, () => over.abort(late))
    const connects = [...makers].map(async ([rank, maker]) => {
      try {
        attach(rank, 'receive', await orAborted(maker.connect(theirs.get(rank)!, signal), 'making a lane', signal))
      } catch (error) {
        // No later generation waits for it again. A lane that a partner does not fetch says less: that one may be held up by a third.
        if (!init.signal.aborted) maker.giveUp()
        throw error
      }
    })
    await Promise.allSettled(connects)
    const problem = await Promise.all(connects)
      .then(() => orAborted(Promise.all(lanes), 'making lanes', signal))
      .then(
        () => undefined,
        (error: Error) => (over.signal.aborted ? late : error)
      )
    init.signal.throwIfAborted()
    return problem
  } finally {
    cancel()
    over.abort()
  }
}
