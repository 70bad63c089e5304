import { randomBytes } from 'node:crypto'
import { encode } from 'cborg'
import { z } from 'zod'
import { DRAINING } from '../../actors/index.ts'
import { time } from '../../common/text/index.ts'
import { isPytorchOnly, usable } from '../../mesh/index.ts'
import { Job, type JobSummary } from '../actors.ts'
import type { JobCompletion } from '../agent/completion.ts'
import type { AgentContext, LocalCoordinator, LocalJob } from '../agent/local-job.ts'
import { describeOutdated } from '../compatibility.ts'
import type { Share } from '../coordinator/state.ts'
import type { JobKind } from '../kind.ts'
import { originalNodeOf } from '../original.ts'
import { checkRecord, decodeOrUndefined, RECORD_FORMAT, RECORD_TTL_MS, type Scheduling, schedulingOf } from '../records.ts'
import { type CommonSpec, OTHER_PROGRAM } from '../types.ts'
import { recentUsage, type Usage } from './account-core.ts'
import { cycleFrom, type Readiness, readinessOf } from './after-core.ts'
import { wantedDevices } from './demand-core.ts'
import type { Drains } from './drains.ts'
import { REPORT_INTERVAL_MS } from './limits.ts'
import { namesOf } from './node-names.ts'
import { plan, serves } from './plan-core.ts'
import { priorityOf } from './rank-core.ts'
import { accountSchema, freshAccount, HOLDER_PREFIX, type Plan, type QueuedJob, type QueueSlot } from './types.ts'

/** The kind of the mesh records that publish each job's usage account to all nodes. */
const ACCOUNT_RECORD_KIND = 'job-account'
/** How often the inputs of the plan are compared with those of the last one. */
const CHECK_INTERVAL_MS = 100
/** Time slices, aging and deadlines change the plan without any input, so it is also recomputed after this long. */
export const PLAN_TTL_MS = 1000
/** The delay after a usage report has failed. */
const RETRY_DELAY_MS = 1000
/** An account lists at most this many ineligible devices, because all devices of a large mesh would not fit into a record. */
const MAX_INELIGIBLE = 512
/**
 * How long the plan still counts a device that a coordinator has released while its trainer exits. After that the trainer is assumed to
 * hang. Without this the mesh would briefly look smaller: the job for which the device was released would get nothing or preempt a third
 * job, and the job that released it would take a free device instead.
 */
const RELEASE_TIMEOUT_MS = 10_000

const usageRecordSchema = z.object({ n: z.number().int().nonnegative(), account: accountSchema })

export type JobQueueInit = AgentContext & { completion: JobCompletion; drains: Drains }

/** The state of the usage reports of one coordinator on this node. */
interface Reporting {
  /** A random id that distinguishes this activation of the coordinator from others. */
  activation: string
  at: number
  running: boolean
  /** The coordinator's `ran` in the last report that the account includes. */
  ran: number
}

interface View {
  at: number
  checkedAt: number
  inputs: unknown[]
  shares: Map<LocalJob, Share>
  plan: Plan
  slots: Map<string, QueueSlot>
  jobs: Map<string, QueuedJob>
  waits: Map<string, string>
}

/** Computes the allocation plan from this node's view of the mesh, and reports the device usage of the jobs that this node coordinates. */
export class JobQueue {
  readonly #init: JobQueueInit
  readonly #reporting = new WeakMap<LocalCoordinator, Reporting>()
  /** The slots that this node's coordinators have used within {@link RELEASE_TIMEOUT_MS}, with the time of the last use. */
  readonly #lastUsed = new Map<string, number>()
  #view: View | undefined

  constructor(init: JobQueueInit) {
    this.#init = init
  }

  /** Subscribes to the accounts of all jobs. Returns a function that unsubscribes. */
  start(): () => void {
    return this.#init.mesh.records.on(ACCOUNT_RECORD_KIND, record => this.#learn(record.key, record.payload))
  }

  /** Includes a new job in the plan, and loads its account, which may have arrived before the job's record. */
  discover(job: LocalJob): void {
    this.#view = undefined
    const record = this.#init.mesh.records.get(ACCOUNT_RECORD_KIND, job.record.job)
    if (record !== undefined) this.#learn(record.key, record.payload)
  }

