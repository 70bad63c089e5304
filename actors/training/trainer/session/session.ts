import type { Clock, Logger, Rng } from '../../../../common/index.ts'
import type { CoordinatorClient } from '../coordinator-client.ts'
import type { InitialState } from '../initial-state.ts'
import type { Peers } from '../network/peers.ts'
import type { Reporter } from '../reporter.ts'
import type { TrainingRun } from '../run.ts'

/** The parts of a trainer that a synchronous or an asynchronous session works with. */
export interface SessionInit {
  run: TrainingRun
  peers: Peers
  reporter: Reporter
  initialState: Pick<InitialState, 'load' | 'refreshBest' | 'wrote'>
  coordinator: Pick<CoordinatorClient, 'reportFault' | 'reportUnreachable'>
  clock: Clock
  random: Rng
  logger: Logger
}
