import { randomBytes } from 'node:crypto'
import { encode } from 'cborg'
import { z } from 'zod'
import type { Logger } from '../../../common/index.ts'
import { type Mesh, usable } from '../../../mesh/index.ts'
import { DRAINING, type Runtime } from '../../runtime/index.ts'
import { Job } from '../actors.ts'
import type { JobCoordinator } from '../job/coordinator.ts'
import type { Share } from '../job/coordinator-state.ts'
import type { Standing } from '../job/definition.ts'
import { checkRecord, type JobResult, RECORD_FORMAT, RECORD_TTL, trainersOf } from '../job/records.ts'
import type { Usage } from '../queue/account-core.ts'
import { cycleFrom, type Readiness, readinessOf } from '../queue/after-core.ts'
import { DEFAULT_PRIORITY, DEFAULT_SLICE } from '../queue/limits.ts'
import { plan, serves } from '../queue/plan-core.ts'
import { priorityOf } from '../queue/rank-core.ts'
import { accountSchema, freshAccount, type Plan, type QueuedJob, type QueueSlot } from '../queue/types.ts'
import type { JobSpec } from '../service-types.ts'
import { describeOutdated } from './compatibility.ts'
import { decodeOrUndefined, type LocalJob } from './local-job.ts'

/** Kind of the records that tell all nodes how jobs stand in the queue. */
const KIND = 'job-account'
/** A plan is made anew after so long, ms. */
const FRESH = 100
/** Between two bookings of a job that runs, ms; oftener where its turns are short. */
const BOOKING = 5000
/** After a booking that failed, ms. */
const RETRY = 1000
/** Devices that cannot serve a job, as its account names them: all of a large mesh would not fit a record. */
const MAX_UNFIT = 512
/**
 * So long the plan counts on a device that a crew has let go of, ms; then its trainer is taken to hang. Without it the mesh would look smaller for
 * a moment: whom it was given up for would get nothing or take another job's, and who gave it up would take a free one in its place.
 */
const RELEASE = 10_000
/** What a lease of a job's trainer names as its holder. */
const HOLDER = 'job '

const standingSchema = z.object({ n: z.number().int().nonnegative(), account: accountSchema })

/** The holder that a lease for a trainer of `job` names. */
export function holderOf(job: string): string {
  return HOLDER + job
}

export interface JobQueueInit {
  mesh: Mesh
  runtime: Runtime
  logger: Logger
  jobs(): Iterable<LocalJob>
  job(id: string): LocalJob | undefined
  /** A job that can never begin. */
  never(job: LocalJob, reason: string): void
  /** A job that ended while this node was away, and that the other nodes have forgotten. */
  over(job: LocalJob, result: JobResult): Promise<void>
}

/** Bookings of one crew of this node. */
interface Booking {
  /** Tells this crew from others. */
  crew: string
  at: number
  running: boolean
}

interface View {
  at: number
  plan: Plan
  slots: Map<string, QueueSlot>
  jobs: Map<string, QueuedJob>
  waits: Map<string, string>
}

/** The queue as this node sees it, and the bookings of the crews that it hosts. */
export class JobQueue {
  readonly #init: JobQueueInit
  readonly #bookings = new WeakMap<JobCoordinator, Booking>()
  readonly #off: () => void
  /** Slots that this node's crews have had within {@link RELEASE}, and when last. */
  readonly #had = new Map<string, number>()
  #view: View | undefined

  constructor(init: JobQueueInit) {
    this.#init = init
    this.#off = init.mesh.records.on(KIND, record => this.#learn(record.key, record.payload))
  }

  close(): void {
    this.#off()
  }

  /** Takes note of what was told of a job before it was known here. */
  discover(job: LocalJob): void {
    const record = this.#init.mesh.records.get(KIND, job.record.job)
    if (record !== undefined) this.#learn(record.key, record.payload)
  }

