// Decides how one generation of a synchronous job trains. All its ranks get the same plan, so no later code chooses a protocol by itself.
//
// steps/steps.ts carries out the plan's `commits`, steps/whole-model.ts its `isSplit`, exchange/node-worker.ts its `workers`, and
// exchange/sums.ts its `devices` and `onHosts`.
import { type GroupMember, type GroupRecord, replicaMembers } from '../../../../jobs/records.ts'
import { parseReductionOptions, sendsToAll } from '../../../collectives/reduction.ts'
import { workersOf } from '../../../exchange/members.ts'
import type { AllreduceSpec } from '../../../exchange/strategy.ts'
import { codecBetweenGroups, deviceExchangeConflictOf } from '../../../job/device-sums.ts'
import type { JobRecord } from '../../../job/records.ts'
import type { ResolvedSpec } from '../../../spec/spec.ts'
import { splitOf } from '../../../spec/split.ts'
import { type ExchangeStrategy, type Group, strategyNamed, withNodeWorkers } from '../../../strategies/index.ts'
import { allowsSumsByTensor } from '../../../strategies/sync/allreduce.ts'
import type { Generation } from '../generations-core.ts'

/** The part of a plan that is known before the members have connected. */
export interface StepPlan {
  spec: ResolvedSpec
  strategy: ExchangeStrategy<any>
  /** The state of the strategy's state machine. */
  state: unknown
  /** Whether each step is final, or only a round of local steps. When the group changes, an open round is undone unless it is kept. */
  commits: 'steps' | 'rounds' | 'kept rounds'
  /** Whether a commit waits for the other parts of the model. */
  isSplit: boolean
  /** How many ranks a step may leave out. If there are any, steps can be applied while a rank is still computing. */
  backups: number
  /** Whether all ranks take every step together. */
  isLockstep: boolean
  /** The ranks of each node, if they sum among themselves and are one worker of the strategy. */
  workers: number[][] | undefined
  /** Whether the hosts may sum buckets during the backward pass. With a codec between device groups, the buckets serve only those. */
  allowsBuckets: boolean
}

/** What all members of a generation can do. */
export interface Abilities extends Pick<Group, 'size' | 'tail' | 'optimizer'> {
  /** The offsets from which their engines deliver gradients. */
  buckets: number[]
  /** Whether their engines deliver single tensors, as scripts do. */
  deliversTensors: boolean
  /** How far a group of their devices may reach. Only on a trusted network does it leave a node. */
  devices: 'none' | 'node' | 'all'
}

export interface Plan extends StepPlan {
  /** What the strategy is told of the generation. */
  group: Group
  /** The widest device groups that the ranks try to form. If those fail, they try the narrower kind. */
  devices: Abilities['devices']
  /** What the hosts sum natively if no device group does: the array of gradients, its tensors, a round's update, or nothing. */
  onHosts: 'gradients' | 'tensors' | 'round' | 'channels'
  /** The strategy's first allreduce. It may be absent only with `channels`. */
  sum: AllreduceSpec | undefined
  /** Whether a native sum leaves out zeros and empty bits between hosts. */
  packs: boolean
}

/** @param earlierState - the strategy's state in the previous generation, which holds a codec's residual */
export function planSteps({ spec }: JobRecord, { members, algorithm }: GroupRecord, earlierState?: unknown): StepPlan {
  const named = strategyNamed(algorithm)
  const hasWorkers = spec.worker === 'node' && !isPlainSum(spec)
  const strategy: StepPlan['strategy'] = hasWorkers ? withNodeWorkers(named) : named
  // A plain sum needs no workers to cross the network once per node, but its order then depends on where the ranks are.
  const isHierarchical = spec.worker === 'node' && !hasWorkers && !spec.deterministic
  const state = earlierState ?? strategy.create({ ...(isHierarchical && { algorithm: 'hierarchical' }), ...spec.strategyOptions })
  const isSplit = splitOf(spec) !== undefined
  const commits = !named.rounds ? 'steps' : named.endsRounds && !isSplit ? 'kept rounds' : 'rounds'
  const backups = strategy.backups?.(state) ?? 0
  const workers = hasWorkers ? workersOf(members).map(worker => worker.map(member => members.indexOf(member))) : undefined
  const allowsBuckets = !isSplit && !hasWorkers && codecBetweenGroups(spec) === undefined
  return { spec, strategy, state, commits, isSplit, backups, isLockstep: commits === 'steps' && backups === 0, workers, allowsBuckets }
}

