import type { GroupMember, GroupRecord } from '../../../../jobs/records.ts'
import { NativeBackend, type NativeObserver } from '../../../collectives/native/allreduce.ts'
import { parseReductionOptions, sendsToAll } from '../../../collectives/reduction.ts'
import { arenaSizes } from '../../../collectives/runner.ts'
import { AUTO } from '../../../collectives/schedules.ts'
import { workersOf } from '../../../exchange/members.ts'
import type { ResolvedSpec } from '../../../spec/spec.ts'
import { type Group, type StrategyOptions, strategyNamed } from '../../../strategies/index.ts'
import type { SessionInit } from '../../session/session.ts'
import { StrategyExecutor } from '../../session/strategy-executor.ts'
import type { DeviceGroup } from '../devices/device-group.ts'
import type { DeviceGroups } from '../devices/device-groups.ts'
import type { Generation } from '../generations-core.ts'

type NodeWorkerInit = SessionInit & { sharesMemory: boolean }

/** Whether the strategy only sums the gradients of all trainers. It then needs no leaders, because it can sum each node's first. */
function isPlainSum({ strategy, strategyOptions }: ResolvedSpec): boolean {
  if (strategy !== 'allreduce') return false
  const reduction = parseReductionOptions(strategy, strategyOptions)
  return !sendsToAll(reduction) && reduction.power === 0
}

/** Returns the options of a synchronous job's strategy. With `--worker node`, a plain sum crosses the network once per node. */
export function strategyOptionsOf(spec: ResolvedSpec): StrategyOptions {
  // The order of a hierarchical sum depends on where the ranks are.
  const isHierarchical = spec.worker === 'node' && isPlainSum(spec) && !spec.deterministic
  return isHierarchical ? { algorithm: 'hierarchical', ...spec.strategyOptions } : spec.strategyOptions
}

/**
 * The trainers of one node in one generation of a synchronous job with `--worker node`. They sum their gradients in every step: on their
 * devices if they can, and otherwise with an allreduce of their own on the host. strategies/sync/node-workers.ts does the rest.
 */
export class NodeWorker {
  /** The ranks of each node. */
  readonly workers: number[][]
  /** The trainers of this node, in rank order. */
  readonly members: GroupMember[]
  readonly #init: NodeWorkerInit
  readonly #generation: Generation
  readonly #observer: NativeObserver
  #onDevices: DeviceGroup | undefined
  #onHost: StrategyExecutor | undefined
  #native: NativeBackend | undefined

  /** Returns undefined unless the job's strategy runs on one trainer of each node. */
  static of(init: NodeWorkerInit, generation: Generation, observer: NativeObserver): NodeWorker | undefined {
    const { spec } = init.run.job
    return spec.worker === 'node' && !isPlainSum(spec) ? new NodeWorker(init, generation, observer) : undefined
  }

  private constructor(init: NodeWorkerInit, generation: Generation, observer: NativeObserver) {
    const { members } = generation.record
    const workers = workersOf(members)
    this.#init = init
    this.#generation = generation
    this.#observer = observer
    this.workers = workers.map(worker => worker.map(member => members.indexOf(member)))
    this.members = workers.find(worker => worker.includes(members[generation.rank]))!
  }

  /** Whether the sum reaches the `gradients` arena. Otherwise it stays on the devices, or this trainer is the only one of its node. */
  get sumsOnHost(): boolean {
    return this.#onHost !== undefined
  }

  /** Chooses where to copy a missing state from. The optimizers of the nodes differ, and all trainers of a node need the same one. */
  donorAmong({ from }: GroupRecord['resume']): string | undefined {
    const mate = this.members.find(({ trainer }) => from.includes(trainer))
    return mate?.trainer ?? from[this.workers.findIndex(ranks => ranks.includes(this.#generation.rank)) % from.length]
  }

  /**
   * Sets up the sum together with the other trainers, once this one has the generation's starting state.
   *
   * @param deviceGroups - it is given if the generation tries to form groups
   * @param isInRound - whether the ranks continue an earlier generation's round, in which they may be at different steps
   */
  async begin(group: Group, deviceGroups: DeviceGroups | undefined, isInRound = false): Promise<void> {
    const { run, peers, clock, logger, sharesMemory: allowed } = this.#init
    const { signal } = this.#generation
    const { members } = this
    // All ranks must decide alike, although only some of their scripts may have stopped the job.
    const isOver = !isInRound && run.progress.epoch >= run.job.spec.epochs
    if (run.finished && !isOver) await deviceGroups?.leave()
    const grouping = isOver ? undefined : await deviceGroups?.form(this.#generation)
    if (members.length === 1) return
    if (grouping?.groups.find(ranks => ranks.includes(group.rank))?.length === members.length) {
      this.#onDevices = grouping.own
      return
    }
    // A group that lacks some trainers of the node is of no use.
    if (grouping?.own !== undefined) await deviceGroups!.leave()
    const { generation } = group
    const rank = members.findIndex(({ trainer }) => trainer === peers.self)
    const { gradients } = run.arenas
    const ranks = { generation, members, rank, endpoint: peers.endpoint, wireVersion: this.#generation.wire.version }
    this.#native = new NativeBackend({ ...ranks, array: gradients, allowed, clock, logger, signal, observer: this.#observer })
    await this.#native.negotiate({ algorithm: AUTO })
    const strategy = strategyNamed('allreduce')
    const state = strategy.create({})
    const own: Group = { ...group, members, rank }
    const none = new Float32Array(0)
    const landing = new Float32Array(arenaSizes(strategy, state, own, this.#native).landing)
    const arenas = { gradients, landing, parameters: none, optimizer: none, outgoing: none, state: none }
    const loop = { apply() {}, fault: (trainer: string, error: Error) => this.#observer.fault(trainer, error) }
    signal.throwIfAborted()
    this.#onHost = new StrategyExecutor(strategy, state, { ...this.#init, arenas, loop })
    this.#onHost.start(own, run.progress.step, this.#native)
  }

  /** Sums the gradients of a step, and their statistics in the arena. It returns false if the generation ends instead. */
  async sum(step: number): Promise<boolean> {
    const { record, signal } = this.#generation
    if (this.#onDevices !== undefined && !(await this.#onDevices.sum('allreduce'))) return false
    const exchange = this.#onHost?.exchange({ type: 'gradients', generation: record.generation, step, samples: 0, rate: 0 })
    // The only update is the request to apply the sum, which the job's own strategy decides on.
    for await (const updates of exchange ?? []) Array.from(updates)
    return !signal.aborted
  }

  /** Stops using the gradients when the generation has ended. */
  stop(): void {
    this.#onHost?.freeze()
    this.#native?.stop()
  }

  /** Closes its connections when the next generation begins. */
  close(): void {
    this.#native?.close()
  }
}
