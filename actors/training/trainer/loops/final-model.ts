import type { Clock, Logger } from '../../../../common/index.ts'
import { bytesOf, sharedFloats } from '../arenas.ts'
import type { Peers } from '../network/peers.ts'
import type { TrainingRun } from '../run.ts'

/** A live trainer answers in this time, ms, and sends at least so many bytes in each such while, or its replica is left out. */
const PATIENCE = 15_000
const LEAST = 2 ** 20
/** Replicas that are on their way, or in memory, at a time. */
const AT_ONCE = 2

const transferOf = (round: number, giver: string, taker: string) => `final:${round}:${giver}:${taker}`

interface Replica {
  /** 0 where it has no parameters yet. */
  weight: number
  parameters: Float32Array
}

interface Collecting {
  run: TrainingRun
  round: number
  /** Of this trainer's own replica; 0 where it has none. */
  weight: number
  peers: string[]
  channels: Peers
  /** Where the session hands in the weights that arrive. */
  weights: Map<string, (weight: number) => void>
  /** Told of each replica the model is made of; it is gone after that. */
  score(parameters: Float32Array): Promise<void>
  clock: Clock
  signal: AbortSignal
  logger: Logger
}

/**
 * Asks every live trainer for its replica and its weight.
 *
 * @returns the weighted mean, of how many replicas, and how many did not come; undefined where no trainer has parameters
 */
export async function collectModel(
  init: Collecting
): Promise<{ mean: Float32Array<SharedArrayBuffer>; replicas: number; missing: number } | undefined> {
  const { self } = init.channels
  const own: Replica = { weight: init.weight, parameters: init.run.arenas.parameters.slice() }
  const sum = new Float64Array(own.parameters.length)
  let total = 0
  let replicas = 0
  let missing = 0
  // Added in the order of their names, whichever comes first.
  const names = [self, ...init.peers].sort()
  const coming = new Map<string, Promise<Replica | undefined>>()
  for (const [at, name] of names.entries()) {
    for (const next of names.slice(at, at + AT_ONCE))
      if (!coming.has(next)) coming.set(next, next === self ? Promise.resolve(own) : take(init, next, sum.length))
    const replica = await coming.get(name)
    coming.delete(name)
    if (replica === undefined) missing++
    if (replica === undefined || replica.weight === 0) continue
    const { weight, parameters } = replica
    for (let i = 0; i < sum.length; i++) sum[i]! += weight * parameters[i]!
    total += weight
    replicas++
    await init.score(parameters)
  }
  if (replicas === 0) return undefined
  const mean = sharedFloats(sum.length)
  for (let i = 0; i < sum.length; i++) mean[i] = sum[i]! / total
  return { mean, replicas, missing }
}

/** @returns undefined when it does not come */
async function take(
  { round, channels, weights, clock, signal, logger }: Collecting,
  peer: string,
  size: number
): Promise<Replica | undefined> {
  const over = new AbortController()
  const either = AbortSignal.any([signal, over.signal])
  let cancel = () => {}
  try {
    const channel = channels.channel(peer)
    if (channel === undefined) throw new Error('no channel')
    const { promise: answered, resolve, reject } = Promise.withResolvers<number>()
    let weight: number | undefined
    weights.set(peer, told => {
      weight = told
      resolve(told)
    })
    either.addEventListener('abort', () => reject(either.reason), { once: true })
    const parameters = sharedFloats(size)
    const landed = channel.receive(transferOf(round, peer, channels.self), bytesOf(parameters), { signal: either })
    landed.catch(reject)
    let before = channel.statistics.bytesReceived
    const look = () => {
      const { bytesReceived } = channel.statistics
      if (weight === undefined || bytesReceived - before < LEAST)
        over.abort(new Error(`next to nothing came of it in ${PATIENCE / 1000} s`))
      before = bytesReceived
      cancel = clock.setTimer(PATIENCE, look)
    }
    cancel = clock.setTimer(PATIENCE, look)
    channels.send(peer, { type: 'final', round })
    if ((await answered) > 0) await landed
    return { weight: await answered, parameters }
  } catch (error) {
    logger.warn(`the replica of ${peer} is left out of the model: ${error instanceof Error ? error.message : error}`)
    return undefined
  } finally {
    cancel()
    over.abort()
  }
}

/** Answers another trainer that collects; with a weight of 0, that there is nothing to give. */
export async function giveModel(init: {
  to: string
  round: number
  weight: number
  parameters: Float32Array
  channels: Peers
}): Promise<void> {
  const { to, round, weight, channels } = init
  const copy = init.parameters.slice()
  channels.send(to, { type: 'weight', round, weight })
  if (weight === 0) return
  await channels
    .channel(to)
    ?.send(transferOf(round, channels.self, to), bytesOf(copy))
    .catch(() => {})
}

/** The lower of two accuracies; none where a loss knows none. */
export function lower(a: number | undefined, b: number | undefined): number | undefined {
  return a === undefined || b === undefined ? undefined : Math.min(a, b)
}
