/*
 * How a job recovers from a failure. A session is one trainer's part in one group, and no process is in charge of replacing it. The paths
 * that do not start with jobs/ are in training/trainer/.
 *
 * A synchronous job ends all its sessions and decides on a new generation. docs/internals/generations.md has the invariants.
 *
 * 1. Detect. A trainer sends heartbeats and reports broken channels (coordinator-client.ts, network/peer-faults.ts). The job's coordinator
 *    proposes a generation when the live trainers differ from the group (jobs/coordinator/core.ts), and evicts trainers that the others
 *    cannot reach (jobs/coordinator/eviction.ts).
 * 2. Freeze. Before a node votes, it freezes its trainers, and kills one that does not confirm (jobs/agent/local-workers.ts). A frozen
 *    trainer applies no further step (generations-core.ts), cancels its transfers (session/strategy-executor.ts) and undoes the local
 *    steps that no averaging round has committed (loops/committed-state.ts). It then reports its step and the hash of its state.
 * 3. Decide. The coordinator chooses the members and the newest reported state, or else a checkpoint (jobs/coordinator/group.ts). A
 *    majority of the voters must accept that record. Without one, the job pauses.
 * 4. Resume. Each member starts a new session (trainer.ts, loops/synchronous.ts). If it lacks the chosen state, it copies it from another
 *    member (loops/state-transfer.ts) or loads the checkpoint (initial-state.ts). The interrupted step is trained again.
 *
 * An asynchronous job keeps its sessions. Heartbeat replies list the live trainers (jobs/coordinator/roster.ts), and each session tells its
 * strategy and its sample ledger (loops/asynchronous.ts). The ledger gives a lost trainer's unfinished ranges to the others (jobs/ledger/),
 * and a new trainer gets its parameters from a neighbour.
 */
import type { Clock, Logger, Rng } from '../../../common/index.ts'
import type { NodeClient } from '../network/node-client.ts'
import type { Peers } from '../network/peers.ts'
import type { Evaluator } from '../run/evaluator.ts'
import type { TrainingRun } from '../run/run.ts'
import type { CheckpointWriter } from './checkpoint-writer.ts'
import type { CoordinatorClient } from './coordinator-client.ts'
import type { InitialState } from './initial-state.ts'
import type { Reporter } from './reporter.ts'

/** An asynchronous job has only one generation, because its trainers need no consensus on membership. */
export const GENERATION = 1

/** The parts of a trainer that a synchronous or an asynchronous session works with. */
export interface SessionInit {
  run: TrainingRun
  peers: Peers
  reporter: Reporter
  checkpoints: CheckpointWriter
  evaluator: Evaluator
  node: Pick<NodeClient, 'notify'>
  initialState: Pick<InitialState, 'load' | 'refreshBest' | 'wrote'> & Partial<Pick<InitialState, 'saved' | 'isPreloaded'>>
  coordinator: Pick<CoordinatorClient, 'reportFault' | 'reportUnreachable'> & Partial<Pick<CoordinatorClient, 'requestGeneration'>>
  /** Called repeatedly while a transfer fills a slow link. */
  onSlowLink?: (() => void) | undefined
  clock: Clock
  random: Rng
  logger: Logger
}
