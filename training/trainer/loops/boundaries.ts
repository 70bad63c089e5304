import { mainOrder, matesOf, replicaMembers } from '../../../jobs/records.ts'
import { synchronousManifestFields } from '../../checkpoint/saved-run.ts'
import type { BestModel } from '../run/best-model.ts'
import { agreeOnBest, evaluateForBest, finishWithBest } from '../session/best-model-tasks.ts'
import type { SessionInit } from '../session/session.ts'
import { addTimedCheckpoint, type Due, dueAt, evaluatedEpoch } from '../session/step-boundaries.ts'
import type { CommittedState } from './committed-state.ts'
import { EpochAnnouncements } from './epoch-announcements.ts'
import type { Generation } from './generations-core.ts'
import type { Counted } from './sample-counter.ts'
import type { Model } from './steps/whole-model.ts'

interface SessionParts {
  model: Model
  /** It is present with averaging rounds. */
  committed: CommittedState | undefined
  /** Whether steps can be applied without this rank. */
  hasBackups: boolean
}

/** The tasks between two steps of a generation: checkpoints, evaluations, and writing the model at the end of the run. */
export class Boundaries {
  /** The trainer that reports epochs, evaluates the model and writes checkpoints. Of a split model, it holds the first part. */
  readonly evaluator: string
  /** Whether this trainer is that one, or holds another part of its replica. It also is if only this trainer's script has stopped. */
  evaluates: boolean
  stoppedEarly = false
  /** The last epoch that has ended since the previous boundary. */
  #endedEpoch: number | undefined
  /** The step of the last boundary that was handled. */
  lastStep: number | undefined
  readonly #init: SessionInit
  readonly #generation: Generation
  readonly #epochs: EpochAnnouncements
  readonly #parts: SessionParts
  /** Whether this object has checked if an earlier evaluator decided to stop early. */
  #checkedBest = false
  #saveMs = 0

  constructor(init: SessionInit, generation: Generation, parts: SessionParts, before?: Boundaries) {
    const { whole, record, self } = generation
    this.#init = init
    this.#generation = generation
    this.#parts = parts
    this.#epochs = before === undefined ? new EpochAnnouncements(init) : before.#epochs
    const candidates = init.run.part ? replicaMembers(whole).filter(m => m.part === 0) : record.members
    this.evaluator = mainOrder({ ...init.run.job, job: record.job }, candidates)[0]!
    this.evaluates = this.evaluator === self || matesOf(whole, self).some(m => m.trainer === this.evaluator)
  }

  /** Repeats the reports that the previous generation may have missed at its last step. */
  catchUp(): void {
    const { whole } = this.#generation
    const { from, checkpoint } = whole.resume
    const { step, epoch, position } = this.#init.run.progress
    if (from.length === 0 && checkpoint === undefined) {
      // The job starts here. If it resumes an earlier run, that run has already saved and reported this step.
      if (step > 0) this.lastStep = step
      return
    }
    if (position === 0 && epoch > 0) this.#endedEpoch = epoch - 1
    const training = this.#init.run.part === undefined ? whole.members : replicaMembers(whole)
    const survivors = from.filter(trainer => training.some(m => m.trainer === trainer))
    if (survivors.length > 0) this.#epochs.repeatLost(survivors)
  }

  /** Moves the run on, and reports the epochs that have ended. */
  advance({ progress, epochs }: Counted): void {
    this.#init.run.progress = progress
    if (epochs.length === 0) return
    this.#endedEpoch = epochs.at(-1)!.epoch
    this.#epochs.announce(epochs, this.evaluator)
  }

