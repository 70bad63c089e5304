import { REASONS } from '../../../../jobs/events/generation-cause.ts'
import { scaledByLoad } from '../../../../mesh/index.ts'
import { NativeBackend, type NativeObserver } from '../../../collectives/native/allreduce.ts'
import type { Announcements } from '../../network/ask-peers.ts'
import type { SessionInit } from '../../session/session.ts'
import type { DeviceGroups } from '../devices/device-groups.ts'
import type { Generation } from '../generations-core.ts'
import { agreeOnBuckets } from './buckets.ts'
import type { Exchange, ExchangeInit } from './exchange.ts'
import { openNodeWorker } from './node-worker.ts'
import { type Plan, planExchange, type StepPlan, spanningTrainers } from './plan-core.ts'
import { openOnDevices, openOnHosts } from './sums.ts'

/** How long to wait for the other ranks before reporting them unreachable. It grows with the group, because all connect to each other. */
const CONNECT_TIMEOUT_MS = 20_000
const CONNECT_TIMEOUT_PER_PEER_MS = 50

export interface SetupInit extends SessionInit {
  /** Whether other trainers on this host may read this trainer's memory. */
  sharesMemory: boolean
  chosenBuckets?: Announcements
  /** Without it, gradients are always exchanged on the host. */
  deviceGroups?: DeviceGroups
}

/** Opens the exchange of one generation. All ranks call {@link connect}, {@link prepare} and {@link open}, in that order. */
export class ExchangeSetup {
  /** The backends that have been created. The session must stop and close them. */
  readonly natives: NativeBackend[] = []
  readonly observer: NativeObserver
  readonly #init: SetupInit
  readonly #generation: Generation
  #onHosts: Exchange | undefined

  constructor(init: SetupInit, generation: Generation, exchangeStarted: () => void) {
    this.#init = init
    this.#generation = generation
    this.observer = {
      exchangeStarted,
      sentNatively: bytes => init.peers.addBytesSent(bytes),
      rdmaReturned: () => init.run.finished || init.coordinator.requestGeneration?.(REASONS.rdma),
      fault: (trainer, error) => init.coordinator.reportFault(error, trainer)
    }
  }

  /** Waits for channels to all other members. It reports those that it cannot reach, so that the coordinator can evict one side. */
  async connect(): Promise<void> {
    const { peers, coordinator } = this.#init
    const { whole, self, signal } = this.#generation
    const others = whole.members.filter(m => m.trainer !== self)
    const trainers = others.map(m => m.trainer)
    const timeoutMs = scaledByLoad(CONNECT_TIMEOUT_MS + CONNECT_TIMEOUT_PER_PEER_MS * others.length)
    peers.allow(trainers)
    for (;;) {
      try {
        await peers.connect(others, AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)]))
        break
      } catch {
        signal.throwIfAborted()
        coordinator.reportUnreachable(trainers.filter(trainer => peers.channel(trainer) === undefined))
      }
    }
  }

  /** Asks what the other ranks can do, completes the plan, and opens what does not depend on the starting state. */
  async prepare(steps: StepPlan): Promise<Plan> {
    const { run, chosenBuckets, deviceGroups } = this.#init
    const { record, rank, signal } = this.#generation
    const others = record.members.map(m => m.trainer).toSpliced(rank, 1)
    const deliversTensors = run.engine.script?.redeliver !== undefined
    const buckets = steps.allowsBuckets ? await agreeOnBuckets(run.engine.gradients, chosenBuckets, others, signal) : [0]
    const devices = (await deviceGroups?.reachAmong(spanningTrainers(steps.spec, this.#generation), signal)) ?? 'none'
    const plan = planExchange(steps, this.#generation, { ...run.sizes, buckets, deliversTensors, devices })
    if (plan.devices === 'none' || plan.workers !== undefined) this.#onHosts = await openOnHosts(this.#initFor(plan))
    return plan
  }

  /** Opens the rest. The engine's process may restart to reach the starting state, so the devices form their groups only after that. */
  async open(plan: Plan, isInRound: boolean): Promise<Exchange> {
    const init = this.#initFor(plan)
    const devices = plan.devices === 'none' ? undefined : this.#init.deviceGroups
    if (plan.workers !== undefined) return await openNodeWorker(init, this.#onHosts!, isInRound, devices)
    const grouping = init.run.finished ? undefined : await devices?.form(this.#generation, plan)
    return grouping === undefined ? (this.#onHosts ?? (await openOnHosts(init))) : await openOnDevices(init, grouping)
  }

  #initFor(plan: Plan): ExchangeInit {
    const { run, peers, clock, logger, sharesMemory: allowed } = this.#init
    const { record, rank, signal } = this.#generation
    const { observer, natives } = this
    const ranks = { generation: record.generation, members: record.members, rank, endpoint: peers.endpoint, packs: plan.packs }
    const createNative: ExchangeInit['createNative'] = changes => {
      natives.push(new NativeBackend({ ...ranks, array: run.arenas.gradients, allowed, clock, logger, signal, observer, ...changes }))
      return natives.at(-1)!
    }
    return { ...this.#init, generation: this.#generation, plan, observer, createNative }
  }
}