  /** Returns every device of the mesh that could host a trainer, with its current holder. */
  slots(): QueueSlot[] {
    const { mesh } = this.#init
    // Local coordinators are ahead of the published leases: a slot is theirs once they request it, and no longer once they release it.
    const requested = new Map<string, string>()
    for (const job of this.#init.jobs.values()) for (const slot of job.coordinator?.usage.slots ?? []) requested.set(slot, job.record.job)
    const now = performance.now()
    for (const slot of requested.keys()) this.#lastUsed.set(slot, now)
    for (const [slot, at] of this.#lastUsed) if (now - at > RELEASE_TIMEOUT_MS) this.#lastUsed.delete(slot)
    const holderOf = (lease: string, slot: string) => {
      const job = lease.startsWith(HOLDER_PREFIX) ? lease.slice(HOLDER_PREFIX.length) : ''
      const coordinator = this.#init.jobs.get(job)?.coordinator
      // A coordinator that has just moved here does not yet know which trainers are running.
      return coordinator?.trainers === undefined || requested.get(slot) === job ? job : ''
    }
    return mesh.alive().flatMap(node => {
      const { devices = [], labels = {}, held = {}, features = [], storageFault } = mesh.capabilities(node) ?? {}
      const drain = this.#init.drains.get(node)
      if (labels[DRAINING] !== undefined) return []
      const hosts = namesOf(mesh, node)
      return usable(devices).map(({ id, providers, memory }): QueueSlot => {
        const name = `${node}/${id}`
        const holder = held[id]
        const job = holder === undefined ? requested.get(name) : holderOf(holder, name)
        return {
          name,
          node,
          device: id,
          labels: { device: id.slice(0, 3), ...labels },
          hosts,
          features,
          ...(memory !== undefined && { memory }),
          ...(isPytorchOnly({ providers }) && { pytorchOnly: true }),
          ...(job !== undefined && { holder: job }),
          ...(storageFault !== undefined && { unwritable: true }),
          ...(drain !== undefined && { drained: Date.now() < (drain.deadline ?? Number.POSITIVE_INFINITY) ? 'when saved' : 'now' }),
          ...(holder?.startsWith(HOLDER_PREFIX) === false && { aside: true }),
          ...(holder === OTHER_PROGRAM && { filled: true }),
          ...(holder?.startsWith(HOLDER_PREFIX) && job === '' && this.#lastUsed.has(name) && { releasing: true })
        }
      })
    })
  }

  /** Whether the plan gives a device of this node to some job. */
  isPlanned(device: string): boolean {
    const slot = `${this.#init.mesh.peer}/${device}`
    return [...this.#currentView().plan.jobs.values()].some(({ slots }) => slots.includes(slot))
  }

  /** Whether a job could use a device of this node, and would get more devices if actors held none. */
  isWanted(device: string): boolean {
    const { jobs, slots, plan: current } = this.#currentView()
    const own = slots.get(`${this.#init.mesh.peer}/${device}`)
    const suited = [...jobs.values()].filter(job => own !== undefined && serves(own, job))
    if (suited.length === 0) return false
    const freed = [...slots.values()].map(slot => (slot.aside && !slot.filled ? { ...slot, holder: undefined, aside: undefined } : slot))
    const possible = plan([...jobs.values()], freed, Date.now())
    return suited.some(({ job }) => (possible.jobs.get(job)?.slots.length ?? 0) > (current.jobs.get(job)?.slots.length ?? 0))
  }

  /** @see wantedDevices */
  wantedDevices(): number {
    const { jobs, slots } = this.#currentView()
    return wantedDevices([...jobs.values()], [...slots.values()])
  }

  /** Whether a job is to get a device of this node, or waits for more devices like them. */
  needsThisNode(): boolean {
    const { plan, jobs, slots } = this.#currentView()
    const own = [...slots.values()].filter(slot => slot.node === this.#init.mesh.peer && !slot.drained)
    const waiting = [...jobs.values()].filter(({ job, state }) => state === 'ready' && !plan.jobs.get(job)?.runnable)
    return own.some(slot => this.isPlanned(slot.device) || waiting.some(job => serves(slot, job)))
  }

  /** Returns a job's current allocation. It is the same object until the next plan. */
  share(job: LocalJob): Share {
    const view = this.#currentView()
    if (!view.shares.has(job)) view.shares.set(job, this.#shareIn(view, job))
    return view.shares.get(job)!
  }

  #shareIn({ plan, slots, jobs }: View, job: LocalJob): Share {
    const id = job.record.job
    const allocation = plan.jobs.get(id)
    const given = (allocation?.slots ?? []).flatMap(name => slots.get(name) ?? [])
    const fits = { ...job.scheduling, requires: job.record.requires }
    const wait = this.waits(job)
    return {
      slots: given.map(({ node, device, holder, memory }) => ({
        node,
        device,
        free: holder === undefined,
        ...(holder === id && { isOwn: true }),
        ...(memory && { memory })
      })),
      fit: [...slots.values()].filter(slot => serves(slot, fits) && (!slot.drained || slot.holder === id)).map(slot => slot.name),
      ...(wait === undefined ? {} : { waits: wait }),
      ...(jobs.get(id)?.account.begun && { begun: true })
    }
  }

  /** Returns the slots that the plan would give to a job that has not been submitted yet, and all slots of the mesh. */
  forecast(scheduling: Demand, requires: readonly string[] = []): { slots: QueueSlot[]; all: QueueSlot[] } {
    // A job may be refused for this answer, so it must count a node that has only just joined.
    const { slots, jobs } = this.#currentView({ maxAgeMs: 0 })
    const all = [...slots.values()]
    const submitted = Date.now()
    const home = originalNodeOf({ submitter: this.#init.mesh.peer, requires })
    const coming: QueuedJob = { ...scheduling, requires, home, job: '', submitted, account: freshAccount(submitted), state: 'ready' }
    const given = plan([...jobs.values(), coming], all, Date.now()).jobs.get('')?.slots ?? []
    return { slots: given.flatMap(name => slots.get(name) ?? []), all }
  }

  /** Returns a message that explains what a job is waiting for, or undefined if it is not waiting. */
  waits(job: LocalJob): string | undefined {
    const { plan, waits } = this.#currentView()
    const { job: id, requires = [] } = job.record
    const allocation = plan.jobs.get(id)
    if (waits.has(id) || allocation?.waits === undefined || allocation.runnable) return waits.get(id) ?? allocation?.waits
    const causes = [describeOutdated(this.#init.mesh, requires), this.describeClosed({ ...job.scheduling, requires })]
    return [allocation.waits, ...causes].filter(text => text !== undefined).join('; ')
  }

  /** Returns a clause that says which nodes could run a job but take no new ones, if there are any. */
  describeClosed(job: Pick<QueuedJob, 'where' | 'exclude' | 'requires'>): string | undefined {
    const { mesh } = this.#init
    const closed = [...this.#currentView().slots.values()].filter(slot => (slot.drained || slot.unwritable) && serves(slot, job))
    const [first] = closed
    if (first === undefined) return undefined
    const why = first.drained ? 'is drained' : `cannot write to its state folder: ${mesh.capabilities(first.node)?.storageFault}`
    const others = new Set(closed.map(slot => slot.node)).size - 1
    return `${mesh.hostName(first.node)} ${why}${others === 0 ? '' : ` (${others + 1} nodes take no jobs)`}`
  }

  /**
   * Skips a job that can never start, stops one that has reached its time limit, and reports its usage. The node that hosts its coordinator
   * calls this periodically.
   */
  maintain(job: LocalJob): void {
    if (job.result !== undefined || job.coordinator === undefined) return
    const readiness = this.#readiness(job)
    const begun = job.group !== undefined || job.coordinator.usage.begun
    if (readiness.state === 'never' && !begun) this.#init.completion.skip(job, readiness.reason)
    else this.#reportUsage(job, job.coordinator)
    this.#checkTimeLimit(job, job.coordinator)
  }

  #checkTimeLimit({ record, usage, stopping }: LocalJob, coordinator: LocalCoordinator): void {
    const { timeLimit } = record.spec
    if (timeLimit === undefined || stopping) return
    // The limit also holds while the job's actor cannot store reports.
    const unreported = coordinator.usage.ran - (this.#reporting.get(coordinator)?.ran ?? 0)
    if ((usage?.account.ran ?? 0) + unreported < timeLimit) return
    this.#init.completion.requestStop(record.job, '', `it reached its time limit of ${time(timeLimit)}`)
  }

  #currentView({ maxAgeMs = CHECK_INTERVAL_MS } = {}): View {
    const now = performance.now()
    const last = this.#view
    if (last !== undefined && now - last.checkedAt < maxAgeMs) return last
    const inputs = this.#inputs()
    if (last?.inputs.length === inputs.length && now - last.at < PLAN_TTL_MS && inputs.every((input, i) => input === last.inputs[i])) {
      last.checkedAt = now
      return last
    }
    const slots = this.slots()
    const waits = new Map<string, string>()
    const jobs: QueuedJob[] = []
    const owners = this.#owners()
    for (const job of this.#init.jobs.values()) {
      if (job.result !== undefined) continue
      const readiness = this.#readiness(job)
      if (readiness.state === 'blocked') waits.set(job.record.job, readiness.waits)
      jobs.push({ ...queued(job, readiness), owner: owners.get(job.record.owner), saving: job.saving })
    }
    this.#view = {
      at: now,
      checkedAt: now,
      inputs,
      shares: new Map(),
      plan: plan(jobs, slots, Date.now()),
      slots: new Map(slots.map(s => [s.name, s])),
      jobs: new Map(jobs.map(j => [j.job, j])),
      waits
    }
    return this.#view
  }

  /** Lists what the plan depends on. Each item is replaced, and not modified, when it changes. */
  #inputs(): unknown[] {
    const { mesh, drains, jobs } = this.#init
    const inputs: unknown[] = mesh.alive().flatMap(node => [node, mesh.capabilities(node), drains.get(node)])
    for (const job of jobs.values()) {
      if (job.result !== undefined) continue
      const { slots = [], refused = [], begun, turn } = job.coordinator?.usage ?? {}
      inputs.push(job, job.usage, job.group, job.stopping, job.saving, job.coordinator?.trainers === undefined)
      inputs.push(...slots, begun, ...refused, turn?.state, turn?.lengthMs)
    }
    return inputs
  }

  /** Returns each person's recent usage. */
  #owners(): Map<string | undefined, QueuedJob['owner']> {
    const owners = new Map<string | undefined, QueuedJob['owner']>()
    const now = Date.now()
    for (const { record, usage } of this.#init.jobs.values()) {
      const before = owners.get(record.owner)?.usage ?? 0
      owners.set(record.owner, { name: record.owner ?? '', usage: before + recentUsage(usage?.account ?? {}, now) })
    }
    return owners
  }

  #readiness(job: LocalJob): Readiness {
    const { after } = job.scheduling
    if (after.length === 0) return { state: 'ready' }
    const cycle = cycleFrom(job.record.job, id => this.#init.jobs.get(id)?.scheduling.after ?? [])
    if (cycle !== undefined) return { state: 'never', reason: `not started: jobs ${cycle.join(', ')} wait for one another` }
    return readinessOf(after, id => {
      const dependency = this.#init.jobs.get(id)
      return dependency === undefined ? undefined : (dependency.result?.state ?? 'running')
    })
  }

  /** Reports a job's usage to its actor if a report is due or the job's state in the queue has changed. */
  #reportUsage(job: LocalJob, coordinator: LocalCoordinator): void {
    const id = job.record.job
    const reporting = this.#reporting.get(coordinator) ?? {
      activation: randomBytes(6).toString('base64url'),
      at: Number.NEGATIVE_INFINITY,
      running: false,
      ran: 0
    }
    this.#reporting.set(coordinator, reporting)
    const now = performance.now()
    // A coordinator that has just moved here does not yet know which trainers are running. Its report would end the job's time slice.
    if (coordinator.trainers === undefined || reporting.running || now - reporting.at < RETRY_DELAY_MS / 4) return
    const { plan, jobs } = this.#currentView()
    const entry = jobs.get(id)
    const allocation = plan.jobs.get(id)
    if (entry === undefined || allocation === undefined) return
    const { slots, ineligible: allIneligible, refused: _, ...measured } = coordinator.usage
    const ineligible = allIneligible.slice(0, MAX_INELIGIBLE)
    const phase = slots.length > 0 ? 'running' : allocation.runnable ? 'waiting' : 'blocked'
    const known = job.usage?.account
    const changed =
      known === undefined ||
      known.phase !== phase ||
      (measured.begun && !known.begun) ||
      known.unfit.join() !== ineligible.join() ||
      known.turn?.state !== measured.turn?.state
    if (!changed && (phase !== 'running' || now - reporting.at < Math.min(REPORT_INTERVAL_MS, entry.slice / 4))) return
    reporting.running = true
    reporting.at = now
    const usage: Usage = {
      ...measured,
      crew: reporting.activation,
      devices: slots.length,
      phase,
      granted: priorityOf(entry, Date.now()),
      floor: plan.floor,
      unfit: ineligible
    }
    this.#init.runtime
      .at(Job, id)
      .call('report', usage, { deadline: 5000, idempotent: true })
      // A job may have ended while this node was down, so long ago that only its actor remembers.
      .then(summary => {
        // The end of another branch is settled through the job's records.
        if (summary.result !== undefined && job.standings.size > 0 && job.isOfRival(summary.result)) return
        if (summary.result !== undefined) return this.#init.completion.conclude(job, summary.result)
        reporting.ran = measured.ran
        coordinator.reportedMs = measured.counted
        return this.#publish(id, summary)
      })
      .catch(error => {
        reporting.at = performance.now() + RETRY_DELAY_MS
        this.#init.logger.debug(`cannot report the usage of job ${id}: ${(error as Error).message}`)
      })
      .finally(() => {
        reporting.running = false
      })
  }

  /** Publishes a job's account to all nodes. */
  #publish(job: string, { n, account }: JobSummary): void {
    this.#init.mesh.records.put(ACCOUNT_RECORD_KIND, job, encode({ format: RECORD_FORMAT, n, account }), { ttl: RECORD_TTL_MS })
  }

  #learn(id: string, payload: Uint8Array): void {
    const job = this.#init.jobs.get(id)
    if (job === undefined) return
    try {
      const usage = checkRecord('usage record', usageRecordSchema, decodeOrUndefined(payload))
      if (usage.n <= (job.usage?.n ?? -1)) return
      job.usage = usage
      this.#view = undefined
    } catch (error) {
      this.#init.logger.warn(`ignoring an update of job ${id}: ${(error as Error).message}`)
    }
  }
}

/** The devices that a job asks for. */
export type Demand = Scheduling & Pick<QueuedJob, 'nodes' | 'replica'>

/** Returns what a job of this kind asks of the queue. The minimum of a job with a split model is a number of whole replicas. */
export function demandOf(kind: JobKind, spec: CommonSpec, requires?: readonly string[]): Demand {
  const scheduling = schedulingOf(spec)
  const replica = kind.replicaLayout?.(spec, requires)
  const parts = replica?.parts ?? 1
  return { ...scheduling, min: Math.ceil(scheduling.min / parts) * parts, nodes: kind.nodeLayout?.(spec), replica }
}

/** Converts a job to the planner's input. */
function queued(job: LocalJob, readiness: Readiness): QueuedJob {
  const { job: id, submitted, requires } = job.record
  const account = job.usage?.account ?? freshAccount(submitted)
  const usage = job.coordinator?.usage
  const begun = account.begun || job.group !== undefined || usage?.begun === true
  // The account may be outdated. A job never gives up its work because of that, but it yields only when all nodes know that it may.
  const turn = usage?.turn === undefined || usage.turn.state === 'over' ? account.turn : usage.turn
  return {
    ...demandOf(job.kind, job.record.spec, requires),
    requires,
    home: originalNodeOf(job.record),
    firstSlot: job.outline.firstSlot,
    job: id,
    submitted,
    ineligible: (usage?.refused ?? account.unfit).concat(job.outline.barredSlot ?? []),
    account: { ...account, begun, turn },
    state: job.stopping ? 'ending' : readiness.state === 'ready' || begun ? 'ready' : 'blocked'
  }
}
