import { DRAINING } from '../../../actors/index.ts'
import { pause } from '../../../common/index.ts'
import { time } from '../../../common/text/index.ts'
import { nodesSupporting } from '../../compatibility.ts'
import type { JobQueue } from '../../queue/job-queue.ts'
import { OTHER_PROGRAM } from '../../types.ts'
import { handOverLastCopies, IDLE_FEATURE, type LastCopiesInit } from './last-copies.ts'

/** The label of a node that is ready to leave. The one with the lowest id goes first. */
const IDLE_LABEL = 'gradmesh.idle'
/** Returns one byte, which is 1 if the node is leaving or is about to. */
const TURN_PROTOCOL = '/gradmesh/leaving/1.0.0'
const CHECK_INTERVAL_MS = 500
const ANSWER_TIMEOUT_MS = 5000

type IdleInit = LastCopiesInit & { queue: JobQueue }

/** Decides when a node that nothing needs may leave its mesh. */
export class IdleWatch {
  readonly #init: IdleInit
  readonly #idleMs: number
  #claimsTurn = false
  #lastProblem = ''

  constructor(init: IdleInit, idleMs: number) {
    this.#init = init
    this.#idleMs = idleMs
    init.mesh.handle(TURN_PROTOCOL, () => Uint8Array.of(Number(this.#claimsTurn || init.stopping.aborted)))
  }

  /** Resolves once it is this node's turn and others have its last copies. It rejects if the node stops first. */
  async untilFreeToLeave(): Promise<void> {
    const { clock, stopping, logger } = this.#init
    for (let neededAt = clock.now(); ; this.#claimsTurn = false) {
      await pause(clock, CHECK_INTERVAL_MS, stopping)
      const isNeeded = this.#isNeeded()
      if (isNeeded) neededAt = clock.now()
      this.#publish(!isNeeded && clock.now() - neededAt >= this.#idleMs)
      if (!this.#isFirst() || !(await this.#claimTurn())) continue
      const [problem] = await handOverLastCopies(this.#init)
      if (problem === undefined && !this.#isNeeded()) break
      if (problem !== undefined && problem !== this.#lastProblem) logger.warn(`this node is idle but stays, because ${problem}`)
      this.#lastProblem = problem ?? ''
      neededAt = clock.now()
    }
    logger.info(`this node leaves the mesh, because it has been idle for ${time(this.#idleMs)}`)
  }

  /** A job's submitter serves its shared data and delivers its results. The last node has the state of all actors. */
  #isNeeded(): boolean {
    const { mesh, jobs, queue } = this.#init
    const isHeld = Object.values(mesh.capabilities(mesh.peer)?.held ?? {}).some(holder => holder !== OTHER_PROGRAM)
    const hasSubmitted = [...jobs.values()].some(({ record, result }) => result === undefined && record.submitter === mesh.peer)
    return isHeld || hasSubmitted || mesh.alive().length < 2 || this.#isInMinority() || queue.needsThisNode()
  }

  /** Without a majority, its votes could not be handed over. */
  #isInMinority(): boolean {
    const { mesh } = this.#init
    return mesh.members().filter(({ peer, state }) => state === 'dead' && !mesh.hasStopped(peer)).length >= mesh.alive().length
  }

  #publish(isIdle: boolean): void {
    const { mesh } = this.#init
    const { [IDLE_LABEL]: published, ...labels } = mesh.capabilities(mesh.peer)?.labels ?? {}
    if (isIdle !== (published !== undefined)) mesh.publishCapabilities({ labels: { ...labels, ...(isIdle && { [IDLE_LABEL]: 'true' }) } })
  }

  #isFirst(): boolean {
    const { mesh } = this.#init
    const firstWith = (label: string) => mesh.alive().find(peer => mesh.capabilities(peer)?.labels[label] !== undefined)
    return firstWith(IDLE_LABEL) === mesh.peer && firstWith(DRAINING) === undefined
  }

  /** Labels arrive late. Of two nodes that each claim the turn before they ask the other, at least one sees the other's claim. */
  async #claimTurn(): Promise<boolean> {
    const { mesh } = this.#init
    this.#claimsTurn = true
    const others = nodesSupporting(mesh, [IDLE_FEATURE]).filter(peer => peer !== mesh.peer)
    const ask = (peer: string) => mesh.request(peer, TURN_PROTOCOL, new Uint8Array(0), { deadline: ANSWER_TIMEOUT_MS })
    const answers = await Promise.allSettled(others.map(ask))
    return answers.every(answer => answer.status === 'fulfilled' && answer.value[0] === 0)
  }
}
