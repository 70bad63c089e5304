import { type Clock, orAborted, UnreachableError } from '../../../../common/index.ts'
import type { DataConnection, DataConnectionFactory } from '../../../../mesh/bulk/index.ts'
import { createTcpAllreduce, MAX_ALLREDUCE_RANKS, type TcpAllreduce, tcpAllreduceAvailable } from '../../../../native/index.ts'
import { allToAll, type NegotiationInit } from './all-to-all.ts'

/** How long it may take to establish the connections. Behind a firewall that drops packets, the first generation waits this long. */
const CONNECT_TIMEOUT_MS = 5_000

export interface TcpAllreduceInit extends NegotiationInit {
  clock: Clock
  /** Turns off encryption, so that benchmarks can measure its cost. It must be the same on all ranks. */
  plain?: boolean
}

/**
 * Sets up the native TCP allreduce at the start of a generation. It opens a data connection to and from each of `partners` and hands them
 * to the addon. The generation uses them only if every rank has all of its connections. Keys are sent only over channels that have no
 * transport other than their encrypted stream.
 *
 * @returns undefined if the generation must reduce over its channels. `sum` is absent if this rank has no partners.
 * @throws the error of a channel that breaks in the meantime
 */
export async function joinTcpAllreduce(init: TcpAllreduceInit, partners: readonly number[]): Promise<{ sum?: TcpAllreduce } | undefined> {
  const { members, rank, logger } = init
  if (members.length < 2 || members.length > MAX_ALLREDUCE_RANKS) return undefined
  const others = members.flatMap((_, r) => (r === rank ? [] : [r]))
  const agreed = async (what: string, own: boolean) => {
    const votes = await allToAll(init, what, others, () => Uint8Array.of(own ? 1 : 0))
    return own && [...votes.values()].every(([vote]) => vote === 1)
  }
  const over = new AbortController()
  let sum: TcpAllreduce | undefined
  let made = false
  try {
    const offers = await offer(init, partners, over.signal)
    if (!(await agreed('able', offers.size === partners.length))) return undefined
    if (offers.size > 0) sum = createTcpAllreduce(init.array)
    const problem = sum && (await connectAll(init, offers, sum))
    if (problem !== undefined) logger.warn(`falling back to the slower allreduce over channels: ${problem.message}`)
    made = await agreed('lanes', problem === undefined)
    return made ? { ...(sum && { sum }) } : undefined
  } finally {
    over.abort()
    if (!made) sum?.close()
  }
}

/** A data connection that has been offered to a partner. */
interface Offer {
  factory: DataConnectionFactory
  bytes: Uint8Array
  taken: Promise<DataConnection>
}

/**
 * @param over - closes any connection that has not been handed to the addon by then
 * @returns fewer offers than `partners` if this rank cannot have data connections to all of them
 */
async function offer(init: TcpAllreduceInit, partners: readonly number[], over: AbortSignal): Promise<Map<number, Offer>> {
  const offers = new Map<number, Offer>()
  for (const rank of tcpAllreduceAvailable ? partners : []) {
    const factory = init.endpoint.lanes(init.members[rank]!.trainer)
    const { promise: taken, resolve } = Promise.withResolvers<DataConnection>()
    const bytes = await factory?.offer(connection => {
      if (over.aborted) connection.socket.destroy()
      else over.addEventListener('abort', () => connection.socket.destroy())
      resolve(connection)
    })
    if (factory === undefined || bytes === undefined) break
    offers.set(rank, { factory, bytes, taken })
  }
  return offers
}

/** @returns the first error, if not all connections were established */
async function connectAll(init: TcpAllreduceInit, offers: Map<number, Offer>, sum: TcpAllreduce): Promise<Error | undefined> {
  const theirs = await allToAll(init, 'offer', [...offers.keys()], rank => offers.get(rank)!.bytes)
  const late = new AbortController()
  const cancel = init.clock.setTimer(CONNECT_TIMEOUT_MS, () => late.abort())
  const signal = AbortSignal.any([init.signal, late.signal])
  const attach = async (rank: number, role: 'send' | 'receive', connection: Promise<DataConnection>) => {
    const { socket, key } = await orAborted(connection, 'opening a data connection', signal)
    sum.attach(rank, role, socket, init.plain ? null : key)
  }
  const problems: Error[] = []
  const failed = (error: Error) => {
    const silent = `data connections were not established within ${CONNECT_TIMEOUT_MS / 1000} s: open their ports in the firewall (see --bulk-ports)`
    problems.push(late.signal.aborted ? new UnreachableError(silent) : error)
  }
  await Promise.all(
    [...offers].flatMap(([rank, { factory, taken }]) => [
      attach(rank, 'send', taken).catch(failed),
      attach(rank, 'receive', factory.connect(theirs.get(rank)!, signal)).catch(error => {
        // Later generations skip this channel. A failed outbound connection proves less, because a third rank may have delayed the partner.
        if (!init.signal.aborted) factory.giveUp()
        failed(error)
      })
    ])
  )
  cancel()
  init.signal.throwIfAborted()
  return problems[0]
}
