// A script's trainers divide the first step of a generation unevenly if their passes take a second or more, and they sum tensor by tensor
// without a device group:
//
// - After a join, the members keep their shares, and the joiner adds zeros. While that sum travels, the joiner is compared with the others,
//   and runs one more trial, which sets the variables of its inner loop.
// - After a loss, the others keep their gradients and divide only the lost samples, unless the inner loop has called a collective such as
//   `job.mean`.
import { z } from 'zod'
import { check } from '../../../../jobs/records.ts'
import { scriptLoopOf } from '../../../engines/pytorch/own-data.ts'
import { microBatchLimit } from '../../../job/batch-sizes.ts'
import { stepUnits } from '../../../job/step-units.ts'
import type { ComputeOptions } from '../../run/run.ts'
import type { SessionInit } from '../../session/session.ts'
import type { BatchSlice } from '../batch-slices.ts'
import { Offers } from '../devices/offers.ts'
import type { Plan } from '../exchange/plan-core.ts'
import type { Generation } from '../generations-core.ts'
import type { Passes } from '../steps/passes.ts'
import { planFirstStep } from './first-step-core.ts'

const count = z.int().nonnegative()
const offerSchema = z.object({ hasState: z.boolean(), share: count, kept: z.array(z.tuple([count, count])), replicas: count })

/** This rank's part in a generation's first step. */
export interface FirstStep {
  slice: BatchSlice
  /** Whether this rank has joined, and leaves all samples to the others. */
  isSpared: boolean
  /** They are set if the step goes on from the gradients that some ranks have kept. */
  options?: ComputeOptions
}

/**
 * Makes a change of a script's trainers cheap: survivors keep the gradients of an interrupted step, and joiners start without samples. Call
 * it before the state is acquired. It returns undefined if the step is divided as usual.
 *
 * @param canWarmUp - see {@link planFirstStep}; it must be the same on all ranks
 */
export async function agreeOnFirstStep(init: SessionInit, generation: Generation, plan: Plan, passes: Passes, canWarmUp: boolean) {
  const { run, reporter } = init
  const { record, rank, self, signal } = generation
  const { from, step, epoch, position, hash } = record.resume
  const sharers = record.members.length
  const script = scriptLoopOf(run.dataset)
  if (script === undefined || plan.isSplit) return undefined
  await passes.latest
  // A script holds on to its own gradients only if the hosts sum them tensor by tensor.
  const byTensor = plan.onHosts === 'tensors' && plan.devices === 'none'
  const applies = from.length > 0 && (byTensor || (sharers === 1 && passes.kept !== undefined))
  const hasState =
    applies && (from.includes(self) || (run.initialised && run.progress.step === step && (await run.stateName.like(hash)) === hash))
  signal.throwIfAborted()
  if (!hasState || passes.kept?.step !== step + 1) passes.kept = undefined
  if (!applies) return undefined

  const own = { hasState, share: passes.share, kept: passes.kept?.positions ?? [], replicas: passes.kept?.replicas ?? 0 }
  const received = await new Offers(init, generation).values('first-step', own)
  const offers = received.map(offer => check('offer for the first step', offerSchema, offer))
  const [replicas, ...others] = new Set(offers.flatMap(offer => offer.replicas || []))
  if (others.length > 0) return undefined
  const units = stepUnits(script.batchSize, sharers, script)
  const least = units.least * Math.ceil(script.batchSize / units.count)
  const division = planFirstStep([position, Math.min(position + script.batchSize, run.dataset.train.count)], offers, least, canWarmUp)
  if (division === undefined) return undefined

  const [start, end] = division.slices[rank]
  const slice = { epoch, start, end, sharers, pieces: Math.ceil((end - start) / microBatchLimit(run.job.spec, sharers)) }
  if (!division.keeps) return { slice, isSpared: start === end } satisfies FirstStep
  const samples = offers.flatMap(offer => offer.kept).reduce((sum, [first, last]) => sum + last - first, 0)
  const message = `step ${step + 1} continues with the gradients of ${samples} samples that the remaining trainers have kept`
  if (rank === 0) reporter.event({ type: 'log', level: 'info', message, node: record.members[0].node })
  return { slice, isSpared: false, options: { replicas, continues: passes.kept !== undefined } } satisfies FirstStep
}
