// Checks a job's options against its strategy.
import { InvalidParametersError } from '../../common/index.ts'
import { trainersOf } from '../../jobs/records.ts'
import { parseReductionOptions, sendsToAll } from '../collectives/reduction.ts'
import { PYTORCH_ENGINE } from '../names/pytorch.ts'
import { needsPytorch } from '../plugins/python-rule.ts'
import { loopOf } from '../spec/loop-owner.ts'
import type { JobSpec } from '../spec/spec.ts'
import { splitOf } from '../spec/split.ts'
import { checkBackupWorkers, strategyNamed, traitsOf } from '../strategies/index.ts'
import { allowsSumsByTensor } from '../strategies/sync/allreduce.ts'
import { deviceExchangeConflictOf } from './device-sums.ts'
import { checkScriptStrategy } from './script/spec.ts'

function hasBackups(spec: JobSpec): boolean {
  return traitsOf(spec).backups > 0
}

/**
 * Rejects settings that the job's strategy does not support.
 *
 * @throws InvalidParametersError
 */
export function checkStrategy(spec: JobSpec): void {
  const { strategy, strategyOptions = {}, scaleLr, globalBatch } = spec
  const backups = checkBackupWorkers(strategy, strategyOptions, trainersOf(spec).max)
  checkWorker(spec)
  checkHierarchicalCodec(spec)
  checkBalance(spec)
  checkScriptStrategy(spec)
  const { pythonRule } = strategyNamed(strategy)
  if (pythonRule !== undefined && spec.engine !== PYTORCH_ENGINE) throw new InvalidParametersError(needsPytorch(pythonRule.file))
  if (backups > 0 && globalBatch !== undefined) {
    throw new InvalidParametersError(
      '--backup-workers cannot be combined with --global-batch, because a step uses only the batches of the fastest trainers; give --batch instead'
    )
  }
  if (spec.repeatRounds && !strategyNamed(strategy).synchronous) {
    throw new InvalidParametersError(
      `--repeat-rounds requires a synchronous strategy, but ${strategy} is asynchronous; remove the flag, or pass --no-repeat-rounds when resuming`
    )
  }
  checkDeterministic(spec)
  checkSyncBatchNorm(spec)
  checkDeviceExchange(spec)
  if (!scaleLr || strategyNamed(strategy).synchronous) return
  throw new InvalidParametersError(
    `--scale-lr requires a synchronous strategy, but ${strategy} is asynchronous; remove the flag, or pass --no-scale-lr when resuming`
  )
}

function checkWorker(spec: JobSpec): void {
  if (spec.worker !== 'node') return
  const refuse = (conflict: string): never => {
    throw new InvalidParametersError(`--worker node cannot be combined with ${conflict}; remove one of them`)
  }
  if (hasBackups(spec)) refuse('--backup-workers, because the trainers of a node wait for each other in every step')
  if (spec.balance) refuse('--balance, because the trainers of a node get equal shares of its batch')
}

function checkHierarchicalCodec(spec: JobSpec): void {
  const { scriptArgs, strategy, strategyOptions = {}, worker } = spec
  if (strategy !== 'allreduce' || strategyOptions['algorithm'] !== 'hierarchical') return
  if (!sendsToAll(parseReductionOptions(strategy, strategyOptions))) return
  if (scriptArgs !== undefined && splitOf(spec) === undefined && worker !== 'node' && allowsSumsByTensor(strategyOptions)) return
  throw new InvalidParametersError(
    "the algorithm 'hierarchical' takes only the codecs bf16, fp16, int8 and qsgd, for a script's whole model and without --worker node; " +
      "remove the option 'algorithm', because --worker node by itself sums each node's gradients before any codec"
  )
}

function checkDeviceExchange(spec: JobSpec): void {
  const conflict = spec.exchange === 'device' ? deviceExchangeConflictOf(spec) : undefined
  if (conflict === undefined) return
  throw new InvalidParametersError(`--exchange device cannot be combined with ${conflict}; remove one of them, or pass --exchange auto`)
}

function balanceConflictOf(spec: JobSpec): string | undefined {
  const { deterministic, strategy: name, strategyOptions = {} } = spec
  const strategy = strategyNamed(name)
  if (!strategy.synchronous) return `--strategy ${name}, in which a faster trainer already takes more steps`
  if (strategy.rounds) return `--strategy ${name}, because smaller batches would change a slow trainer's local steps`
  if (hasBackups(spec)) return '--backup-workers, which leaves slow trainers out instead'
  if (strategyOptions['aggregate'] !== undefined) return '--aggregate, which gives every trainer the same weight regardless of its samples'
  if (Number(strategyOptions['trainer-momentum'] ?? 0) > 0)
    return "the option 'trainer-momentum', which gives every trainer the same weight regardless of its samples"
  if (deterministic) return '--deterministic, because the split depends on measured times and changes how gradients are rounded'
  return undefined
}

/** @throws InvalidParametersError if the job balances its steps, but an unequal split would change what it computes */
export function checkBalance(spec: JobSpec): void {
  if (!spec.balance) {
    if (spec.maxBatch !== undefined) throw new InvalidParametersError('maxBatch applies only to a job with balance; remove it')
    return
  }
  const conflict = balanceConflictOf(spec)
  if (conflict !== undefined) {
    throw new InvalidParametersError(
      `--balance cannot be combined with ${conflict}; remove one of them, or pass --no-balance when resuming`
    )
  }
  if (spec.globalBatch === undefined && !loopOf(spec).plansEpochs) {
    throw new InvalidParametersError('--balance needs --global-batch N, the number of samples per step that it splits among the trainers')
  }
}

export function batchNormConflictOf(spec: JobSpec): string | undefined {
  const { strategy: name, strategyOptions = {} } = spec
  const strategy = strategyNamed(name)
  if (!strategy.synchronous || strategy.rounds) return `--strategy ${name}, in which each trainer takes steps with weights of its own`
  if (hasBackups(spec)) return '--backup-workers, because every layer would wait for every trainer'
  if (strategyOptions['aggregate'] !== undefined) return "--aggregate, because one faulty trainer would spoil every trainer's statistics"
  return undefined
}

/** @throws InvalidParametersError if the job synchronizes batch normalization, but its trainers do not work on one global batch */
export function checkSyncBatchNorm(spec: JobSpec): void {
  const conflict = spec.syncBatchNorm && batchNormConflictOf(spec)
  if (conflict === undefined) return
  throw new InvalidParametersError(
    `--sync-batch-norm cannot be combined with ${conflict}; remove one of them, or pass --no-sync-batch-norm when resuming`
  )
}

/** @throws InvalidParametersError if a job asks for the same bits in every run, but its result depends on timing */
export function checkDeterministic(spec: JobSpec): void {
  if (!spec.deterministic) return
  if (!strategyNamed(spec.strategy).synchronous) {
    throw new InvalidParametersError(
      `--deterministic requires a synchronous strategy, but the result of ${spec.strategy} depends on when updates arrive; ` +
        'remove the flag, or choose a strategy such as allreduce or local-sgd'
    )
  }
  if (hasBackups(spec)) {
    throw new InvalidParametersError(
      '--deterministic cannot be combined with --backup-workers, because a step uses the batches of the fastest trainers; choose one'
    )
  }
}