  /** Gives all parts of the evaluating replica the same best model. */
  async begin(): Promise<void> {
    const { model } = this.#parts
    const { best } = this.#init.run
    if (model.areEqual && best && this.evaluates) await agreeOnBest(this.#init, best, own => model.areEqual!(own), this.#generation.signal)
  }

  /** Returns how long checkpoints have held up this trainer since the previous call. */
  takeSaveMs(): number {
    const ms = this.#saveMs
    this.#saveMs = 0
    return ms
  }

  /** Runs the tasks that are due at the run's present step. */
  async checkpointAndEvaluate(): Promise<void> {
    const { run, reporter, peers } = this.#init
    const { progress, finished } = run
    const { model, committed, hasBackups } = this.#parts
    const { step } = progress
    if (run.job.spec.timingOnly) {
      this.stoppedEarly = this.evaluates && (await reporter.finishTiming())
      return
    }
    const hasScore = run.freshScore !== undefined && run.best?.isImprovedBy(run.freshScore) === true
    // Between averaging rounds the replicas differ, so these tasks wait until the round is committed, unless a script has ended the job.
    if (committed !== undefined && step !== committed.step && !finished) {
      if (!hasScore || !this.evaluates) return
      await run.device.toHost(['parameters'])
      const { signal } = this.#generation
      const due = { checkpoint: false, evaluate: true }
      return await evaluateForBest(this.#init, run.best!, { due, isLast: false, manifest: undefined, report: () => {}, signal })
    }
    const due = dueAt(run.job.spec, this.lastStep ?? step - 1, step, this.#endedEpoch !== undefined)
    due.checkpoint ||= reporter.isRetryDue
    if (run.engine.loop.scoresModel && run.best !== undefined) due.evaluate = hasScore
    const epoch = evaluatedEpoch(progress, this.#endedEpoch)
    this.lastStep = step
    this.#endedEpoch = undefined
    if (!this.evaluates) return
    const isOverdue = model.isCheckpointOverdue === undefined ? reporter.isCheckpointOverdue : await model.isCheckpointOverdue()
    if (isOverdue && step > 0 && !finished) addTimedCheckpoint(due)
    const started = performance.now()
    if (!run.device.current && (due.checkpoint || due.evaluate || finished)) {
      await run.device.toHost(committed?.needed)
      if (this.#generation.signal.aborted) return
    }
    // A job that returns to this checkpoint must find the lines that its script had written by then.
    if (due.checkpoint && !finished) await run.folders?.saveAtOnce?.({ onlyIfWritten: true })
    // The state from which a script ends its job must not be rolled back.
    if (committed !== undefined && (step !== committed.step || (finished && !run.device.current))) {
      committed.commit()
      await committed.copying
    }
    if (run.best !== undefined) {
      await this.#evaluateForBest(run.best, { ...due, evaluate: due.evaluate || finished }, epoch)
      if (run.engine.loop.scoresModel || !due.evaluate) this.#saveMs += performance.now() - started
      return
    }
    // With backup workers, the other ranks keep applying steps meanwhile, so the parameters are copied.
    const copy = hasBackups && due.evaluate ? run.arenas.parameters.slice() : undefined
    // The checkpoint comes first, because a model that fits in memory for training may still be too large to evaluate.
    if (due.checkpoint || finished) {
      const fields = { ...synchronousManifestFields(this.#generation.record), timed: due.timed }
      await reporter.checkpoint(fields, finished ? this.#generation.signal : undefined)
    }
    if (due.checkpoint) this.#saveMs += performance.now() - started
    // A generation that starts after the last step evaluates again, because the previous evaluator may have died before it finished.
    if (!due.evaluate && !finished) return
    const parameters = copy ?? run.arenas.parameters
    const evaluation = await reporter.evaluate(parameters, this.#generation.signal)
    if (this.evaluator === peers.self) reporter.evaluation(epoch, step, evaluation)
    if (finished) await reporter.finish(parameters, evaluation, run.samples, this.#generation.signal)
  }

  async #evaluateForBest(best: BestModel, due: Due, epoch: number): Promise<void> {
    const { run, reporter, peers } = this.#init
    if ((this.#checkedBest || run.engine.loop.scoresModel) && !due.checkpoint && !due.evaluate) return
    this.#checkedBest = true
    const { record, signal } = this.#generation
    const { progress, finished } = run
    await evaluateForBest(this.#init, best, {
      due,
      isLast: finished,
      manifest: () => synchronousManifestFields(record),
      report: evaluation => this.evaluator === peers.self && reporter.evaluation(epoch, progress.step, evaluation),
      signal
    })
    this.stoppedEarly = best.stopsEarly
    if (finished || best.stopsEarly) await finishWithBest(this.#init, best, run.samples, signal)
  }
}
