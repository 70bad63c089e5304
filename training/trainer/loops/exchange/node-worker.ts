import { arenaSizes } from '../../../collectives/runner.ts'
import { AUTO } from '../../../collectives/schedules.ts'
import { type Group, strategyNamed } from '../../../strategies/index.ts'
import { StrategyExecutor } from '../../session/strategy-executor.ts'
import type { DeviceGroups } from '../devices/device-groups.ts'
import type { Generation } from '../generations-core.ts'
import type { Exchange, ExchangeInit } from './exchange.ts'
import type { StepPlan } from './plan-core.ts'

/** Returns the trainers that are one worker with this one, in rank order. */
export function workerMembers({ workers }: StepPlan, { record, rank }: Generation) {
  return (workers?.find(ranks => ranks.includes(rank)) ?? [rank]).map(other => record.members[other]!)
}

/** Chooses where to copy a missing state from. The optimizers of the nodes differ, and all trainers of a node need the same one. */
export function donorOfWorker(plan: StepPlan, generation: Generation): string | undefined {
  if (plan.workers === undefined) return undefined
  const { from } = generation.record.resume
  const mate = workerMembers(plan, generation).find(({ trainer }) => from.includes(trainer))
  return mate?.trainer ?? from[plan.workers.findIndex(ranks => ranks.includes(generation.rank)) % from.length]
}

/**
 * Opens the exchange of `--worker node`. The trainers of a node sum their gradients in every step: on their devices if they can, and
 * otherwise with an allreduce of their own on the host. strategies/sync/node-workers.ts does the rest, through the exchange `between` nodes.
 *
 * @param isInRound - whether the ranks continue an earlier generation's round, in which they may be at different steps
 * @param devices - it is given if the plan has device groups
 */
export async function openNodeWorker(init: ExchangeInit, between: Exchange, isInRound: boolean, devices?: DeviceGroups): Promise<Exchange> {
  const { run, plan, generation } = init
  const members = workerMembers(plan, generation)
  const hasRounds = plan.commits !== 'steps'
  const passOptions: Exchange['passOptions'] = ({ ofNode }) => ({ isShare: true, ...(hasRounds && { summedPositions: ofNode }) })
  const common = { ...between, leavesGradients: hasRounds, passOptions }
  // All ranks must decide alike, although only some of their scripts may have stopped the job.
  const isOver = !isInRound && run.progress.epoch >= run.job.spec.epochs
  if (run.finished && !isOver) await devices?.leave()
  const { groups = [], own } = (isOver ? undefined : await devices?.form(generation, plan)) ?? {}
  if (members.length === 1) return { ...common, sumWithinWorker: async () => true }
  const isWholeNode = groups.find(ranks => ranks.includes(generation.rank))?.length === members.length
  if (isWholeNode) return { ...common, sumWithinWorker: () => own!.sum('allreduce') }
  // A group that lacks some trainers of the node is of no use.
  if (own !== undefined) await devices!.leave()
  const rank = members.findIndex(({ trainer }) => trainer === generation.self)
  return { ...common, leavesGradients: false, sumWithinWorker: await openSumOnHost(init, { ...plan.group, members, rank }) }
}

async function openSumOnHost(init: ExchangeInit, node: Group): Promise<(step: number) => Promise<boolean>> {
  const { run, observer, generation } = init
  const native = init.createNative({ members: node.members as Generation['record']['members'], rank: node.rank, packs: false })
  await native.negotiate({ algorithm: AUTO })
  const strategy = strategyNamed('allreduce')
  const state = strategy.create({})
  const none = new Float32Array(0)
  const landing = new Float32Array(arenaSizes(strategy, state, node, native).landing)
  const arenas = { gradients: run.arenas.gradients, landing, parameters: none, optimizer: none, outgoing: none, state: none }
  generation.signal.throwIfAborted()
  const executor = new StrategyExecutor(strategy, state, { ...init, arenas, loop: { apply() {}, fault: observer.fault } })
  generation.signal.addEventListener('abort', () => executor.freeze())
  executor.start(node, run.progress.step, native)
  return async step => {
    const exchange = executor.exchange({ type: 'gradients', generation: node.generation, step, samples: 0, rate: 0 })
    // The only update is the request to apply the sum, which the job's own strategy decides on.
    for await (const updates of exchange) Array.from(updates)
    return !generation.signal.aborted
  }
}
