// Resolves a job whose model is a script with its own loop.
import { InvalidParametersError } from '../../../common/index.ts'
import { dashed } from '../../../common/options/index.ts'
import { isOwnData, PYTORCH_ENGINE } from '../engines/pytorch/names.ts'
import type { OwnDataInfo } from '../engines/pytorch/own-data.ts'
import { MAX_EPOCHS } from './options/index.ts'
import type { ResolvedSpec } from './spec.ts'

/** The other strategies change the parameters during a step, or have an update rule that would bypass the script's optimizer. */
const STRATEGIES = ['allreduce', 'local-sgd', 'diloco']
const UNSUPPORTED_FIELDS = [
  ...(['loss', 'labelSmoothing', 'ignoreLabel', 'weights', 'freeze', 'precision', 'syncBatchNorm', 'scaleLr', 'balance'] as const),
  ...(['keepBest', 'earlyStop', 'evaluateEvery', 'restartEpoch'] as const)
]
const UNSUPPORTED_STRATEGY_OPTIONS = ['backup-workers', 'stages', 'aggregate', 'average-optimizer']

/** @throws InvalidParametersError if the job is a script and has a setting that would have no effect or a wrong one */
export function checkScript(spec: ResolvedSpec): void {
  if (spec.scriptArgs === undefined) return
  if (spec.engine !== PYTORCH_ENGINE || !isOwnData(spec.data)) {
    throw new InvalidParametersError('a script must be a Python file, and reads its own data; omit --engine and --data')
  }
  if (!STRATEGIES.includes(spec.strategy)) {
    throw new InvalidParametersError(
      `a script cannot use --strategy ${spec.strategy}, because its optimizer must take each step on parameters that nothing else ` +
        `changes meanwhile; choose one of ${STRATEGIES.join(', ')}`
    )
  }
  const field = UNSUPPORTED_FIELDS.find(name => spec[name] !== undefined && spec[name] !== false)
  const name = field === undefined ? UNSUPPORTED_STRATEGY_OPTIONS.find(key => key in spec.strategyOptions) : dashed(field)
  if (name !== undefined) throw new InvalidParametersError(`the option ${name} does not apply to a script with its own loop; remove it`)
}

/** Returns the specification with the epochs and the batch size that its script has chosen, if it has a script. */
export function withScriptLoop(spec: ResolvedSpec, { script }: OwnDataInfo): ResolvedSpec {
  if (script === undefined) return spec
  if (script.epochs > MAX_EPOCHS) throw new InvalidParametersError(`job.epochs() takes at most ${MAX_EPOCHS}, not ${script.epochs}`)
  const { batch: _, ...rest } = spec
  const steps = script.maxSteps === null ? {} : { steps: Math.min(script.maxSteps, spec.steps ?? script.maxSteps) }
  return { ...rest, ...steps, epochs: script.epochs, globalBatch: script.batchSize }
}
