import { parseReductionOptions, sendsToAll } from '../collectives/reduction.ts'
import type { JobSpec } from '../spec/spec.ts'
import { strategyNamed } from '../strategies/index.ts'
import { allowsSumsByTensor } from '../strategies/sync/allreduce.ts'

/** Returns a script's codec if its device groups can apply it between their nodes. A codec with fewer bits could hide an overflow. */
export function codecBetweenGroups({ scriptArgs, strategy, strategyOptions = {}, worker }: JobSpec): string | undefined {
  const codec = String(strategyOptions['codec'])
  if (scriptArgs === undefined || strategy !== 'allreduce' || worker === 'node' || !['bf16', 'fp16'].includes(codec)) return undefined
  return allowsSumsByTensor(strategyOptions) ? codec : undefined
}

/** Returns what keeps a job's gradients on the host, because the devices can only add them, in an order of their own. */
export function deviceExchangeConflictOf(spec: JobSpec): string | undefined {
  const { deterministic, strategy, strategyOptions = {}, worker } = spec
  if (deterministic) return '--deterministic, because the devices choose their own order of additions'
  if (worker === 'node' && strategyNamed(strategy).rounds) return undefined
  if (strategy !== 'allreduce') return `--strategy ${strategy}, because only allreduce sums gradients on the devices`
  if (Number(strategyOptions['backup-workers'] ?? 0) > 0) return '--backup-workers, because the devices wait for every trainer'
  if (codecBetweenGroups(spec) !== undefined) return undefined
  const reduction = parseReductionOptions(strategy, strategyOptions)
  if (!sendsToAll(reduction) && reduction.power === 0) return undefined
  return "--codec, --aggregate or the option 'trainer-momentum', which need each trainer's own gradients on the host"
}
