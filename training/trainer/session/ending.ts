/** Ends a job that has made its last step, or has stopped early. A job that is stopped or fails ends in jobs/agent/completion.ts. */
import { saveCompiledCode } from '../../../system/ipc/index.ts'
import type { CheckpointExtra } from '../../checkpoint/saved-run.ts'
import type { Evaluation } from '../../job/trainer-actor.ts'
import type { BestModel } from '../run/best-model.ts'
import type { CheckpointPiece } from './checkpoint-piece.ts'
import type { SessionInit } from './session.ts'

export interface Ending {
  /** The samples of all epochs. */
  samples: number
  /** Returns the strategy's fields of the last checkpoint. */
  manifest(): CheckpointExtra
  /** Reports the last evaluation. */
  report(evaluation: Evaluation | undefined): void
  /** Ends the waits for the disk and for the other parts of a model. */
  signal: AbortSignal
}

/** The parameters with which a job ends, and their result on the test set if there is one. */
interface FinalModel {
  parameters: Float32Array
  tested: Evaluation | undefined
}

/**
 * Saves a job's results and tells the node that the job is done. The main trainer calls it, or all parts of the main replica. If that
 * trainer dies on the way, the next one does all of it again.
 */
export async function endJob(init: SessionInit, ending: Ending): Promise<void> {
  const { run, reporter, checkpoints, node } = init
  const { samples } = ending
  const { script } = run.engine

  // No step follows to which the copies of the script's files could give way.
  if (script !== undefined) await node.notify({ type: 'awaitsFiles' })

  // A script's model uses the tensors of the last checkpoint where it can.
  const piece = run.best === undefined ? checkpoints.pieceOfModel() : undefined
  if (script !== undefined) script.checkpointPiece = piece
  const { names, tested, loss } = await writeResults(init, ending, piece).finally(() => piece?.close())
  if (names === undefined || script?.hasNextStage) return

  // The node waits until another one has a copy, unless the results are large and on the user's machine.
  await node.notify({ type: 'files', names, isLast: true })
  await checkpoints.offered()

  // The node now offers all of the job's files, and lists them in the result, so a command that hears of the end knows what to fetch.
  saveCompiledCode()
  const score = script?.finalScore ?? run.best?.history?.score ?? script?.decisions?.score ?? reporter.latest.scriptScore
  await reporter.finished({
    ...(Number.isFinite(score?.value) && { score }),
    ...(tested ?? { loss }),
    testLoss: tested?.loss,
    samples,
    step: run.progress.step,
    dataWaitMs: run.batches.waitMs + (run.engine.device.waits?.dataMs ?? 0)
  })
}

/** Writes the last checkpoint and the model. Returns the names of the model's files, and its losses. */
async function writeResults(init: SessionInit, ending: Ending, piece: CheckpointPiece | undefined) {
  const { run, reporter, checkpoints, evaluator } = init

  // The checkpoint comes first, because a model that fits in memory for training may still be too large to evaluate.
  const { parameters, tested } = run.best === undefined ? await saveAndEvaluate(init, ending, piece) : await loadBest(init, run.best)
  run.scaler?.checkTrained(run.progress.step)

  // A script runs its remaining code here, and what that writes becomes the job's last snapshot.
  const loss = tested?.loss ?? reporter.trainingLoss
  const evaluation = tested ?? { loss: loss ?? 0 }
  const names = await (checkpoints.partSaver?.export(parameters, evaluation, ending.signal) ?? evaluator.export(parameters, evaluation))
  return { names, tested, loss }
}

async function saveAndEvaluate(
  { run, checkpoints, evaluator }: SessionInit,
  { manifest, report, signal }: Ending,
  piece: CheckpointPiece | undefined
): Promise<FinalModel> {
  await checkpoints.writeLast(manifest(), signal, piece)
  const { parameters } = run.arenas
  const tested = await evaluator.evaluate(parameters, signal)
  report(tested)
  return { parameters, tested }
}

/** Such a job has written its last checkpoint in `evaluateForBest`, which also decides whether it stops early. */
async function loadBest({ run, reporter }: SessionInit, best: BestModel): Promise<FinalModel> {
  if ((run.part?.index ?? 0) === 0) reporter.warn(best.summary)
  // A split model's file is exported straight from the checkpoint.
  const isLoaded = best.history !== undefined && (run.part === undefined || run.engine.loop.exportsOnAllParts)
  return { parameters: isLoaded ? await best.parameters() : run.arenas.parameters, tested: best.history?.evaluation }
}
