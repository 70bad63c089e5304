import { type Clock, orAborted, UnreachableError } from '../../../common/index.ts'
import { type DataConnection, type DataConnectionFactory, MAX_STRIPES } from '../../../mesh/bulk/index.ts'
import { scaledByLoad } from '../../../mesh/index.ts'
import { createTcpAllreduce, type TcpAllreduce, tcpAllreduceAvailable } from '../../../native/index.ts'
import { peerOfStripe, usefulStripes } from '../native-tcp-core.ts'
import { allToAll, type NegotiationInit } from './all-to-all.ts'
import { closeRings, openRings, type RingLinks } from './rings.ts'

/** How long it may take to establish the connections. Behind a firewall that drops packets, the first generation waits this long. */
const CONNECT_TIMEOUT_MS = 5_000

export interface TcpAllreduceInit extends NegotiationInit {
  clock: Clock
  /** Turns off encryption, so that benchmarks can measure its cost. It must be the same on all ranks. */
  plain?: boolean
  /** Whether zeros and empty bits are left out between hosts. It must be the same on all ranks. */
  packs?: boolean
}

/** The connections of a generation's native allreduce. */
export interface TcpGroup {
  /** It is absent if this rank has no partners. */
  sum?: TcpAllreduce
  /** The partners that are not reached over TCP. */
  rings: RingLinks
  /** The number of connections to each other partner in each direction. It is the same on all ranks. */
  stripes: number
}

/**
 * Sets up the native allreduce at the start of a generation. It opens a shared-memory or RDMA link to each of `partners` whose channel has
 * one, and a data connection to and from each other partner, and hands them to the addon. The generation uses them only if every rank has all
 * of its own. If a connection has a long delay, all ranks then open more. Keys are sent only over encrypted streams.
 *
 * @returns undefined if the generation must reduce over its channels
 * @throws the error of a channel that breaks in the meantime
 */
export async function joinTcpAllreduce(init: TcpAllreduceInit, partners: readonly number[]): Promise<TcpGroup | undefined> {
  const { members, rank, logger } = init
  if (members.length < 2) return undefined
  const others = members.flatMap((_, r) => (r === rank ? [] : [r]))
  /** Returns the highest vote of all ranks, or 0 if any of them votes 0. */
  const vote = async (what: string, own: number): Promise<number> => {
    const theirs = await allToAll(init, what, others, () => Uint8Array.of(own))
    const votes = [own, ...[...theirs.values()].map(([vote]) => vote!)]
    return votes.includes(0) ? 0 : Math.min(MAX_STRIPES, Math.max(...votes))
  }
  const over = new AbortController()
  let sum: TcpAllreduce | undefined
  let group: TcpGroup | undefined
  const rings = await openRings(init, partners, over.signal)
  const overTcp = partners.filter(partner => !rings?.has(partner))
  try {
    const isPossible = rings !== undefined && (tcpAllreduceAvailable || partners.length === 0)
    const offers = isPossible && (await offer(init, overTcp, [0], over.signal))
    const able = await vote('able', offers ? 1 : 0)
    const limit = usefulStripes(init.array.length / members.length, MAX_STRIPES)
    if (!able || !offers || !rings) {
      logger.info(`allreduce runs over channels, because ${offers ? 'another' : 'this'} trainer lacks the addon or a data connection`)
      return undefined
    }
    if (partners.length > 0) sum = createTcpAllreduce(init.array)
    for (const [partner, { link, kind }] of rings) sum!.attachRings(partner, link.lend(), { packs: init.packs === true && kind === 'rdma' })
    const first = await connectAll(init, 'offer', offers, sum)
    if (first.problem) logger.warn(`falling back to the slower allreduce over channels: ${first.problem.message}`)
    // Later generations skip these channels. A failed outbound connection proves less, because a third rank may have delayed the partner.
    for (const factory of first.unreachable) factory.giveUp()
    let stripes = await vote('lanes', first.problem ? 0 : Math.min(limit, first.stripes))
    if (stripes === 0) return undefined
    if (stripes > 1) {
      const indices = Array.from({ length: stripes - 1 }, (_, i) => i + 1)
      const more = await offer(init, overTcp, indices, over.signal)
      const offered = (await vote('stripes/able', more ? 1 : 0)) > 0
      const { problem } = more && offered ? await connectAll(init, 'stripes/offer', more, sum) : {}
      if (!more || problem) logger.warn(`allreduce uses one connection per peer: ${problem?.message ?? 'no more could be offered'}`)
      if (!offered || (await vote('stripes/open', problem ? 0 : 1)) === 0) stripes = 1
    }
    group = { ...(sum && { sum }), rings, stripes }
    return group
  } finally {
    over.abort()
    if (!group) {
      sum?.close()
      closeRings(rings)
    }
  }
}

