import type { Handle, ProcessContext } from '../../../actors/index.ts'
import { FencedError, type Logger, systemClock } from '../../../common/index.ts'
import { Coordinator, type CoordinatorCalls, type HeartbeatReply } from '../../../jobs/actors.ts'
import { MAX_ENDPOINTS, MAX_REASON } from '../../../jobs/records.ts'
import { Heartbeats } from '../../../jobs/worker-process/index.ts'
import { STALL_TIMEOUT_MS, StalledError } from '../../../mesh/bulk/index.ts'
import { scaledByLoad } from '../../../mesh/index.ts'
import type { TrainerInit } from '../../job/trainer-actor.ts'
import { type Diagnosis, type JobPeer, PeerFaults } from '../network/peer-faults.ts'
import type { Peers } from '../network/peers.ts'

/** The part of a heartbeat that describes the training. */
export type TrainingReport = Omit<Parameters<CoordinatorCalls['enrol']>[0], 'member'>

/** What a {@link CoordinatorClient} needs from its trainer. */
export interface CoordinatedTrainer {
  /** Whether the trainer waits for the job to start or for a new generation. */
  readonly waiting: boolean
  /** Whether the trainer has taken the job's last step. */
  readonly finished: boolean
  /** The generation in which faults occur and its trainers. It is undefined until a synchronous job has one. */
  currentGroup(): { generation: number; members: readonly JobPeer[] } | undefined
  heartbeat(): TrainingReport
  heartbeatAnswered(reply: HeartbeatReply): void
}

/** Sends a trainer's heartbeats and fault reports to the coordinator of its job. */
export class CoordinatorClient {
  readonly heartbeats: Heartbeats
  readonly #coordinator: Handle<CoordinatorCalls>
  readonly #trainer: CoordinatedTrainer
  readonly #peers: Peers
  readonly #logger: Logger
  readonly #faults: PeerFaults
  /** The latest generation that this trainer has reported as unable to continue. */
  #brokenGeneration = 0

  constructor(context: ProcessContext<TrainerInit>, job: string, trainer: CoordinatedTrainer, peers: Peers, logger: Logger) {
    this.#coordinator = context.at(Coordinator, job)
    this.#trainer = trainer
    this.#peers = peers
    this.#logger = logger
    this.#faults = new PeerFaults({
      endpoint: peers.endpoint,
      clock: systemClock,
      scaled: scaledByLoad,
      node: context.self,
      peers: () => this.#otherTrainers(),
      requestEviction: diagnosis => this.#sendFaultReport(diagnosis)
    })
    const { slot, part } = context.argument
    const member = { trainer: peers.self, node: context.self, slot, ...(part !== undefined && { part }) }
    this.heartbeats = new Heartbeats(this.#coordinator, {
      isWaiting: () => trainer.waiting || this.#broken,
      heartbeat: () => ({
        member: { ...member, endpoints: peers.endpoint.endpoints().slice(0, MAX_ENDPOINTS) },
        ...trainer.heartbeat(),
        ...(this.#broken && { broken: true }),
        probed: this.#faults.probationPassed
      }),
      onReply: (reply, update) => {
        this.#faults.followProbation(update.probe)
        trainer.heartbeatAnswered(reply)
      },
      onError: error => logger.debug(`a heartbeat to the coordinator failed: ${error.message}`)
    })
  }

  /** Whether this trainer has reported that its current generation cannot continue. */
  get #broken(): boolean {
    return this.#brokenGeneration === this.#trainer.currentGroup()?.generation
  }

  /** Reports that this generation cannot continue, so that the coordinator forms another one. @param trainer - the peer involved */
  reportFault(error: Error, trainer?: string): void {
    const generation = this.#trainer.currentGroup()?.generation
    if (generation === undefined || error instanceof FencedError) return
    // The trainers of a finished job close their channels one after another.
    const level = this.#trainer.finished ? 'debug' : 'warn'
    this.#logger[level](`generation ${generation} cannot continue${trainer === undefined ? '' : ` with ${trainer}`}: ${error.message}`)
    if (error instanceof StalledError && trainer !== undefined) this.reportStall(trainer)
    this.#brokenGeneration = generation
    this.#sendFaultReport({ unreachable: [], reachable: [], reason: error.message })
  }

  /** Asks for a new generation, although this one could continue. The request may be lost, so repeat it. */
  requestGeneration(reason: string): void {
    this.#sendFaultReport({ unreachable: [], reachable: [], reason })
  }

  reportStall(trainer: string): void {
    this.#faults.report([trainer], `a transfer made no progress for ${STALL_TIMEOUT_MS / 1000} s`)
  }

  /** Reports that connecting to these trainers, or by default to all others, has timed out. */
  reportUnreachable(trainers = this.#otherTrainers().map(peer => peer.trainer)): void {
    if (trainers.length === 0) return
    const problem = trainers.map(trainer => this.#peers.problem(trainer)).find(problem => problem !== undefined) ?? 'no response'
    this.#logger.warn(`cannot connect to ${trainers.join(', ')}: ${problem}`)
    this.#faults.report(trainers, problem)
  }

  #sendFaultReport(diagnosis: Diagnosis): void {
    const generation = this.#trainer.currentGroup()?.generation
    if (generation === undefined) return
    const report = { ...diagnosis, generation, trainer: this.#peers.self, reason: diagnosis.reason.slice(0, MAX_REASON) }
    // A fault that lasts is reported again, and a broken generation is part of every heartbeat.
    this.#coordinator
      .call('complain', report)
      .catch(error => this.#logger.debug(`the coordinator did not receive a fault report: ${error.message}`))
  }

  #otherTrainers(): JobPeer[] {
    return this.#trainer.currentGroup()?.members.filter(peer => peer.trainer !== this.#peers.self) ?? []
  }
}
