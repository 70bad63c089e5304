// Resolves a job whose model is a script with its own loop.
import { InvalidParametersError } from '../../../common/index.ts'
import type { OwnDataInfo } from '../../engines/pytorch/own-data.ts'
import { isOwnData, PYTORCH_ENGINE } from '../../names/pytorch.ts'
import { MAX_EPOCHS } from '../../spec/options/index.ts'
import type { JobSpec, ResolvedSpec } from '../../spec/spec.ts'
import { strategyNamed, traitsOf } from '../../strategies/index.ts'

/** @throws InvalidParametersError if the job is a script and has a setting that would have no effect or a wrong one */
export function checkScript(spec: ResolvedSpec): void {
  if (spec.scriptArgs === undefined) return
  if (spec.engine !== PYTORCH_ENGINE || !isOwnData(spec.data)) {
    throw new InvalidParametersError('a script must be a Python file, and reads its own data; omit --engine and --data')
  }
  checkRanks(spec.ranks, spec.strategy)
  if ('average-optimizer' in spec.strategyOptions) {
    throw new InvalidParametersError('the option average-optimizer does not apply to a script, whose optimizer is its own; remove it')
  }
}

/** @throws InvalidParametersError if the job is a script, and a trait of its strategy rules that out */
export function checkScriptStrategy(spec: Pick<JobSpec, 'scriptArgs' | 'strategy' | 'strategyOptions' | 'keepBest'>): void {
  if (spec.scriptArgs === undefined) return
  const { synchronous, ownRules } = strategyNamed(spec.strategy)
  if (synchronous && (ownRules || traitsOf(spec).backups > 0)) {
    throw new InvalidParametersError(
      `a script cannot use --strategy ${spec.strategy}, because under a synchronous strategy the script's own optimizer takes every step; ` +
        'choose sparseloco, or --codec with allreduce, to send less'
    )
  }
  if (spec.keepBest !== undefined && !synchronous) {
    throw new InvalidParametersError(
      `under ${spec.strategy}, the weights change while a script scores them, so --keep-best and --early-stop do not apply; ` +
        'let the script save its best model and call job.stop()'
    )
  }
}

function checkRanks(ranks: number | undefined, strategy: string): void {
  if (ranks === undefined || strategy === 'allreduce') return
  throw new InvalidParametersError(
    `--ranks gives the same result on any number of trainers, but that of ${strategy} depends on their number; use --strategy allreduce`
  )
}

/** Returns the specification with the epochs and the batch size that its script has chosen, if it has a script. */
export function withScriptLoop(spec: ResolvedSpec, { script, count }: OwnDataInfo, synchronous = traitsOf(spec).synchronous): ResolvedSpec {
  if (script === undefined) return spec
  if (script.epochs > MAX_EPOCHS) throw new InvalidParametersError(`job.epochs() takes at most ${MAX_EPOCHS}, not ${script.epochs}`)
  checkRanks(script.ranks, spec.strategy)
  const { batch: _, steps: given, ...rest } = spec
  const steps = Math.min(script.maxSteps ?? Number.POSITIVE_INFINITY, given ?? Number.POSITIVE_INFINITY)
  const whole = { ...rest, epochs: script.epochs, globalBatch: script.batchSize }
  if (synchronous) return Number.isFinite(steps) ? { ...whole, steps } : whole
  if (script.isStream) {
    throw new InvalidParametersError(
      `${spec.strategy} reads batches in any order, which an IterableDataset cannot; use allreduce or diloco`
    )
  }
  if (steps < script.epochs * Math.ceil(count / script.batchSize)) {
    throw new InvalidParametersError(
      `${spec.strategy} trains whole epochs, so the script cannot stop after ${steps} steps; remove that limit`
    )
  }
  return whole
}
