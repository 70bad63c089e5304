// The first trainer to ask its node is the leader until its process exits, so a node never has two and a restart displaces none. If all
// leaders have to release their devices and only followers could stay, the job is saved and restarted.
//
// Under an asynchronous strategy, a node sums its gradients on the host. If its leader is lost, the successor gets the parameters from
// another node, or else from the last checkpoint, and only a script keeps its optimizer's state.
import { AbortedError } from '../../../../common/index.ts'
import type { BulkChannel } from '../../../../mesh/bulk/index.ts'
import { TAIL } from '../../../engines/arenas.ts'
import { SlicedWork } from '../../../engines/sliced-work.ts'
import { addSlices, copySlices } from '../../../exchange/slices.ts'
import type { SnapshotMessage } from '../../network/messages.ts'
import type { PeerAddress } from '../../network/peers.ts'
import { withScriptState } from '../../run/state-readers.ts'
import type { SessionInit } from '../../session/session.ts'
import { Link, type Order, shareOf, sharesAfter } from './link.ts'

/** A trainer in the coordinator's list. */
export interface ListedTrainer extends PeerAddress {
  node?: string
  slot?: string
  follows?: boolean
}

/** The size and the duration of a forward and backward pass, and the divisor of its loss. */
export interface Computed {
  trained: number
  computeMs: number
  denominator: number
}

/**
 * Divides the batches of an asynchronous trainer among the trainers of its node, and sums their gradients. Only this trainer takes part in
 * the ledger and the strategy. follower.ts is the other side.
 */
export class Leader {
  /** The other trainers of this node. */
  followers: PeerAddress[] = []
  /** The number of the job's trainers on other nodes. */
  elsewhere = 0
  readonly #init: Pick<SessionInit, 'run' | 'peers'>
  readonly #node: string
  readonly #signal: AbortSignal
  readonly #linked = new WeakSet<BulkChannel>()
  #links: Link[] = []
  /** It holds the parameters while they are sent, and then the gradients of one follower after the other. */
  #buffer: Float32Array | undefined

  /** @param signal - aborted when the session ends */
  constructor(init: Pick<SessionInit, 'run' | 'peers'>, node: string, signal: AbortSignal) {
    this.#init = init
    this.#node = node
    this.#signal = signal
  }

  /** The number of trainers that compute the next batch, as of {@link gather}. */
  get size(): number {
    return 1 + this.#links.length
  }

  /** Takes the coordinator's list, and returns the leaders of the other nodes. */
  listed(trainers: readonly ListedTrainer[]): ListedTrainer[] {
    const others = trainers.filter(({ node }) => node !== this.#node)
    this.followers = trainers.filter(({ trainer, node }) => node === this.#node && trainer !== this.#init.peers.self)
    this.elsewhere = others.length
    return others.filter(({ follows }) => !follows)
  }

  /** Tells the followers of files that a script has written on another node, which has no channel to them. */
  forward(message: SnapshotMessage): void {
    if (!message.isApplied) for (const { trainer } of this.followers) this.#init.peers.send(trainer, message)
  }

  /** Takes on the followers that have connected, and drops those that are gone. Call it between two steps. */
  async gather(): Promise<void> {
    const { run, peers } = this.#init
    const channels = this.followers.flatMap(({ trainer }) => peers.channel(trainer) ?? []).filter(channel => !this.#linked.has(channel))
    for (const channel of channels) this.#linked.add(channel)
    const links = channels.map(channel => new Link(channel, this.#signal))
    if (links.length > 0 && run.engine.loop.packsState) {
      await withScriptState(run, state =>
        Promise.all(links.map(async link => (await link.sendNumber(state.length)) && (await link.send(state))))
      )
    }
    this.#links = [...this.#links, ...links].filter(link => !link.isBroken)
  }

  /** Computes a batch on all trainers of the node, as if this one had. It returns undefined if a follower was lost and nothing has changed. */
  async compute(work: Pick<Order, 'batch' | 'rangeEnd' | 'pieces'>): Promise<Computed | undefined> {
    const { run } = this.#init
    const { callsOptimizer } = run.engine.loop
    const signal = this.#signal
    const jobStep = run.engine.script?.jobStep ?? 0
    const order: Order = { ...work, jobStep, index: 0, count: this.size, progress: run.progress, lossScale: run.scaler?.save().scale ?? 0 }
    const batch = await run.batches.read(shareOf(order.batch, order))
    this.#buffer ??= new Float32Array(run.sizes.size + TAIL)
    const parameters = this.#buffer.subarray(0, run.sizes.size)
    await run.exclusively!(['parameters'], () => copySlices(parameters, run.arenas.parameters))
    const ordered = this.#order(order, parameters)
    if (signal.aborted) return undefined
    let isSummed = false
    const sumGradients = async (): Promise<void> => {
      isSummed = true
      await ordered
      if (!(await this.#sum(true))) throw new AbortedError('a trainer of this node was lost during the step')
    }
    try {
      const computing = run.compute(batch, { signal, pieces: order.pieces, isShare: true, ...(callsOptimizer && { sumGradients }) })
      run.batches.prefetch(sharesAfter(order, run.batches.depth))
      const { computeMs } = await computing
      if (!callsOptimizer) await sumGradients()
      // A script that has taken its last step skips the batch.
      if (!isSummed) await ordered.then(() => this.#sum(false))
      run.adjustGradients()
      const { samples: trained, denominator } = run.tail()
      return { trained, computeMs, denominator }
    } catch (error) {
      if (error instanceof AbortedError && isSummed) return undefined
      throw error
    }
  }

  /** Sends each follower its order and a copy of the parameters, which other nodes may change meanwhile. */
  async #order(order: Order, copy: Float32Array): Promise<void> {
    await Promise.all(this.#links.map(async (link, i) => (await link.sendOrder({ ...order, index: i + 1 })) && (await link.send(copy))))
  }

  /**
   * Receives the followers' gradients and adds them to this trainer's. A script's followers get the sum, because each runs the code after
   * the step. One that is lost by then takes nothing with it.
   *
   * @returns whether the sum is complete
   */
  async #sum(isWanted: boolean): Promise<boolean> {
    const { arenas, engine } = this.#init.run
    let isComplete = isWanted
    for (const link of this.#links) {
      isComplete = (await link.receive(this.#buffer!)) && isComplete
      if (isComplete) await new SlicedWork(addSlices(arenas.gradients, this.#buffer!)).done
    }
    const answer = async (link: Link) => (await link.sendNumber(Number(isComplete))) && isComplete && (await link.send(arenas.gradients))
    if (engine.loop.callsOptimizer) await Promise.all(this.#links.map(answer))
    return isComplete
  }
}
