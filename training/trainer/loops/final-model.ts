import { orAborted, repeat } from '../../../common/index.ts'
import { bytesOf, sharedFloats } from '../../engines/arenas.ts'
import { nextTurn } from '../../engines/sliced-work.ts'
import { copySlices, type Slices } from '../../exchange/slices.ts'
import type { FinalMessage, MeanSummary, WeightMessage } from '../network/messages.ts'
import type { SessionInit } from '../session/session.ts'
import { type Subtree, subtreesOf } from './final-tree-core.ts'

/** A replica is left out unless its trainer answers within this interval and sends `MIN_BYTES_PER_INTERVAL` in each one. */
const PROGRESS_INTERVAL_MS = 15_000
const MIN_BYTES_PER_INTERVAL = 2 ** 20
/** The event loop gets a turn after this many floats. */
const SLICE_FLOATS = 2 ** 20

const transferOf = (round: number, sender: string, receiver: string) => `final:${round}:${sender}:${receiver}`

/** The weighted mean of some replicas. With a weight of 0, none of them had parameters. */
export interface Mean extends MeanSummary {
  mean: Float32Array<SharedArrayBuffer>
  weight: number
}

export interface FinalModelInit extends Pick<SessionInit, 'run' | 'peers' | 'evaluator' | 'clock' | 'logger'> {
  /** Returns the weight of this trainer's own replica, or 0 if it has none. */
  weight(): number
  /** Runs `read` while nothing changes the `parameters` arena. */
  withParameters(read: () => Slices): Promise<void>
}

interface Collection {
  sum: Mean
  /** Receives one replica after another. */
  buffer?: Float32Array | undefined
  isFinal: boolean
  signal: AbortSignal
}

/** Averages the replicas of an asynchronous job. A trainer that collects holds two further copies of the parameters. */
export class FinalModel {
  readonly #init: FinalModelInit
  /** The requests that await their answers, by round. */
  readonly #requests = new Map<number, { peer: string; heard(answer?: WeightMessage): void }>()
  #lastRound = 0
  /** Whether this trainer has begun to collect replicas. */
  hasBegun = false

  constructor(init: FinalModelInit) {
    this.#init = init
  }

  /**
   * Returns the mean of this trainer's replica and those of `trainers`. The order of the additions does not depend on which arrives first.
   *
   * @param isFinal - whether the job has ended. Each replica is then evaluated, and many are summed along a tree. A checkpoint needs each
   * one from its own trainer, behind that trainer's commits.
   */
  async collect(trainers: readonly string[], isFinal: boolean, signal: AbortSignal): Promise<Mean> {
    this.hasBegun = true
    const sum = await this.#copyOwn()
    if (isFinal && sum.weight > 0) sum.worst = await this.#accuracy(sum.mean, signal)
    await this.#addAll({ sum, isFinal, signal }, trainers)
    return sum
  }

