import type { OpenedScript } from '../../training/simulation.ts'
import type { ArenaSizes, Arenas, ExchangeStrategy, Group, Matrix } from '../../training/strategies/index.ts'

/** The positions [start, end) in an epoch's sample order. */
export interface SampleSlice {
  epoch: number
  start: number
  end: number
  /** The number of micro-batches that a script computes them in. @default 1 */
  pieces?: number
  /** The step to which an asynchronous script skips ahead first. */
  jobStep?: number
}

/** The result of evaluating a model on the test split. */
export interface Score {
  /** Mean over the samples. */
  loss: number
  /** In [0, 1]. */
  accuracy: number
}

/** The calls for a workload that is a script with its own loop. */
export interface ScriptLoop {
  /** The samples of one of its steps, which the trainers divide. */
  readonly stepSamples: number
  readonly units?: OpenedScript['units']
  /** Whether it has ended the run before its last sample. */
  readonly hasStopped: boolean
  /** Returns the values that it has logged since the last call. */
  takeLogged(): Record<string, number>[]
  /** Runs the rest of the script with the run's final model. */
  finish(parameters: Float32Array): Promise<void>
}

/** The model and data that simulated trainers train on, either with real memory and gradients or with sizes only. */
export interface Workload {
  /** The number of floats in the parameters and the running statistics that follow them. */
  readonly size: number
  /** Floats of `size` that are running statistics; see {@link Group.statistics}. @default 0 */
  readonly statistics?: number
  /** The number of floats of step statistics after the gradients. */
  readonly tail: number
  /** The number of floats in the optimizer state. */
  readonly optimizer: number
  /** Tensors of two dimensions or more among the parameters. */
  readonly matrices?: readonly Matrix[]
  /** All trainable tensors, if they are known. */
  readonly tensors?: Group['tensors']
  /** Training samples per epoch. */
  readonly samples: number
  /** Real ms spent inside the engine so far. */
  readonly engineMs: number
  /** Whether gradients and arithmetic take next to no real time. */
  readonly light?: boolean
  readonly script?: ScriptLoop
  /** Creates the state of one more trainer. In a real workload, every trainer starts with the same initial weights. */
  open(): TrainerWork
  /** Evaluates parameters, followed by their running statistics, on the test split. It is absent if only sizes are simulated. */
  evaluate?(parameters: Float32Array): Promise<Score>
  close(): Promise<void>
}

/** One simulated trainer's memory and arithmetic. */
export interface TrainerWork {
  /** Undefined if only sizes are simulated. */
  readonly arenas: Arenas | undefined
  /** Sizes the strategy's scratch arenas. An arena whose size is unchanged keeps its contents. */
  resize(sizes: ArenaSizes): void
  /**
   * Computes the gradients of the summed loss over `slice` with the current parameters, and the step statistics after them.
   *
   * @param ownRules - see {@link ExchangeStrategy.ownRules}
   */
  gradients(slice: SampleSlice, ownRules?: boolean): Promise<void> | undefined
  /** Returns the learning rate after `applied` steps. */
  rate(applied: number): number
  /** Takes one optimizer step after `applied` earlier ones, at `scale` times the learning rate. A scale of 0 skips the weight update. */
  apply(applied: number, scale: number, endsRound?: boolean): void | Promise<void>
  /** For a script that waits for the merge of a round: runs the rest of its step. It returns undefined for any other. */
  afterMerge?(): Promise<void> | undefined
  /** For a script: the number of its steps, which it takes over from another trainer when it joins. */
  scriptSteps?(): number
  /** Loads the state after `step` steps, if copying it into the arenas is not enough. */
  restore?(saved: Pick<Arenas, 'parameters' | 'optimizer'>, step: number): void
  /** Called when the trainer has died or left. */
  close?(): void
  /** Returns the step statistics that follow the gradients. */
  stepStatistics(): { lossSum: number; denominator: number }
}

/** Creates a workload with sizes only. It allocates no memory, does no arithmetic and reports a loss of 0. */
export function modelledWorkload({ size, samples, matrices }: Pick<Workload, 'size' | 'samples' | 'matrices'>): Workload {
  const work: TrainerWork = {
    arenas: undefined,
    resize: () => {},
    gradients: () => undefined,
    rate: () => 0,
    apply: () => {},
    stepStatistics: () => ({ lossSum: 0, denominator: 0 })
  }
  return { size, tail: 3, optimizer: 0, matrices, samples, engineMs: 0, light: true, open: () => work, close: async () => {} }
}