/** A data connection that has been offered to a partner. */
interface Offer {
  rank: number
  stripe: number
  factory: DataConnectionFactory
  bytes: Uint8Array
  taken: Promise<DataConnection>
}

/**
 * Offers each partner one data connection for each of `stripes`.
 *
 * @param over - closes any connection that has not been handed to the addon by then
 * @returns undefined if this rank cannot have all of these connections
 */
async function offer(
  init: TcpAllreduceInit,
  partners: readonly number[],
  stripes: number[],
  over: AbortSignal
): Promise<Offer[] | undefined> {
  const offers: Offer[] = []
  for (const rank of partners) {
    const factory = init.endpoint.lanes(init.members[rank]!.trainer)
    for (const stripe of stripes) {
      const { promise: taken, resolve } = Promise.withResolvers<DataConnection>()
      const bytes = await factory?.offer(connection => {
        if (over.aborted) connection.socket.destroy()
        else over.addEventListener('abort', () => connection.socket.destroy())
        resolve(connection)
      })
      if (factory === undefined || bytes === undefined) return undefined
      offers.push({ rank, stripe, factory, bytes, taken })
    }
  }
  return offers
}

interface Connected {
  /** The first error, if not all connections were established. */
  problem?: Error
  /** The factories of the partners that this rank could not connect to. */
  unreachable: DataConnectionFactory[]
  /** The number of connections that the longest link needs. */
  stripes: number
}

/** Exchanges the offers in the transfer `what`, connects to those of the partners, and attaches all connections to `sum`. */
async function connectAll(init: TcpAllreduceInit, what: string, offers: Offer[], sum: TcpAllreduce | undefined): Promise<Connected> {
  const result: Connected = { unreachable: [], stripes: 1 }
  if (sum === undefined) return result
  const offersTo = (partner: number) => offers.filter(({ rank }) => rank === partner)
  const partners = [...new Set(offers.map(({ rank }) => rank))]
  const theirs = await allToAll(init, what, partners, rank => Buffer.concat(offersTo(rank).map(({ bytes }) => bytes)))
  const late = new AbortController()
  const cancel = init.clock.setTimer(scaledByLoad(CONNECT_TIMEOUT_MS), () => late.abort())
  const signal = AbortSignal.any([init.signal, late.signal])
  const attach = async (peer: number, role: 'send' | 'receive', connection: Promise<DataConnection>) => {
    const { socket, key, stripes = 1 } = await orAborted(connection, 'opening a data connection', signal)
    result.stripes = Math.max(result.stripes, stripes)
    sum.attach(peer, role, socket, init.plain ? null : key, { hasLengths: true, packs: init.packs === true })
  }
  const failed = (error: Error) => {
    const silent = `data connections were not established within ${CONNECT_TIMEOUT_MS / 1000} s: open their ports in the firewall (see --bulk-ports)`
    result.problem ??= late.signal.aborted ? new UnreachableError(silent) : error
  }
  await Promise.all(
    partners.flatMap(rank =>
      offersTo(rank).flatMap(({ stripe, factory, bytes, taken }, i) => {
        const peer = peerOfStripe(rank, stripe)
        const theirOffer = theirs.get(rank)!.subarray(i * bytes.length, (i + 1) * bytes.length)
        return [
          attach(peer, 'send', taken).catch(failed),
          attach(peer, 'receive', factory.connect(theirOffer, signal)).catch(error => {
            result.unreachable.push(factory)
            failed(error)
          })
        ]
      })
    )
  )
  cancel()
  init.signal.throwIfAborted()
  return result
}