/** Completes the plan, once the members have connected. */
export function planExchange(steps: StepPlan, generation: Generation, { deliversTensors, devices: reach, ...layout }: Abilities): Plan {
  const { record, self, rank } = generation
  const { job, members, resume } = record
  const hasRounds = steps.commits !== 'steps'
  const encodes = deliversTensors && members.length > 1 && maySumByTensor(steps)
  const group: Group = { job, generation: record.generation, self, members, rank, ...layout, counts: hasRounds, encodes }
  const [sum, ...others] = steps.strategy.allreduces?.(steps.state, group, record.generation, hasRounds ? 0 : resume.step) ?? []
  const isPlainRound = hasRounds && sum?.range.arena === 'outgoing' && sum.range.offset === 0 && others.length === 0

  let onHosts: Plan['onHosts'] = 'channels'
  if (sum?.range.arena === 'gradients') onHosts = encodes ? 'tensors' : 'gradients'
  else if (isPlainRound && members.length > 1) onHosts = 'round'
  const devices = planDevices(steps, generation, reach)
  return { ...steps, group, devices, onHosts, sum, packs: steps.spec.scriptArgs !== undefined }
}

/** The holders of one shard have all its copies, so they must not restart together, as a group within a node may. */
function planDevices({ spec, isSplit }: StepPlan, generation: Generation, reach: Abilities['devices']): Plan['devices'] {
  const { members } = generation.record
  if (reach === 'none') return 'none'
  if (reach === 'all' && spanningTrainers(spec, generation).length > 0) return 'all'
  const nodes = withDeviceSums(spec, members).map(member => member.node)
  return !isSplit && new Set(nodes).size < nodes.length ? 'node' : 'none'
}

/** Returns the trainers that need a trusted network to form one device group of all ranks, or none if the job cannot have that group. */
export function spanningTrainers(spec: ResolvedSpec, { whole, record }: Generation): GroupMember[] {
  const split = splitOf(spec)?.split
  // The parts of a replica wait for each other before they form their groups, so all parts must get the same answer.
  const members = split === undefined ? record.members : replicaMembers(whole)
  const isUseful = split === undefined ? workersOf(members).length > 1 : split === 'shard' && record.members.length > 1
  // The devices' library cannot apply a codec.
  const isPossible = spec.strategy === 'allreduce' && codecBetweenGroups(spec) === undefined
  return isUseful && isPossible && withDeviceSums(spec, members).length === members.length ? members : []
}

/** Returns the members that the job lets sum on their devices. */
export function withDeviceSums(spec: ResolvedSpec, members: readonly GroupMember[]): GroupMember[] {
  if (spec.exchange === 'host' || deviceExchangeConflictOf(spec) !== undefined) return []
  return members.filter(({ slot }) => spec.exchange === 'device' || slot.includes('/gpu:'))
}

function maySumByTensor({ spec: { strategy, strategyOptions, deterministic }, isSplit, workers }: StepPlan): boolean {
  if (isSplit || workers !== undefined || strategy !== 'allreduce' || !allowsSumsByTensor(strategyOptions)) return false
  if (strategyOptions['algorithm'] !== 'hierarchical') return true
  // A deterministic job without a codec keeps the order of additions of a sum of the whole array.
  return !(deterministic && (strategyOptions['codec'] ?? 'none') === 'none')
}

/** Whether the strategy only sums the gradients of all trainers. */
function isPlainSum({ strategy, strategyOptions }: ResolvedSpec): boolean {
  const reduction = strategy === 'allreduce' && parseReductionOptions(strategy, strategyOptions)
  return reduction && !sendsToAll(reduction) && reduction.power === 0
}
