import type { Batch, Outcome } from '../../../engines/engine.ts'
import { scriptLoopOf } from '../../../engines/pytorch/own-data.ts'
import type { ComputeOptions, TrainingRun } from '../../run/run.ts'

/** A batch of a new size may make PyTorch tune or compile its kernels again, which a shorter pass does not repay. */
const MIN_PASS_MS = 1000
/** Each interruption of a step adds a range, and an offer has a fixed length. */
const MAX_KEPT_RANGES = 16

/** Runs a trainer's forward and backward passes, and remembers which gradients a script has of the last. All its generations share it. */
export class Passes {
  /** It settles when the latest pass has ended, which may be after its generation has. */
  latest: Promise<unknown> = Promise.resolve()
  /** See `FirstStepOffer`. */
  share = 0
  /** The gradients that the script still has, and the number of replicas among which their step was first divided. */
  kept: { step: number; positions: [start: number, end: number][]; replicas: number } | undefined

  /** Which samples belong to a position can depend on `replicas`, so that must not change within a step. */
  compute(run: TrainingRun, batch: Batch, { replicas, continues = false, ...options }: ComputeOptions): Promise<Outcome> {
    if (scriptLoopOf(run.dataset) === undefined || run.part !== undefined) return run.compute(batch, options)
    const { count, ids } = batch
    const positions = (continues ? this.kept!.positions : []).concat(count > 0 ? [[ids[0], ids[0] + count]] : [])
    const step = run.progress.step + 1
    this.kept = undefined
    // Gradients that depend on a sum with the other trainers belong to that group.
    let hasSummed = false
    const allreduce: ComputeOptions['allreduce'] = values => {
      hasSummed = true
      return options.allreduce!(values)
    }
    const pass = run.compute(batch, { ...options, replicas, continues, ...(options.allreduce && { allreduce }) }).then(outcome => {
      if (!continues) this.share = outcome.computeMs >= MIN_PASS_MS ? count : 0
      const canKeep = options.receiver !== undefined && !hasSummed && this.share > 0 && positions.length <= MAX_KEPT_RANGES
      if (canKeep) this.kept = { step, positions, replicas: replicas! }
      return outcome
    })
    this.latest = pass.catch(() => {
      // A trainer whose share may not have fitted takes no samples from a joiner.
      this.share = 0
    })
    return pass
  }
}
