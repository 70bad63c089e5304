/** The rules for a job whose PyTorch file is a script with its own loop. See docs/train/attach.md. */
import { InvalidParametersError } from '../../../common/index.ts'
import type { ScriptStage } from '../../../jobs/records.ts'
import { combine } from '../../../native/index.ts'
import type { Optimizer } from '../../optimizers/index.ts'
import type { StepOptions } from '../engine.ts'
import type { OwnDataInfo } from '../pytorch/own-data.ts'
import type { Signature } from '../pytorch/signature.ts'

/** Matches the files of python/gradmesh_engine/model/pretrained.py and those of `job.output_dir` that a job offers one by one. */
export const OUTPUT_FILE = /^(output|pretrained)(\/\w[\w.-]{0,99}){1,4}$/

/** What the check of a script has found. */
export interface CheckedScript {
  signature: Signature & { data: OwnDataInfo }
  /** The number of trainable parameters, unless the model is split. */
  parameters: number | undefined
  stage?: ScriptStage | undefined
  summary: string[]
  warnings: string[]
}

/**
 * Returns the optimizer that stands for a script's attached objects. It is applied only in an asynchronous job, whose script delivers the
 * change of its own copy in the place of gradients. A strategy may scale that change, as it would scale the learning rate.
 *
 * @param floats - returns the present size of their state
 */
export function scriptOptimizer(floats: () => number, total: number): Optimizer {
  return {
    name: "the script's attached objects",
    get stateFloats() {
      return floats()
    },
    get stateParts() {
      return [{ name: 'torch.optim', offset: 0, size: floats() }]
    },
    apply: ({ parameters, gradients, scale }) => combine(parameters.subarray(0, total), gradients.subarray(0, total), 1, scale)
  }
}

/** A script must not see an exception when the group changes, so an interrupted sum gives NaN. See script/gradients/collectives.py. */
export function withoutInterruptions(allreduce: StepOptions['allreduce']): StepOptions['allreduce'] {
  if (allreduce === undefined) return undefined
  return values =>
    allreduce(values).catch(error => {
      if (error instanceof InvalidParametersError) throw error
      values.fill(Number.NaN)
    })
}
