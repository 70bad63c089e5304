import { InvalidParametersError } from '../../../common/index.ts'
import type { JobSpec } from '../service-types.ts'
import { strategyNamed } from '../strategies/index.ts'

type Settings = Pick<JobSpec, 'balance' | 'maxBatch' | 'globalBatch' | 'deterministic' | 'strategy' | 'strategyOptions'>

function conflictOf({ deterministic, strategy: name, strategyOptions = {} }: Settings): string | undefined {
  const strategy = strategyNamed(name)
  if (!strategy.synchronous) return `--strategy ${name}, in which a faster trainer already takes more steps`
  if (strategy.rounds) return `--strategy ${name}, because smaller batches would change a slow trainer's local steps`
  if ((strategy.backups?.(strategy.create(strategyOptions)) ?? 0) > 0) return '--backup-workers, which leaves slow trainers out instead'
  if (strategyOptions['aggregate'] !== undefined) return '--aggregate, which gives every trainer the same weight regardless of its samples'
  if (Number(strategyOptions['trainer-momentum'] ?? 0) > 0)
    return "the option 'trainer-momentum', which gives every trainer the same weight regardless of its samples"
  if (deterministic) return '--deterministic, because the split depends on measured times and changes how gradients are rounded'
  return undefined
}

/** @throws InvalidParametersError if the job balances its steps, but an unequal split would change what it computes */
export function checkBalance(spec: Settings): void {
  if (!spec.balance) {
    if (spec.maxBatch !== undefined) throw new InvalidParametersError('maxBatch applies only to a job with balance; remove it')
    return
  }
  const conflict = conflictOf(spec)
  if (conflict !== undefined) {
    throw new InvalidParametersError(
      `--balance cannot be combined with ${conflict}; remove one of them, or pass --no-balance when resuming`
    )
  }
  if (spec.globalBatch === undefined) {
    throw new InvalidParametersError('--balance needs --global-batch N, the number of samples per step that it splits among the trainers')
  }
}
