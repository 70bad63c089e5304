import { AbortedError, pause } from '../../../../common/index.ts'
import { resizeOptimizer } from '../../../engines/arenas.ts'
import type { Batch } from '../../../engines/engine.ts'
import { copyInSlices } from '../../../engines/sliced-work.ts'
import type { NodeClient } from '../../network/node-client.ts'
import type { SessionInit } from '../../session/session.ts'
import type { ListedTrainer } from './leader.ts'
import { Link, type Order, shareOf, sharesAfter } from './link.ts'

/** How often a trainer without a channel to its leader asks its node who leads. */
const POLL_INTERVAL_MS = 100

/**
 * Computes shares of the batches of its node's leader in an asynchronous job. It gets the parameters with each batch, so it holds nothing
 * that the job could lose. A script also takes each step with the node's sum, which keeps its objects equal to those of the leader.
 */
export class Follower {
  /** Whether a script has the leader's objects, so that it need not fetch another node's when it becomes the leader. */
  hasScriptState = false
  readonly #init: Pick<SessionInit, 'run' | 'peers' | 'clock'>
  readonly #node: Pick<NodeClient, 'peer' | 'leader' | 'failed'>

  constructor(init: Pick<SessionInit, 'run' | 'peers' | 'clock'>, node: Pick<NodeClient, 'peer' | 'leader' | 'failed'>) {
    this.#init = init
    this.#node = node
  }

  /** Takes the coordinator's list. The leader opens the channel. */
  listed(trainers: readonly ListedTrainer[]): void {
    this.#init.peers.allow(trainers.flatMap(({ trainer, node }) => (node === this.#node.peer ? trainer : [])))
  }

  /** Serves one leader after the other, and resolves when this trainer has become the leader. */
  async run(): Promise<void> {
    const { run, peers, clock } = this.#init
    for (let leader = await this.#node.leader(); leader !== peers.self; leader = await this.#node.leader()) {
      const channel = peers.channel(leader)
      if (channel !== undefined) await this.#serve(new Link(channel, this.#node.failed), leader)
      await pause(clock, POLL_INTERVAL_MS, this.#node.failed)
    }
    if (this.hasScriptState) await run.engine.update.storeOptimizer?.()
    await run.folders?.update()
  }

  /** Returns when the link has broken. */
  async #serve(link: Link, leader: string): Promise<void> {
    const { run } = this.#init
    if (run.engine.loop.packsState) await this.#receiveScriptState(link)
    for (let order = await link.receiveOrder(); order !== undefined; order = await link.receiveOrder()) {
      const [isReceived, batch] = await Promise.all([link.receive(run.arenas.parameters), run.batches.read(shareOf(order.batch, order))])
      run.device.changed(['parameters'])
      if (!isReceived) return
      run.progress = order.progress
      if (run.engine.script) run.engine.script.jobStep = order.jobStep
      run.scaler?.restore({ scale: order.lossScale, goodSteps: 0, skippedSteps: 0 })
      await this.#compute(link, leader, order, batch)
    }
  }

  async #receiveScriptState(link: Link): Promise<void> {
    const { arenas, engine } = this.#init.run
    const state = new Float32Array((await link.receiveNumber()) ?? 0)
    if (!(await link.receive(state))) return
    resizeOptimizer(arenas, state.length)
    await copyInSlices(arenas.optimizer, state)
    engine.script?.invalidate()
    this.hasScriptState = true
  }

  async #compute(link: Link, leader: string, order: Order, batch: Batch): Promise<void> {
    const { run, peers } = this.#init
    const { callsOptimizer } = run.engine.loop
    let isSent = false
    const send = async (): Promise<boolean> => {
      isSent = true
      const { gradients } = run.arenas
      return (await link.send(gradients)) && callsOptimizer && (await link.receiveNumber()) === 1 && (await link.receive(gradients))
    }
    const sumGradients = async (): Promise<void> => {
      if (!(await send())) throw new AbortedError('a trainer of this node was lost during the step')
    }
    try {
      const computing = run.compute(batch, { pieces: order.pieces, isShare: true, ...(callsOptimizer && { sumGradients }) })
      run.batches.prefetch(sharesAfter(order, run.batches.depth))
      await computing
    } catch (error) {
      if (error instanceof AbortedError && isSent) return
      throw error
    }
    run.progress = { ...order.progress, step: order.progress.step + 1 }
    if (isSent) return
    // A script that has stopped has skipped its share, so the leader must not count it.
    if (run.engine.script?.decisions?.hasStopped) peers.send(leader, { type: 'finish' })
    await send()
  }
}
