import { mainOrder, matesOf, replicaMembers } from '../../../jobs/records.ts'
import { synchronousManifestFields } from '../../checkpoint/saved-run.ts'
import type { Evaluation } from '../../job/trainer-actor.ts'
import type { BestModel } from '../run/best-model.ts'
import { agreeOnBest, evaluateForBest } from '../session/best-model-tasks.ts'
import { type Ending, endJob } from '../session/ending.ts'
import type { SessionInit } from '../session/session.ts'
import { type Boundary, type Due, dueAt, evaluatedEpoch, planBoundary } from '../session/step-boundaries.ts'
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

type Passed = Pick<Boundary, 'before' | 'step' | 'epochEnded'>

interface Tasks {
  due: Due
  isLast: boolean
  report: Ending['report']
  /** When the trainer began to wait for them. */
  started: number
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
    this.evaluator = mainOrder({ ...init.run.job, job: record.job }, candidates, whole.main)[0]!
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

  /** Runs the tasks that are due at the run's present step. After its last step, that is the end of the job. */
  async checkpointAndEvaluate(): Promise<void> {
    const { run, reporter } = this.#init
    const { progress, finished } = run
    const { committed } = this.#parts
    if (run.job.spec.timingOnly) {
      this.stoppedEarly = this.evaluates && reporter.hasTimedEnough
      if (this.stoppedEarly) await reporter.finished({ samples: run.samples, step: progress.step })
      return
    }
    // Between averaging rounds the replicas differ, so these tasks wait until the round is committed, unless a script has ended the job.
    if (committed !== undefined && progress.step !== committed.step && !finished) return await this.#recordScoreInRound()

    const passed = { before: this.lastStep ?? progress.step - 1, step: progress.step, epochEnded: this.#endedEpoch !== undefined }
    const epoch = evaluatedEpoch(progress, this.#endedEpoch)
    this.lastStep = progress.step
    this.#endedEpoch = undefined
    if (!this.evaluates) return await this.#mirrorCheckpoint(passed, finished)
    const due = await this.#plan(passed, finished)

    const started = performance.now()
    if (!(await this.#prepareState(due, progress.step, finished))) return
    const report = (evaluation: Evaluation | undefined): void => {
      if (this.evaluator === this.#init.peers.self) reporter.evaluation(epoch, progress.step, evaluation)
    }
    const tasks = { due, isLast: finished, report, started }
    if (run.best !== undefined) await this.#evaluateForBest(run.best, tasks)
    else if (!finished) await this.#saveAndEvaluate(tasks)

    // A generation that starts after the last step ends the job again, because the previous evaluator may have died before it had.
    if (!finished && !this.stoppedEarly) return
    await endJob(this.#init, { samples: run.samples, manifest: this.#manifest, report, signal: this.#generation.signal })
  }

  /** Writes this node's copy of a checkpoint that the schedule asks for, if all trainers have the same state. */
  async #mirrorCheckpoint({ before, step, epochEnded }: Passed, isLast: boolean): Promise<void> {
    const { run, checkpoints } = this.#init
    const { members, generation } = this.#generation.record
    const { committed, hasBackups } = this.#parts
    if (committed !== undefined || hasBackups || run.part !== undefined) return
    if (!isLast && !dueAt(run.job.spec, before, step, epochEnded).checkpoint) return
    await checkpoints.mirror(members.find(({ trainer }) => trainer === this.evaluator)!.node, generation)
  }

  readonly #manifest = () => synchronousManifestFields(this.#generation.record)

  get #hasBetterScore(): boolean {
    const { freshScore, best } = this.#init.run
    return freshScore !== undefined && best?.isImprovedBy(freshScore) === true
  }

  async #plan(passed: Passed, isLast: boolean): Promise<Due> {
    const { run, checkpoints } = this.#init
    const { isRetryDue } = checkpoints
    const hasBetterScore = run.engine.loop.scoresModel && run.best !== undefined ? this.#hasBetterScore : undefined
    const { model } = this.#parts
    const isOverdue = model.isCheckpointOverdue === undefined ? checkpoints.isOverdue : await model.isCheckpointOverdue()
    return planBoundary(run.job.spec, { ...passed, isRetryDue, isOverdue: isOverdue && passed.step > 0 && !isLast, hasBetterScore })
  }

  /** Makes the state ready to be read. Returns false if the generation has ended meanwhile. */
  async #prepareState(due: Due, step: number, isLast: boolean): Promise<boolean> {
    const { run } = this.#init
    const { committed } = this.#parts
    if (!run.device.current && (due.checkpoint || due.evaluate || isLast)) {
      const onlyEvaluates = !(due.checkpoint || isLast) && run.best === undefined
      await run.device.toHost(committed === undefined && onlyEvaluates ? ['parameters'] : committed?.needed)
      if (this.#generation.signal.aborted) return false
    }
    // A job that returns to this checkpoint must find the lines that its script had written by then.
    if ((due.checkpoint || (due.evaluate && run.best !== undefined)) && !isLast) await run.folders?.saveAtOnce?.({ onlyIfWritten: true })
    // The state from which a script ends its job must not be rolled back.
    if (committed !== undefined && (step !== committed.step || (isLast && !run.device.current))) {
      committed.commit()
      await committed.copying
    }
    return true
  }

  async #saveAndEvaluate({ due, report, started }: Tasks): Promise<void> {
    const { run, checkpoints, evaluator } = this.#init
    // With backup workers, the other ranks keep applying steps meanwhile, so the parameters are copied.
    const copy = this.#parts.hasBackups && due.evaluate ? run.arenas.parameters.slice() : undefined
    // The checkpoint comes first, because a model that fits in memory for training may still be too large to evaluate.
    if (due.checkpoint) {
      await checkpoints.writeBetweenSteps({ ...this.#manifest(), timed: due.timed })
      this.#saveMs += performance.now() - started
    }
    if (due.evaluate) report(await evaluator.evaluate(copy ?? run.arenas.parameters, this.#generation.signal))
  }

  async #evaluateForBest(best: BestModel, { due: planned, isLast, report, started }: Tasks): Promise<void> {
    const { scoresModel } = this.#init.run.engine.loop
    const due = { ...planned, evaluate: planned.evaluate || isLast }
    if (due.checkpoint || due.evaluate || !(this.#checkedBest || scoresModel)) {
      this.#checkedBest = true
      await evaluateForBest(this.#init, best, { due, isLast, manifest: this.#manifest, report, signal: this.#generation.signal })
      this.stoppedEarly = best.stopsEarly
    }
    if (scoresModel || !planned.evaluate) this.#saveMs += performance.now() - started
  }

  /** No checkpoint can be written within a round, but a script's best model is recorded at once. */
  async #recordScoreInRound(): Promise<void> {
    const { run } = this.#init
    if (!this.#hasBetterScore || !this.evaluates) return
    await run.device.toHost(['parameters'])
    const due = { checkpoint: false, evaluate: true }
    await evaluateForBest(this.#init, run.best!, { due, isLast: false, manifest: undefined, report() {}, signal: this.#generation.signal })
  }
}
