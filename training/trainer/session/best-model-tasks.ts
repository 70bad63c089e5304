// The tasks at a step boundary of a job that keeps its best model. Both training loops use them in place of their usual ones.
import { pause } from '../../../common/index.ts'
import type { CheckpointExtra } from '../../checkpoint/saved-run.ts'
import type { Evaluation } from '../../job/trainer-actor.ts'
import type { BestModel } from '../run/best-model.ts'
import { copyParameters, readsInPlace } from '../run/state-readers.ts'
import type { SessionInit } from './session.ts'
import type { Due } from './step-boundaries.ts'

/** How often, and how far apart, the parts of a model look for the newest checkpoint until they have found the same one. */
const AGREEMENT_ATTEMPTS = 30
const AGREEMENT_PAUSE_MS = 1000

interface Boundary {
  due: Due
  /** Whether the run has made its last step. */
  isLast: boolean
  /** Returns the strategy's fields of a checkpoint that is written now. It is absent within an averaging round, where none can be. */
  manifest: (() => CheckpointExtra) | undefined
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
  const { run, checkpoints, evaluator, initialState } = init
  // Unless the run's state is read in place, steps may be applied meanwhile, so the parameters are copied first.
  const own = run.arenas.parameters
  const step = manifest?.().step ?? run.progress.step
  const score = run.freshScore
  const parameters = !due.evaluate || readsInPlace(run) || run.part !== undefined ? own : await copyParameters(run)
  // The parts of a model have agreed on their best model when the generation began.
  if (run.part === undefined) await initialState.refreshBest()
  signal.throwIfAborted()
  // A split model is exported from a checkpoint that its own trainers have written.
  if (best.stopsEarly && run.part === undefined) return
  let hasChanged = best.stopsEarly
  if (due.evaluate && !best.stopsEarly && !run.engine.loop.scoresModel) {
    const evaluation = await evaluator.evaluate(parameters, signal)
    signal.throwIfAborted()
    report(evaluation)
    best.record(step, evaluation, parameters)
    hasChanged = true
  } else if (due.evaluate && score !== undefined && best.isImprovedBy(score)) {
    best.recordScore(score, parameters)
    hasChanged = true
  }
  if (manifest === undefined || !(due.checkpoint || hasChanged || isLast)) return best.release(own)
  // The next generation may overwrite the arena as soon as this one ends.
  const release = () => best.release(own)
  signal.addEventListener('abort', release)
  try {
    const fields = { ...manifest(), timed: hasChanged ? undefined : due.timed }
    const written = await (isLast || best.stopsEarly ? checkpoints.writeLast(fields, signal) : checkpoints.writeBetweenSteps(fields))
    await checkpoints.partSaver?.idle()
    if (written !== undefined) initialState.wrote(written.name, checkpoints.offered())
  } finally {
    signal.removeEventListener('abort', release)
    release()
  }
}

/**
 * Gives all parts of a replica the same best model, although their nodes learn of a new checkpoint at different times.
 *
 * @param areEqual - returns whether all parts have passed the same number
 */
export async function agreeOnBest(
  { reporter, checkpoints, initialState, clock }: SessionInit,
  best: BestModel,
  areEqual: (value: number) => Promise<boolean>,
  signal: AbortSignal
): Promise<void> {
  await checkpoints.partSaver?.idle()
  for (let attempt = 0; attempt < AGREEMENT_ATTEMPTS; attempt++) {
    await initialState.refreshBest({ keepsNewer: attempt === 0 })
    if ((await areEqual(best.history?.step ?? -1)) && (await areEqual(best.history?.lastStep ?? -1))) return
    await pause(clock, AGREEMENT_PAUSE_MS, signal)
  }
  reporter.warn('the best model so far is lost, because the parts of the model have not found the same checkpoint')
  best.forget()
}