  /** Every device of the mesh that could host a trainer, and who holds it. */
  slots(): QueueSlot[] {
    const { mesh } = this.#init
    // What this node's crews have asked for and nobody told of yet; what they have let go of is not theirs although its lease still runs.
    const named = new Map<string, string>()
    for (const job of this.#init.jobs()) for (const slot of job.crew?.usage.slots ?? []) named.set(slot, job.record.job)
    const now = performance.now()
    for (const slot of named.keys()) this.#had.set(slot, now)
    for (const [slot, at] of this.#had) if (now - at > RELEASE) this.#had.delete(slot)
    const holderOf = (lease: string, slot: string) => {
      const job = lease.startsWith(HOLDER) ? lease.slice(HOLDER.length) : ''
      const crew = this.#init.job(job)?.crew
      // A crew that has just come here has yet to hear of the trainers that run.
      return crew?.trainers === undefined || named.get(slot) === job ? job : ''
    }
    return mesh.alive().flatMap(node => {
      const { devices = [], labels = {}, held = {}, features = [] } = mesh.capabilities(node) ?? {}
      if (labels[DRAINING] !== undefined) return []
      return usable(devices).map(({ id }) => {
        const name = `${node}/${id}`
        const holder = held[id]
        const job = holder === undefined ? named.get(name) : holderOf(holder, name)
        return {
          name,
          node,
          device: id,
          labels: { device: id.slice(0, 3), ...labels },
          features,
          ...(job !== undefined && { holder: job }),
          ...(holder?.startsWith(HOLDER) === false && { aside: true }),
          ...(holder?.startsWith(HOLDER) && job === '' && this.#had.has(name) && { releasing: true })
        }
      })
    })
  }

  /** What the plan gives to a job now. */
  share(job: LocalJob): Share {
    const { plan, slots, jobs } = this.#look()
    const id = job.record.job
    const allotment = plan.jobs.get(id)
    const given = (allotment?.slots ?? []).flatMap(name => slots.get(name) ?? [])
    const fits = { where: job.record.spec.where ?? {}, requires: job.record.requires, account: { unfit: [] } }
    const wait = this.waits(job)
    return {
      slots: given.map(({ node, device, holder }) => ({ node, device, free: holder === undefined })),
      fit: [...slots.values()].filter(slot => serves(slot, fits)).map(slot => slot.name),
      ...(wait === undefined ? {} : { waits: wait }),
      ...(jobs.get(id)?.account.begun && { begun: true })
    }
  }

  /** What the plan would give to a job that is not in the queue yet. */
  forecast(spec: JobSpec, requires: readonly string[] = []): { slots: QueueSlot[]; all: QueueSlot[] } {
    const { slots, jobs } = this.#look()
    const all = [...slots.values()]
    const coming: QueuedJob = {
      ...asked(spec),
      requires,
      job: '',
      submitted: Date.now(),
      account: freshAccount(Date.now()),
      state: 'ready'
    }
    const given = plan([...jobs.values(), coming], all, Date.now()).jobs.get('')?.slots ?? []
    return { slots: given.flatMap(name => slots.get(name) ?? []), all }
  }

  /** How a job stands in the queue, for people. */
  waits(job: LocalJob): string | undefined {
    const { plan, waits } = this.#look()
    const { job: id, requires = [] } = job.record
    const allotment = plan.jobs.get(id)
    const outdated = allotment?.waits !== undefined && !allotment.runnable ? describeOutdated(this.#init.mesh, requires) : undefined
    return waits.get(id) ?? (outdated === undefined ? allotment?.waits : `${allotment?.waits}; ${outdated}`)
  }

  /** Sees to a job whose crew this node hosts: whether it can still begin, and that what it uses is booked. */
  tend(job: LocalJob): void {
    if (job.result !== undefined || job.crew === undefined) return
    const readiness = this.#readiness(job)
    const begun = job.group !== undefined || job.crew.usage.begun
    if (readiness.state === 'never' && !begun) this.#init.never(job, readiness.reason)
    else this.#book(job, job.crew)
  }

  #look(): View {
    const now = performance.now()
    if (this.#view !== undefined && now - this.#view.at < FRESH) return this.#view
    const slots = this.slots()
    const waits = new Map<string, string>()
    const jobs: QueuedJob[] = []
    for (const job of this.#init.jobs()) {
      if (job.result !== undefined) continue
      const readiness = this.#readiness(job)
      if (readiness.state === 'blocked') waits.set(job.record.job, readiness.waits)
      jobs.push(queued(job, readiness))
    }
    this.#view = {
      at: now,
      plan: plan(jobs, slots, Date.now()),
      slots: new Map(slots.map(s => [s.name, s])),
      jobs: new Map(jobs.map(j => [j.job, j])),
      waits
    }
    return this.#view
  }

  #readiness(job: LocalJob): Readiness {
    const { after = [] } = job.record.spec
    if (after.length === 0) return { state: 'ready' }
    const round = cycleFrom(job.record.job, id => this.#init.job(id)?.record.spec.after ?? [])
    if (round !== undefined) return { state: 'never', reason: `not begun: jobs ${round.join(', ')} wait for one another` }
    return readinessOf(after, id => {
      const before = this.#init.job(id)
      return before === undefined ? undefined : (before.result?.state ?? 'running')
    })
  }

  /** Tells the job's actor what the job has used, when it is time or something has changed. */
  #book(job: LocalJob, crew: JobCoordinator): void {
    const id = job.record.job
    const booking = this.#bookings.get(crew) ?? { crew: randomBytes(6).toString('base64url'), at: Number.NEGATIVE_INFINITY, running: false }
    this.#bookings.set(crew, booking)
    const now = performance.now()
    // One that has just come here has yet to hear of the trainers that run: the job would lose its turn.
    if (crew.trainers === undefined || booking.running || now - booking.at < RETRY / 4) return
    const { plan, jobs } = this.#look()
    const entry = jobs.get(id)
    const allotment = plan.jobs.get(id)
    if (entry === undefined || allotment === undefined) return
    const { slots, counted, begun, ...refused } = crew.usage
    const unfit = refused.unfit.slice(0, MAX_UNFIT)
    const phase = slots.length > 0 ? 'running' : allotment.runnable ? 'waiting' : 'blocked'
    const known = job.standing?.account
    const changed = known === undefined || known.phase !== phase || (begun && !known.begun) || known.unfit.join() !== unfit.join()
    if (!changed && (phase !== 'running' || now - booking.at < Math.min(BOOKING, entry.slice / 4))) return
    booking.running = true
    booking.at = now
    const usage: Usage = { crew: booking.crew, counted, phase, granted: priorityOf(entry, Date.now()), floor: plan.floor, begun, unfit }
    this.#init.runtime
      .at(Job, id)
      .call('report', usage, { deadline: 5000, idempotent: true })
      .then(standing => (standing.result === undefined ? this.#tell(id, standing) : this.#init.over(job, standing.result)))
      .catch(error => {
        booking.at = performance.now() + RETRY
        this.#init.logger.debug(`what job ${id} uses could not be booked now: ${(error as Error).message}`)
      })
      .finally(() => {
        booking.running = false
      })
  }

  /** Lets all nodes know how a job stands. */
  #tell(job: string, { n, account }: Standing): void {
    this.#init.mesh.records.put(KIND, job, encode({ format: RECORD_FORMAT, n, account }), { ttl: RECORD_TTL })
  }

  #learn(id: string, payload: Uint8Array): void {
    const job = this.#init.job(id)
    if (job === undefined) return
    try {
      const standing = checkRecord('usage record', standingSchema, decodeOrUndefined(payload))
      if (standing.n <= (job.standing?.n ?? -1)) return
      job.standing = standing
      this.#view = undefined
    } catch (error) {
      this.#init.logger.warn(`ignoring an update of job ${id}: ${(error as Error).message}`)
    }
  }
}

/** A job as the plan takes it. */
function queued(job: LocalJob, readiness: Readiness): QueuedJob {
  const { job: id, spec, submitted, requires } = job.record
  const account = job.standing?.account ?? freshAccount(submitted)
  const usage = job.crew?.usage
  const begun = account.begun || job.group !== undefined || usage?.begun === true
  return {
    ...asked(spec),
    requires,
    job: id,
    submitted,
    account: { ...account, begun, unfit: usage?.refused ?? account.unfit },
    state: job.stopping ? 'ending' : readiness.state === 'ready' || begun ? 'ready' : 'blocked'
  }
}

/** What a job asks of the queue. */
function asked(spec: JobSpec): Pick<QueuedJob, 'min' | 'max' | 'priority' | 'where' | 'slice'> {
  const { priority = DEFAULT_PRIORITY, slice = DEFAULT_SLICE, where = {} } = spec
  return { ...trainersOf(spec), priority, slice, where }
}
