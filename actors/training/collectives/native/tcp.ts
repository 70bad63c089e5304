import { type Clock, orAborted, UnreachableError } from '../../../../common/index.ts'
import type { DataConnection, DataConnectionFactory } from '../../../../mesh/bulk/index.ts'
import { createLaneSum, type LaneSum, laneSumsAvailable, MOST_SUM_RANKS } from '../../../../native/index.ts'
import { type SumsInit, swap } from './all-to-all.ts'

/** Time in which lanes must stand, ms: behind a firewall that drops what it does not know, the first generation waits so long. */
const PATIENCE = 5_000

export interface LaneSumsInit extends SumsInit {
  clock: Clock
  /** As of the endpoint: undefined where the channel has a faster way than its stream, or no lanes. */
  lanes(trainer: string): DataConnectionFactory | undefined
  /** For benchmarks, to tell what encryption costs; the same on all ranks. */
  plain?: boolean
}

/**
 * Makes, at the beginning of a generation, a lane to and from each of this rank's `partners`, and hands them to the native layer. The
 * generation sums over them if every rank has all of its own; otherwise none does. Keys travel over channels that have no other way than
 * their encrypted stream.
 *
 * @returns undefined where the generation sums over its channels; `sum` is absent where this rank has no partners
 * @throws what a channel throws when it breaks meanwhile
 */
export async function joinLaneSums(init: LaneSumsInit, partners: readonly number[]): Promise<{ sum?: LaneSum } | undefined> {
  const { members, rank, logger } = init
  if (members.length < 2 || members.length > MOST_SUM_RANKS) return undefined
  const others = members.flatMap((_, r) => (r === rank ? [] : [r]))
  const agreed = async (what: string, own: boolean) => {
    const votes = await swap(init, what, others, () => Uint8Array.of(own ? 1 : 0))
    return own && [...votes.values()].every(([vote]) => vote === 1)
  }
  const over = new AbortController()
  let sum: LaneSum | undefined
  let made = false
  try {
    const offers = await offer(init, partners, over.signal)
    if (!(await agreed('able', offers.size === partners.length))) return undefined
    if (offers.size > 0) sum = createLaneSum(init.array)
    const problem = sum && (await makeLanes(init, offers, sum))
    if (problem !== undefined) logger.warn(`gradients are summed slower than they could: ${problem.message}`)
    made = await agreed('lanes', problem === undefined)
    return made ? { ...(sum && { sum }) } : undefined
  } finally {
    over.abort()
    if (!made) sum?.close()
  }
}

/** A lane that a partner is to fetch. */
interface Offer {
  maker: DataConnectionFactory
  told: Uint8Array
  taken: Promise<DataConnection>
}

/**
 * @param over - a lane that has not been handed on by then is closed
 *
 * @returns fewer than `partners` where this rank cannot have lanes to all
 */
async function offer(init: LaneSumsInit, partners: readonly number[], over: AbortSignal): Promise<Map<number, Offer>> {
  const offers = new Map<number, Offer>()
  for (const rank of laneSumsAvailable ? partners : []) {
    const maker = init.lanes(init.members[rank]!.trainer)
    const { promise: taken, resolve } = Promise.withResolvers<DataConnection>()
    const told = await maker?.offer(lane => {
      if (over.aborted) lane.socket.destroy()
      else over.addEventListener('abort', () => lane.socket.destroy())
      resolve(lane)
    })
    if (maker === undefined || told === undefined) break
    offers.set(rank, { maker, told, taken })
  }
  return offers
}

/** @returns why not all of them stand */
async function makeLanes(init: LaneSumsInit, offers: Map<number, Offer>, sum: LaneSum): Promise<Error | undefined> {
  const theirs = await swap(init, 'offer', [...offers.keys()], rank => offers.get(rank)!.told)
  const late = new AbortController()
  const cancel = init.clock.setTimer(PATIENCE, () => late.abort())
  const signal = AbortSignal.any([init.signal, late.signal])
  const attach = async (rank: number, role: 'send' | 'receive', lane: Promise<DataConnection>) => {
    const { socket, key } = await orAborted(lane, 'making a lane', signal)
    sum.attach(rank, role, socket, init.plain ? null : key)
  }
  const problems: Error[] = []
  const failed = (error: Error) => {
    const silent = `lanes were not made within ${PATIENCE / 1000} s: a firewall has to let them through, see --bulk-ports`
    problems.push(late.signal.aborted ? new UnreachableError(silent) : error)
  }
  await Promise.all(
    [...offers].flatMap(([rank, { maker, taken }]) => [
      attach(rank, 'send', taken).catch(failed),
      attach(rank, 'receive', maker.connect(theirs.get(rank)!, signal)).catch(error => {
        // No later generation waits for it again. A lane that a partner does not fetch says less: that one may be held up by a third.
        if (!init.signal.aborted) maker.giveUp()
        failed(error)
      })
    ])
  )
  cancel()
  init.signal.throwIfAborted()
  return problems[0]
}
