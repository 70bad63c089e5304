// Commands and the dashboard import this file, so it imports nothing.

/** What follows from who owns a job's training loop. The hooks of the two protocols are in trainer/loops/owners.ts. */
export interface LoopOwner {
  readonly name: 'trainer' | 'script'
  /** Whether the loop has its own loader and limits, which decide the samples, the batch size and the epochs. */
  readonly plansEpochs: boolean
  /** Whether the loop writes files of its own, which travel with the job. */
  readonly writesFiles: boolean
  /** How many batches of a PyTorch `Dataset` the trainer announces ahead. */
  readonly batchesAhead: number
  /** What a trainer is doing while it waits for an update, for the message about a step that hangs. */
  readonly updateActivity: string
  /** Whether a batch that has failed, for example for lack of memory, can be computed again. An exception ends a script's loop. */
  readonly canRepeatBatch: boolean
  /** Whether the engine gets a share of a step at once, and cuts the micro-batches itself. */
  readonly cutsBatches: boolean
  /**
   * Whether the loop calls its optimizer itself. It then needs the summed gradients of every step, also of one without labels, and it sets
   * the learning rate and may clip. In an asynchronous job, it delivers the change of its parameters in the place of gradients.
   */
  readonly callsOptimizer: boolean
  /** Whether the `optimizer` arena holds all objects of the loop, in the form of checkpoint/packed-state.ts. */
  readonly packsState: boolean
  /** Whether the loop reports its own scores. The trainer then cannot evaluate the model. */
  readonly scoresModel: boolean
  /** Whether all parts of a split model take part in the export. Otherwise, the first part reads the files of a checkpoint. */
  readonly exportsOnAllParts: boolean
  /** Whether the replicas are compared after this many steps, given whether only one step remains. */
  checksDrift(step: number, isLast: boolean): boolean
}

/** The trainer calls the model, as for an ONNX graph or a file with `build()`. */
export const TRAINER_LOOP: LoopOwner = {
  name: 'trainer',
  plansEpochs: false,
  writesFiles: false,
  batchesAhead: 8,
  updateActivity: 'waiting for its device',
  canRepeatBatch: true,
  cutsBatches: false,
  callsOptimizer: false,
  packsState: false,
  scoresModel: false,
  exportsOnAllParts: false,
  // A check costs about as much as three steps' copies and traffic. Rounding errors are not amplified, so they stay small for this long.
  checksDrift: step => step % 500 === 0
}

/** A script runs its own loop, which waits for the trainer in each step. */
export const SCRIPT_LOOP: LoopOwner = {
  name: 'script',
  plansEpochs: true,
  writesFiles: true,
  // Its loader may have two batches in progress for each of many workers.
  batchesAhead: 64,
  updateActivity: "running the script's code between two steps",
  canRepeatBatch: false,
  cutsBatches: true,
  callsOptimizer: true,
  packsState: true,
  scoresModel: true,
  exportsOnAllParts: true,
  // A mistake in a script can make its replicas differ quickly.
  checksDrift: (step, isLast) => step === 10 || step % 100 === 0 || isLast
}

/** Returns the owner of a job's loop. The specification of a script has its arguments, even if that list is empty. */
export const loopOf = ({ scriptArgs }: { scriptArgs?: string[] | undefined }): LoopOwner =>
  scriptArgs === undefined ? TRAINER_LOOP : SCRIPT_LOOP