  /** Sends the mean that another trainer has requested. @param drained - resolves to whether this trainer can answer */
  async answer(to: string, { round, rest }: FinalMessage, drained: Promise<boolean>, signal: AbortSignal): Promise<void> {
    const { peers, clock } = this.#init
    const cancel = rest && repeat(clock, PROGRESS_INTERVAL_MS / 3, () => peers.send(to, { type: 'averaging', round }))
    try {
      if (!(await drained)) return
      const isHead = rest !== undefined && rest.length > 0
      const { mean, weight, ...summary } = await (isHead ? this.collect(rest, true, signal) : this.#copyOwn())
      peers.send(to, { type: 'weight', round, weight, ...(isHead && { summary }) })
      const channel = weight > 0 ? peers.channel(to) : undefined
      // The collector notices a failed transfer and reports the replica as missing.
      channel?.send(transferOf(round, peers.self, to), bytesOf(mean)).catch(() => {})
    } finally {
      cancel?.()
    }
  }

  receive(from: string, message: WeightMessage | { type: 'averaging'; round: number }): void {
    const request = this.#requests.get(message.round)
    if (request?.peer === from) request.heard(message.type === 'weight' ? message : undefined)
  }

  async #copyOwn(): Promise<Mean> {
    const { run } = this.#init
    const own: Mean = { mean: sharedFloats(0), weight: 0, replicas: 0, missing: 0, worst: 1 }
    await this.#init.withParameters(() => {
      const { parameters } = run.arenas
      own.mean = sharedFloats(parameters.length)
      own.weight = this.#init.weight()
      own.replicas = own.weight === 0 ? 0 : 1
      return copySlices(own.mean, own.weight === 0 ? new Float32Array(0) : parameters)
    })
    return own
  }

  async #addAll(collection: Collection, trainers: readonly string[]): Promise<void> {
    const { sum, isFinal, signal } = collection
    const subtrees = isFinal ? subtreesOf(trainers) : trainers.map(head => ({ head, rest: [] }))
    const answers = subtrees.map(subtree => this.#ask(subtree, signal))
    // Each error is reported in its turn.
    void Promise.allSettled(answers)
    const remaining: string[] = []
    for (const [i, { head, rest }] of subtrees.entries()) {
      const answer = await this.#fetch(collection, head, answers[i]).catch(error => {
        this.#init.logger.warn(`the replica of ${head} is left out of the model: ${error instanceof Error ? error.message : error}`)
        collection.buffer = undefined
        sum.missing++
        return undefined
      })
      if (answer === undefined) remaining.push(...rest)
      else await this.#add(collection, answer)
    }
    if (remaining.length > 0) await this.#addAll(collection, remaining)
  }

  async #ask({ head: peer, rest }: Subtree, signal: AbortSignal): Promise<WeightMessage> {
    const { peers, clock } = this.#init
    signal.throwIfAborted()
    if (peers.channel(peer) === undefined) throw new Error('no channel')
    const round = ++this.#lastRound
    const { promise, resolve, reject } = Promise.withResolvers<WeightMessage>()
    let cancel = () => {}
    const heard = (answer?: WeightMessage) => {
      cancel()
      if (answer !== undefined) return resolve(answer)
      cancel = clock.setTimer(PROGRESS_INTERVAL_MS, () => reject(new Error(`it was silent for ${PROGRESS_INTERVAL_MS / 1000} s`)))
    }
    heard()
    this.#requests.set(round, { peer, heard })
    peers.send(peer, { type: 'final', round, rest })
    return await orAborted(promise, 'the wait for it', signal).finally(() => {
      cancel()
      this.#requests.delete(round)
    })
  }

  /** Receives the parameters that follow an answer into the collection's buffer. */
  async #fetch(collection: Collection, peer: string, answered: Promise<WeightMessage>): Promise<WeightMessage> {
    const { peers, clock } = this.#init
    const answer = await answered
    if (answer.weight === 0) return answer
    const channel = peers.channel(peer)
    if (channel === undefined) throw new Error('no channel')
    collection.buffer ??= sharedFloats(collection.sum.mean.length)
    const stalled = new AbortController()
    let before = channel.statistics.bytesReceived
    const cancel = repeat(clock, PROGRESS_INTERVAL_MS, () => {
      const { bytesReceived } = channel.statistics
      if (bytesReceived - before < MIN_BYTES_PER_INTERVAL)
        stalled.abort(new Error(`its transfer made almost no progress for ${PROGRESS_INTERVAL_MS / 1000} s`))
      before = bytesReceived
    })
    const signal = AbortSignal.any([collection.signal, stalled.signal])
    try {
      await channel.receive(transferOf(answer.round, peer, peers.self), bytesOf(collection.buffer), { signal })
      return answer
    } catch (error) {
      throw stalled.signal.reason ?? error
    } finally {
      cancel()
    }
  }

  async #add({ sum, buffer, isFinal, signal }: Collection, { weight, summary }: WeightMessage): Promise<void> {
    sum.missing += summary?.missing ?? 0
    if (weight === 0 || buffer === undefined) return
    sum.weight += weight
    sum.replicas += summary?.replicas ?? 1
    const { mean } = sum
    const share = weight / sum.weight
    await inSlices(mean.length, (start, end) => {
      // Equal values stay as they are, even the infinite ones of a mask.
      for (let i = start; i < end; i++) if (buffer[i] !== mean[i]) mean[i] += share * (buffer[i] - mean[i])
    })
    if (isFinal) sum.worst = minAccuracy(sum.worst, summary === undefined ? await this.#accuracy(buffer, signal) : summary.worst)
  }

  async #accuracy(parameters: Float32Array, signal: AbortSignal): Promise<number | undefined> {
    return (await this.#init.evaluator.evaluate(parameters, signal))?.accuracy
  }
}

async function inSlices(length: number, work: (start: number, end: number) => void): Promise<void> {
  for (let start = 0; start < length; start += SLICE_FLOATS) {
    if (start > 0) await nextTurn()
    work(start, Math.min(length, start + SLICE_FLOATS))
  }
}

/** Returns the lower of two accuracies, or undefined if the loss has no accuracy. */
export function minAccuracy(a: number | undefined, b: number | undefined): number | undefined {
  return a === undefined || b === undefined ? undefined : Math.min(a, b)
}
