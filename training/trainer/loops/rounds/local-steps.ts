import type { GroupMember } from '../../../../jobs/records.ts'
import { workersOf } from '../../../exchange/members.ts'
import { copySlices } from '../../../exchange/slices.ts'
import { commitPlanOf } from '../../../job/strategy-memory.ts'
import { claimArenas } from '../../run/state-readers.ts'
import type { Apply, StrategyExecutor } from '../../session/strategy-executor.ts'
import { BatchSlices } from '../batch-slices.ts'
import { CommittedState } from '../committed-state.ts'
import type { Counted } from '../sample-counter.ts'
import { Rounds, type StepsInit } from '../steps/steps.ts'
import { allGather } from '../with-channel.ts'
import { type GradientsEvent, OpenRound } from './open-round.ts'
import { RoundEnd } from './round-end.ts'
import { continuedUntil, type HeldRound } from './rounds-core.ts'

/**
 * Keeps a rank's local steps when its group changes. Before a planned change, the ranks {@link end} their round. After any other, those that
 * are left take the round over into the next generation, and end it there as soon as all have reached the furthest one's step.
 */
export class LocalSteps extends Rounds {
  readonly end: RoundEnd
  /** The last step of the round that this generation has taken over, if it has. */
  continuesUntil: number | undefined
  /** Whether that round has yet to be committed. */
  #isTakenOver = false
  /** Whether the strategy is being told of its earlier steps. */
  #isReplaying = false
  #round: OpenRound | undefined
  /** The step that the strategy has been given last. */
  #latest: GradientsEvent | undefined

  /** @param before - the object of the previous generation, whose commit, counter and round this one takes */
  constructor(init: StepsInit, before?: LocalSteps) {
    super(init)
    const { run, generation } = init
    this.committed = before?.committed ?? new CommittedState(run, commitPlanOf(run.job.spec, run.engine.script !== undefined))
    this.counter = before?.counter ?? this.counter
    this.#round = before === undefined ? undefined : before.#round
    this.end = new RoundEnd(init, generation)
  }

  /** The number of local steps since the last commit. */
  get uncommitted(): number {
    const { step } = this.init.run.progress
    return step - (this.committed.step ?? step)
  }

  /** Decides with the other members whether they continue an interrupted round. If they do not, it undoes this rank's part of it. */
  async takeOver(): Promise<boolean> {
    const { run, reporter } = this.init
    const { record, rank, self, signal } = this.init.generation
    const held = await this.#gather(this.#held())
    await claimArenas(run, record.generation)
    signal.throwIfAborted()
    this.continuesUntil = continuedUntil(held, record.resume.step, this.init.assignment.workers)
    if (this.continuesUntil === undefined) {
      const furthest = Math.max(...held.map(round => round.reached))
      if (rank === 0 && furthest > record.resume.step) reporter.warn(`repeating the local steps ${record.resume.step + 1} to ${furthest}`)
      this.undo()
      await run.device.toHost()
      return false
    }
    this.slices = this.#round!.slicesOf(self, record.members)
    this.#isTakenOver = true
    this.init.generation.hasState = true
    return true
  }

  override stop(isTorn: boolean): void {
    if (isTorn) this.undo()
  }

  /** Returns to the last commit. */
  undo(): void {
    this.committed.rollBack()
    this.committed.forget()
    this.counter.discard()
    this.#round = undefined
  }

  /** Starts the strategy, which takes the parameters that it finds for those of the last commit. */
  start(executor: StrategyExecutor, startStrategy: (step: number) => void): void {
    const { run } = this.init
    if (this.continuesUntil === undefined) {
      this.#round = new OpenRound(this.init.generation.record, this.init.assignment)
      startStrategy(run.progress.step)
    } else {
      const { parameters, state } = this.committed.arenas!
      const local = new Float32Array(parameters.length)
      executor.addWork(copySlices(local, run.arenas.parameters))
      executor.addWork(copySlices(run.arenas.parameters, parameters))
      executor.addWork(copySlices(run.arenas.state, state))
      startStrategy(this.committed.step!)
      executor.addWork(copySlices(run.arenas.parameters, local))
    }
    this.end.begin(this.continuesUntil ?? run.progress.step)
  }

  /** Tells the strategy of the steps that this rank has applied in earlier generations. */
  async beforeFirstStep(executor: StrategyExecutor): Promise<void> {
    this.#isReplaying = true
    const { generation } = this.init.generation.record
    for (const { event } of this.#round?.steps ?? []) {
      if ((await executor.nextStep()) === undefined) break
      for await (const updates of executor.exchange({ ...event, generation, endsRound: event.step === this.continuesUntil })) {
        for (const update of updates) if (update.type === 'commit') this.commit()
      }
    }
    this.#isReplaying = false
  }

  closeIfDue(): boolean {
    return this.end.closeIfDue()
  }

  /** Returns the event for a step's gradients, once it is known whether that step ends the round. */
  async complete(event: GradientsEvent): Promise<GradientsEvent> {
    this.#latest = event
    return { ...event, endsRound: (await this.end.isLast(event.step)) || event.step === this.continuesUntil }
  }

  override apply(update: Apply): void {
    if (this.#isReplaying) return
    const before = this.init.run.progress
    super.apply(update)
    this.#round!.steps.push({ before, event: this.#latest! })
  }

  protected override assigned(): number[] {
    return this.#isTakenOver ? this.#round!.assignedTo(this.init.generation.record.members) : super.assigned()
  }

  protected override endRound(counted: Counted): void {
    const { record, rank } = this.init.generation
    const lostSamples = (counted.progress.missing ?? 0) - (this.init.run.progress.missing ?? 0)
    if (this.#isTakenOver && lostSamples > 0 && rank === 0) {
      this.init.reporter.warn(
        `${lostSamples} samples of the steps ${record.resume.step + 1} to ${this.continuesUntil} were lost with their trainers, ` +
          'and the others have kept their local steps; to train every sample, pass --repeat-rounds'
      )
    }
    if (this.#isTakenOver) this.slices = new BatchSlices(this.init.assignment)
    this.#isTakenOver = false
    this.#round = new OpenRound(record, this.init.assignment)
    super.endRound(counted)
  }

  #held(): HeldRound {
    const { run } = this.init
    const { members } = this.init.generation.record
    const round = this.#round
    if (round === undefined) return { origin: 0, start: 0, reached: 0 }
    const mustRepeat = run.job.spec.repeatRounds === true && this.#workers(members) < this.#workers(round.origin.members)
    const canContinue = !mustRepeat && !run.decisions?.hasStopped && members.every(({ trainer }) => round.rankOf(trainer) >= 0)
    return { origin: canContinue ? round.origin.generation : 0, start: this.committed.step!, reached: run.progress.step }
  }

  /** A node that is one worker loses no sample while one of its trainers is left. */
  #workers(members: readonly GroupMember[]): number {
    return this.init.assignment.workers === undefined ? members.length : workersOf(members).length
  }

  async #gather(own: HeldRound): Promise<HeldRound[]> {
    const sent = Buffer.from(Float64Array.of(own.origin, own.start, own.reached).buffer)
    const all = await allGather(this.init.peers, this.init.generation, 'round', sent)
    return all.map(({ buffer }) => new Float64Array(buffer)).map(([origin, start, reached]) => ({ origin, start, reached }))
  }
}
