// The points at which the two protocols call whoever owns the training loop. owners.ts chooses the implementations.
import type { GroupMember } from '../../../jobs/records.ts'
import type { Batch, StepOptions } from '../../engines/engine.ts'
import type { BatchStatistics } from './batch-statistics.ts'
import type { Generation } from './generations-core.ts'

/** What the hooks of one generation get from its session. */
export interface SynchronousHost {
  readonly generation: Generation
  /** Whether the ranks take local steps between averaging rounds. */
  readonly hasRounds: boolean
  /** Which trainer evaluates and exports the model, and whether this one takes part in that. */
  readonly boundaries: { readonly evaluator: string; evaluates: boolean }
  /** With local steps: the trainers that have this one's weights, if there are several. */
  nodeMembers(): GroupMember[] | undefined
  /** Whether other ranks may have taken this local step in an earlier generation. */
  isCatchingUp(step: number): boolean
  /** Whether the strategy plans to merge the replicas after this local step. */
  endsRound(step: number): boolean
  /** Ends the epoch without training its remaining samples. */
  skipRestOfEpoch(): void
}

/** Checks that the trainers compute the same. */
export interface TrainerComparison {
  /** Whether {@link compare} has to run before the next step, given whether that is the last. All ranks get the same answer. */
  isDue(isLast: boolean): Promise<boolean>
  /** Returns whether this trainer may take that step. @param nextBatch - reads its share, and announces the following ones */
  compare(nextBatch: () => Promise<Batch>): Promise<boolean>
  /** Runs a pass that does not count, because the code after a script's inner loop may use what that loop has set. */
  warmUp(nextBatch: () => Promise<Batch>): Promise<void>
}

/** The session of a generation calls these in this order, and the last four in each step. */
export interface SynchronousHooks {
  /** It is present if the ranks sum small vectors besides their gradients. */
  readonly statistics: BatchStatistics | undefined
  /** It is present if each trainer runs code that may differ from that of the others. */
  readonly comparison?: TrainerComparison | undefined
  readonly logs?: StepOptions['logs']
  /** Whether a hook is doing long work of its own. */
  readonly isBusy?: boolean
  /** The ranks have connected. */
  connected(): Promise<void>
  /** The arenas hold the state that the generation's record names. */
  stateAcquired(): Promise<void>
  /** That state is about to be committed and offered to the other ranks. */
  starting(): void
  beforeFirstStep(): Promise<void>
  /** Starts the code that has waited for the merge of a round, if there is any. */
  afterMerge?(): void
  /** Resolves when the run's progress says which step comes next, if any. */
  beforeStep(): Promise<void>
  /** Returns the sum that the engine may ask for within a step. */
  sumsDuring(step: number): StepOptions['allreduce']
  /** This rank has its gradients for that many samples. */
  computed(step: number, samples: number): void
}

/** Where a trainer of an asynchronous job starts. */
export interface AsynchronousStart {
  initialMembers: string[]
  /** Whether the trainer has the loop's state from the previous leader of its node. */
  hasLoopState: boolean
  /** Returns the other live trainers to which a channel is open. */
  connected(): string[]
  /** How long to wait for another initial member. */
  timeoutMs: number
}

export interface AsynchronousHooks {
  /** Gets whatever the loop needs besides the parameters, which the strategy passes on. */
  acquireState(start: AsynchronousStart): Promise<void>
  /** Answers that call of a joining trainer. */
  stateRequested(from: string, attempt: number, holdsState: boolean): void
  /** Gets the number of ranges that the whole job has finished. Returns whether the rest of a range has to be trained in one step. */
  pace(finishedRanges: number, stepsPerRange: number): boolean
  /** The job has finished all its ranges, and this trainer is about to write the model. */
  trainedAll?(ranges: number): void
  beforeStep(isEvaluator: () => boolean): void
  /** Returns whether the loop has stopped the job. */
  afterStep(): boolean
}
