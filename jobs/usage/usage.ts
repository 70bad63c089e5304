import { encode } from 'cborg'
import { repeat } from '../../common/index.ts'
import { type AgentContext, type LocalJob, usageOf } from '../agent/local-job.ts'
import { checkRecord, decodeOrUndefined, RECORD_FORMAT } from '../records.ts'
import type { PersonUsage } from '../types.ts'
import { type EndedUsage, includedIn, jobsIn, NO_TOTALS, type Totals, totalsSchema, withJobs } from './totals-core.ts'

/** The key of a record is the id of the mesh in which the jobs ran. Other meshes than this one are those that were restored into it. */
const KIND = 'job-usage'
const TTL_MS = 10 * 365 * 86_400_000
const UPDATE_INTERVAL_MS = 30_000
/** A version that includes a job may still lose to a concurrent one, so a node remembers an ended job for this long. */
const REMEMBER_MS = 3_600_000

/** Keeps the device time of each person in replicated records (see totals-core.ts). */
export class UsageByPerson {
  readonly #init: Pick<AgentContext, 'mesh' | 'clock' | 'logger' | 'jobs'>
  /** The version with the most jobs that this node has seen, by mesh. */
  readonly #totals = new Map<string, Totals>()
  /** The jobs whose end this node has learned of recently, and when. They may have been deleted since. */
  readonly #recent = new Map<string, EndedUsage & { at: number }>()

  constructor(init: Pick<AgentContext, 'mesh' | 'clock' | 'logger' | 'jobs'>) {
    this.#init = init
  }

  /** Reads the records, and starts to add the jobs that end. Returns functions that end that. */
  start(): (() => void)[] {
    const { mesh, clock, logger } = this.#init
    for (const { key, payload } of mesh.records.list(KIND)) this.#learn(key, payload)
    const update = (): void => {
      try {
        this.#update()
      } catch (error) {
        logger.warn(`cannot record the device time of ended jobs: ${(error as Error).message}`)
      }
    }
    // The last update is when the node closes.
    return [mesh.records.on(KIND, ({ key, payload }) => this.#learn(key, payload)), repeat(clock, UPDATE_INTERVAL_MS, update), update]
  }

  /** Call it when a job has ended. */
  ended(job: LocalJob): void {
    this.#recent.set(job.record.job, { ...endedUsage(job), at: this.#init.clock.now() })
  }

  /** Returns each person's usage, the highest first. */
  people(): PersonUsage[] {
    const people = new Map<string, { jobs: number; deviceMs: number; devices: number }>()
    const add = (name: string, jobs: number, deviceMs: number, devices = 0): void => {
      const sum = people.get(name) ?? { jobs: 0, deviceMs: 0, devices: 0 }
      people.set(name, { jobs: sum.jobs + jobs, deviceMs: sum.deviceMs + deviceMs, devices: sum.devices + devices })
    }
    for (const totals of this.#totals.values()) for (const { name, jobs, deviceMs } of totals.people) add(name, jobs, deviceMs)
    for (const { owner, deviceMs } of this.#notIncluded()) add(owner, 1, deviceMs)
    for (const job of this.#init.jobs.values()) {
      if (job.result === undefined) add(job.record.owner ?? '', 1, usageOf(job).deviceMs, job.usage?.account.devices)
    }
    return [...people]
      .sort(([, a], [, b]) => b.deviceMs - a.deviceMs)
      .map(([owner, { jobs, deviceMs, devices }]) => ({ owner, jobs, devices, deviceSeconds: Math.round(deviceMs / 1000) }))
  }

  /** Returns the totals for a backup, by mesh. They include every ended job that this node knows. */
  backup(): Record<string, Totals> {
    this.#update()
    return Object.fromEntries(this.#totals)
  }

  /** Adds the totals of a backup. Those that this mesh already has in a later version stay as they are. */
  restore(saved: Record<string, Totals>): void {
    for (const [key, totals] of Object.entries(saved))
      if (jobsIn(totals) > jobsIn(this.#totals.get(key) ?? NO_TOTALS)) this.#put(key, totals)
  }

  #notIncluded(): EndedUsage[] {
    const ended = [...this.#init.jobs.values()].filter(job => job.result !== undefined).map(endedUsage)
    const isIncluded = includedIn([...this.#totals.values()])
    return [...new Map([...this.#recent.values(), ...ended].map(usage => [usage.job, usage])).values()].filter(usage => !isIncluded(usage))
  }

  #update(): void {
    const { mesh, clock } = this.#init
    const added = this.#notIncluded()
    for (const [job, { at }] of this.#recent) if (clock.now() - at > REMEMBER_MS) this.#recent.delete(job)
    if (added.length > 0) this.#put(mesh.name, withJobs(this.#totals.get(mesh.name) ?? NO_TOTALS, added))
    // A node that had not caught up may have written over a record, and the mesh drops the records of a node that leaves.
    for (const [key, totals] of this.#totals) {
      const record = mesh.records.get(KIND, key)
      if (record === undefined || jobsIn(decode(record.payload)) < jobsIn(totals)) this.#put(key, totals)
    }
  }

  #put(key: string, totals: Totals): void {
    this.#init.mesh.records.put(KIND, key, encode({ format: RECORD_FORMAT, ...totals }), { ttl: TTL_MS })
    this.#totals.set(key, totals)
  }

  #learn(key: string, payload: Uint8Array): void {
    try {
      const totals = decode(payload)
      if (jobsIn(totals) >= jobsIn(this.#totals.get(key) ?? NO_TOTALS)) this.#totals.set(key, totals)
    } catch (error) {
      this.#init.logger.warn(`ignoring a record of device time: ${(error as Error).message}`)
    }
  }
}

/** @throws MalformedError */
function decode(payload: Uint8Array): Totals {
  return checkRecord('record of device time', totalsSchema, decodeOrUndefined(payload))
}

function endedUsage(job: LocalJob): EndedUsage {
  return { job: job.record.job, owner: job.record.owner ?? '', deviceMs: usageOf(job).deviceMs, finished: job.result!.finished }
}
