// Refuses the options that would compute something else if the model is split over trainers.
import { InvalidParametersError } from '../../common/index.ts'
import { isPlugin } from '../names/plugins.ts'
import type { ResolvedSpec } from '../spec/spec.ts'
import { SPLIT_STRATEGIES, splitOf, usableTrainers } from '../spec/split.ts'

/** These need the norm or the shape of a whole tensor. */
const WHOLE_TENSOR_OPTIMIZERS = ['lars', 'lamb', 'muon']

/** @throws InvalidParametersError if the job has an option for large models that another of its options rules out */
export function checkSplit(spec: ResolvedSpec): void {
  const { shard, pipeline, cuts } = spec
  if (cuts !== undefined && pipeline === undefined) throw new InvalidParametersError('--cut needs --pipeline K, the number of stages')
  if (shard === undefined && pipeline === undefined) return
  const flag = shard !== undefined ? '--shard' : '--pipeline'
  if (shard !== undefined && pipeline !== undefined) {
    throw new InvalidParametersError('--shard cannot be combined with --pipeline; use --shard within a node, or --pipeline across nodes')
  }
  if (cuts !== undefined && cuts.length !== pipeline! - 1) {
    throw new InvalidParametersError(
      `--pipeline ${pipeline} needs one --cut for each stage after the first, but the job has ${cuts.length}`
    )
  }
  const conflict = conflictOf(spec)
  if (conflict !== undefined) throw new InvalidParametersError(`${flag} cannot be combined with ${conflict}`)
  const trainers = usableTrainers(spec)
  if (typeof trainers === 'object' && trainers.min > trainers.max) {
    const { count } = splitOf(spec)!
    throw new InvalidParametersError(
      `with ${flag} ${count}, each replica has ${count} trainers, so --trainers must allow a multiple of ${count}, such as ${trainers.min}`
    )
  }
}

function conflictOf(spec: ResolvedSpec): string | undefined {
  const { strategy, strategyOptions: options, optimizer } = spec
  if (!SPLIT_STRATEGIES.includes(strategy)) return `--strategy ${strategy}; choose one of ${SPLIT_STRATEGIES.join(', ')}`
  if (Number(options['backup-workers'] ?? 0) > 0) return '--backup-workers, because each part could leave out another replica; remove it'
  if (options['aggregate'] !== undefined) return '--aggregate, because each part could outvote another replica; remove it'
  if (Number(options['stages'] ?? 1) > 1) return '--stages, because a part sends its gradients after its backward pass; remove it'
  if (spec.exchange === 'device') return '--exchange device, because replicas sum on the devices only where --exchange auto does; remove it'
  if (spec.worker === 'node') return '--worker node, because a replica is already one worker; remove it'
  if (spec.balance) return '--balance, because all replicas get equal shares of a step; remove it'
  if (spec.syncBatchNorm) return '--sync-batch-norm; remove it'
  if (spec.resume?.endsWith('.solverstate')) return '--snapshot, which only a Caffe net can resume from; remove it'
  if (optimizer.groups !== undefined) return "the optimizer's groups; return a torch.optim optimizer from the model file's optimizer()"
  if (spec.shard !== undefined && (WHOLE_TENSOR_OPTIMIZERS.includes(optimizer.name) || isPlugin(optimizer.name))) {
    return `--optimizer ${optimizer.name}, which needs whole tensors; use --pipeline, or an optimizer such as adamw`
  }
  return undefined
}
