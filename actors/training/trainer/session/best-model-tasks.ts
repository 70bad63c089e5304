// The tasks at a step boundary of a job that keeps its best model. Both training loops use them in place of their usual ones.
import type { CheckpointExtra } from '../../checkpoint/saved-run.ts'
import { sharedCopy } from '../../engines/arenas.ts'
import type { Evaluation } from '../definition.ts'
import type { BestModel } from '../run/best-model.ts'
import type { SessionInit } from './session.ts'
import type { Due } from './step-boundaries.ts'

interface Boundary {
  due: Due
  /** Whether the run has made its last step. */
  isLast: boolean
  /** Returns the strategy's fields of a checkpoint that is written now. */
  manifest(): CheckpointExtra
  /** Reports an evaluation of this boundary. */
  report(evaluation: Evaluation | undefined): void
  signal: AbortSignal
}

/**
 * Evaluates the model and writes a checkpoint, as far as they are due. The checkpoint comes last, so that it contains the outcome of the
 * evaluation. Afterwards `best.stopsEarly` says whether the job is over, which an earlier evaluator may have decided already.
 */
export async function evaluateForBest(init: SessionInit, best: BestModel, boundary: Boundary): Promise<void> {
  const { due, isLast, manifest, report, signal } = boundary
  const { run, reporter, initialState } = init
  // Steps may be applied meanwhile, so the parameters are copied first.
  const parameters = due.evaluate ? sharedCopy(run.arenas.parameters) : undefined
  const step = manifest().step ?? run.progress.step
  await initialState.refreshBest()
  signal.throwIfAborted()
  if (best.stopsEarly) return
  if (parameters !== undefined) {
    const evaluation = await reporter.evaluate(parameters, signal)
    signal.throwIfAborted()
    report(evaluation)
    best.record(step, evaluation, parameters)
  }
  if (!due.checkpoint && !due.evaluate) return
  const written = await reporter.checkpoint(manifest(), isLast || best.stopsEarly ? signal : undefined)
  if (written !== undefined) initialState.wrote(written.name)
}

/** Exports the best model and ends the job. */
export async function finishWithBest({ reporter }: SessionInit, best: BestModel, samples?: number): Promise<void> {
  const { parameters, evaluation } = best.model!
  reporter.warn(best.summary)
  await reporter.finish(parameters, evaluation, samples)
}
