import { InvalidParametersError } from '../../../common/index.ts'
import type { JobSpec } from '../service-types.ts'
import { strategyNamed } from '../strategies/index.ts'

type Settings = Pick<JobSpec, 'syncBatchNorm' | 'strategy' | 'strategyOptions'>

function conflictOf({ strategy: name, strategyOptions = {} }: Settings): string | undefined {
  const strategy = strategyNamed(name)
  if (!strategy.synchronous || strategy.rounds) return `--strategy ${name}, in which each trainer takes steps with weights of its own`
  if ((strategy.backups?.(strategy.create(strategyOptions)) ?? 0) > 0)
    return '--backup-workers, because every layer would wait for every trainer'
  if (strategyOptions['aggregate'] !== undefined) return "--aggregate, because one faulty trainer would spoil every trainer's statistics"
  return undefined
}

/** @throws InvalidParametersError if the job synchronizes batch normalization, but its trainers do not work on one global batch */
export function checkSyncBatchNorm(spec: Settings): void {
  const conflict = spec.syncBatchNorm && conflictOf(spec)
  if (conflict === undefined) return
  throw new InvalidParametersError(
    `--sync-batch-norm cannot be combined with ${conflict}; remove one of them, or pass --no-sync-batch-norm when resuming`
  )
}
