import { commitPlanOf } from '../../../job/strategy-memory.ts'
import { view } from '../../../strategies/index.ts'
import type { SessionInit } from '../../session/session.ts'
import type { Apply, StrategyExecutor } from '../../session/strategy-executor.ts'
import { BatchSlices, type BatchSlicesInit } from '../batch-slices.ts'
import { CommittedState } from '../committed-state.ts'
import type { StepPlan } from '../exchange/plan-core.ts'
import type { Generation } from '../generations-core.ts'
import type { GradientsEvent } from '../rounds/open-round.ts'
import { type Counted, SampleCounter } from '../sample-counter.ts'
import type { Model } from './whole-model.ts'

export interface StepsInit extends SessionInit {
  generation: Generation
  plan: StepPlan
  model: Model
  assignment: BatchSlicesInit
  /** Takes the optimizer step, moves the run to the progress after it, and reports that. */
  applyStep(update: Apply, counted: Counted): void
  /** Moves the run to that progress without a step. */
  advance(counted: Counted): void
}

/** Decides which samples a step has and when it becomes final. The session calls the methods in this order. */
export interface Steps {
  readonly slices: BatchSlices
  readonly counter: SampleCounter
  /** The state that uncommitted steps return to. It stays empty if each step is final. */
  readonly committed: CommittedState
  /** Returns whether the ranks continue an earlier generation's round, and so need no starting state. */
  takeOver?(): Promise<boolean>
  /** The run has reached its starting state. */
  stateAcquired?(): void
  /** Calls `startStrategy` with the last committed step, if that may not be the run's. */
  start?(executor: StrategyExecutor, startStrategy: (step: number) => void): void
  beforeFirstStep?(executor: StrategyExecutor): Promise<void>
  /** Returns true if no further step may be taken in this generation. */
  closeIfDue?(): boolean
  /** Completes the event with which the strategy gets a step's gradients. */
  complete?(event: GradientsEvent): Promise<GradientsEvent>
  /** These two carry out the strategy's updates. */
  apply(update: Apply): void
  commit?(): void
  /** The generation has ended. @param isTorn - whether the strategy has left the parameters partly overwritten */
  stop?(isTorn: boolean): void
}

/** Each step applies the sum of the ranks' gradients, and is final. */
export class WholeSteps implements Steps {
  slices: BatchSlices
  counter: SampleCounter
  committed: CommittedState
  protected readonly init: StepsInit

  constructor(init: StepsInit) {
    this.init = init
    this.slices = new BatchSlices(init.assignment)
    this.counter = new SampleCounter(init.assignment.count)
    this.committed = new CommittedState(init.run, commitPlanOf(init.plan.spec, false))
  }

  apply(update: Apply): void {
    const { run, model, applyStep } = this.init
    // The tail is the sum over the ranks whose gradients the step applies.
    const count = () => this.counter.commit(this.progressAfter(update), [run.tail(update.gradients).samples])
    model.commit({ before: run.progress, count, apply: counted => applyStep(update, counted), discard() {} })
  }

  protected progressAfter({ ranks }: Apply): Counted['progress'] {
    const before = this.init.run.progress
    return this.counter.step(before, { step: before.step + 1, ...this.slices.after(before, ranks) })
  }
}

/** Each rank applies its own gradients. Its steps are final once the ranks have averaged them, and undone if the generation ends first. */
export class Rounds extends WholeSteps {
  stateAcquired(): void {
    this.committed.commit()
  }

  override apply(update: Apply): void {
    this.init.applyStep(update, { progress: this.progressAfter(update), epochs: [] })
  }

  commit(): void {
    const { run, plan, model } = this.init
    const before = this.committed.progress ?? run.progress
    const count = () => {
      const counts = plan.strategy.counts?.(plan.state)
      return this.counter.commit(run.progress, counts ? view(run.arenas, counts) : this.assigned())
    }
    model.commit({ before, count, apply: counted => this.endRound(counted), discard: () => this.committed.rollBack() })
  }

  /** A round of a split model that is already prepared stays so, until the next generation settles it. */
  stop(_isTorn: boolean): void {
    if (this.init.run.prepared === undefined) this.committed.rollBack()
  }

  /** Returns the samples that the ranks have had in each step of the round. */
  protected assigned(): number[] {
    return this.counter.assigned()
  }

  protected endRound(counted: Counted): void {
    this.init.run.progress = counted.progress
    this.committed.commit(true)
    this.init.advance(counted)
  }
}
