import { z } from 'zod'
import { check, type Progress } from '../../../../jobs/records.ts'
import type { Batch, Outcome } from '../../../engines/engine.ts'
import { scriptLoopOf } from '../../../engines/pytorch/own-data.ts'
import { microBatchLimit } from '../../../job/batch-sizes.ts'
import { stepUnits } from '../../../job/step-units.ts'
import type { ComputeOptions } from '../../run/run.ts'
import type { SessionInit } from '../../session/session.ts'
import type { BatchSlice } from '../batch-slices.ts'
import { Offers } from '../devices/offers.ts'
import type { Generation } from '../generations-core.ts'
import { type FirstStepPlan, type Positions, planFirstStep } from './first-step-core.ts'

/** A batch of a new size may make PyTorch tune or compile its kernels again, which a shorter pass does not repay. */
const MIN_PASS_MS = 1000
/** Each interruption of a step adds a range, and an offer has a fixed length. */
const MAX_KEPT_RANGES = 16

const count = z.int().nonnegative()
const offerSchema = z.object({ hasState: z.boolean(), share: count, kept: z.array(z.tuple([count, count])), replicas: count })

/** What a trainer has computed last. All its generations share this. */
interface History {
  /** It settles when the latest pass has ended, which may be after its generation has. */
  pass: Promise<unknown>
  /** See `FirstStepOffer`. */
  share: number
  /** The gradients that the script still has, and the number of replicas among which their step was first divided. */
  kept: { step: number; positions: Positions[]; replicas: number } | undefined
}

/** Makes a change of a script's trainers cheap: survivors keep the gradients of an interrupted step, and joiners start without samples. */
export class FirstStep {
  readonly #init: SessionInit
  readonly #generation: Generation
  readonly #history: History
  #plan: FirstStepPlan | undefined
  #replicas: number

  /** @param before - the object of the previous generation */
  constructor(init: SessionInit, generation: Generation, before?: FirstStep) {
    this.#init = init
    this.#generation = generation
    this.#history = before === undefined ? { pass: Promise.resolve(), share: 0, kept: undefined } : before.#history
    this.#replicas = generation.record.members.length
  }

  /**
   * Agrees with the other ranks on the division of the first step. Call it before the state is acquired.
   *
   * @param byTensor - whether the ranks sum tensor by tensor on their hosts. Only then does a script hold on to its own gradients.
   * @param canWarmUp - see {@link planFirstStep}; it must be the same on all ranks
   */
  async agree(byTensor: boolean, canWarmUp: boolean): Promise<void> {
    const { run } = this.#init
    const { record, self, signal } = this.#generation
    const { from, step, position, hash } = record.resume
    const history = this.#history
    const script = scriptLoopOf(run.dataset)
    if (script === undefined || run.part !== undefined) return
    await history.pass
    const applies = from.length > 0 && (byTensor || (record.members.length === 1 && history.kept !== undefined))
    const hasState =
      applies && (from.includes(self) || (run.initialised && run.progress.step === step && (await run.stateName.like(hash)) === hash))
    signal.throwIfAborted()
    if (!hasState || history.kept?.step !== step + 1) history.kept = undefined
    if (!applies) return

    const own = { hasState, share: history.share, kept: history.kept?.positions ?? [], replicas: history.kept?.replicas ?? 0 }
    const received = await new Offers(this.#init, this.#generation).values('first-step', own)
    const offers = received.map(offer => check('offer for the first step', offerSchema, offer))
    const [replicas, ...others] = new Set(offers.flatMap(offer => offer.replicas || []))
    if (others.length > 0) return
    const units = stepUnits(script.batchSize, record.members.length, script)
    const least = units.least * Math.ceil(script.batchSize / units.count)
    this.#plan = planFirstStep([position, Math.min(position + script.batchSize, run.dataset.train.count)], offers, least, canWarmUp)
    if (!this.#plan?.keeps) return
    this.#replicas = replicas
    if (this.#generation.rank === 0) this.#logKept(offers.flatMap(offer => offer.kept))
  }

  /** Returns this rank's slice of the step that follows `progress`, unless that step is divided as usual. */
  slice(progress: Progress): BatchSlice | undefined {
    const { record, rank } = this.#generation
    if (progress.step !== record.resume.step || progress.epoch !== record.resume.epoch) this.#plan = undefined
    if (this.#plan === undefined) return undefined
    const [start, end] = this.#plan.slices[rank]
    const sharers = record.members.length
    return {
      epoch: progress.epoch,
      start,
      end,
      sharers,
      pieces: Math.ceil((end - start) / microBatchLimit(this.#init.run.job.spec, sharers))
    }
  }

  /** Whether this rank has joined, and the latest {@link slice} has left all samples to the others. */
  get isSpared(): boolean {
    if (this.#plan === undefined || this.#plan.keeps) return false
    const [start, end] = this.#plan.slices[this.#generation.rank]
    return start === end
  }

  /** Runs the forward and backward pass of any step, and notes what the next generation could keep of it. */
  compute(batch: Batch, options: ComputeOptions): Promise<Outcome> {
    const { run } = this.#init
    const history = this.#history
    const earlier = this.#plan?.keeps ? history.kept : undefined
    history.kept = undefined
    if (scriptLoopOf(run.dataset) === undefined || run.part !== undefined) return run.compute(batch, options)

    const { count, ids } = batch
    const positions = (earlier?.positions ?? []).concat(count > 0 ? [[ids[0], ids[0] + count]] : [])
    // Which samples belong to a position can depend on this number, so it must not change within a step.
    const replicas = this.#plan?.keeps ? this.#replicas : this.#generation.record.members.length
    const step = run.progress.step + 1
    // Gradients that depend on a sum with the other trainers belong to that group.
    let hasSummed = false
    const allreduce: ComputeOptions['allreduce'] = values => {
      hasSummed = true
      return options.allreduce!(values)
    }
    const given = { ...options, replicas, continues: earlier !== undefined, ...(options.allreduce && { allreduce }) }
    const pass = run.compute(batch, given).then(outcome => {
      if (earlier === undefined) history.share = outcome.computeMs >= MIN_PASS_MS ? count : 0
      const canKeep = options.receiver !== undefined && !hasSummed && history.share > 0 && positions.length <= MAX_KEPT_RANGES
      if (canKeep) history.kept = { step, positions, replicas }
      return outcome
    })
    history.pass = pass.catch(() => {
      // A trainer whose share may not have fitted takes no samples from a joiner.
      history.share = 0
    })
    return pass
  }

  #logKept(kept: Positions[]): void {
    const { members, resume } = this.#generation.record
    const samples = kept.reduce((sum, [start, end]) => sum + end - start, 0)
    const message = `step ${resume.step + 1} continues with the gradients of ${samples} samples that the remaining trainers have kept`
    this.#init.reporter.event({ type: 'log', level: 'info', message, node: members[0].node })
  }
}
