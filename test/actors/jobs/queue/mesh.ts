import { book, type Ledgered } from '../../../../actors/jobs/queue/account-core.ts'
import { DEFAULT_PRIORITY } from '../../../../actors/jobs/queue/limits.ts'
import { plan } from '../../../../actors/jobs/queue/plan-core.ts'
import { priorityOf } from '../../../../actors/jobs/queue/rank-core.ts'
import { freshAccount, type QueuedJob, type QueueSlot } from '../../../../actors/jobs/queue/types.ts'
import type { Rng } from '../../../../common/index.ts'

/** The milliseconds between two steps of the simulated queue. */
export const STEP = 1000
/** The number of steps between two usage reports. */
const BOOKING = 5

export function jobOf(job: string, overrides: Partial<QueuedJob> = {}): QueuedJob {
  const base = { job, priority: DEFAULT_PRIORITY, min: 1, max: 1, where: {}, submitted: 0, slice: 60_000, state: 'ready' as const }
  return { account: freshAccount(overrides.submitted ?? 0), ...base, ...overrides }
}

export function slotsOf(labels: Record<string, string>[], perNode = 1): QueueSlot[] {
  return labels.flatMap((label, n) =>
    Array.from({ length: perNode }, (_, d) => ({ name: `n${n}/cpu:${d}`, node: `n${n}`, device: `cpu:${d}`, labels: label }))
  )
}

/** Returns the same slot with a GPU as its device. */
export function gpuOf({ node, device, ...slot }: QueueSlot): QueueSlot {
  const gpu = device.replace('cpu', 'gpu')
  return { ...slot, node, device: gpu, name: `${node}/${gpu}` }
}

interface Running {
  queued: QueuedJob
  books: Ledgered
  counted: number
  held: Set<string>
  /** The device-milliseconds that the job needs to finish. */
  work: number
  waitingSince: number
}

interface View {
  jobs: QueuedJob[]
  slots: QueueSlot[]
}

/**
 * Each job's coordinator plans from a view that is up to `lag` steps old, and each slot has a lease table. Like `JobQueue` and the real
 * coordinator, it releases the slots that are not in its plan, and acquires the planned ones once all of them are free.
 */
export class QueueMesh {
  now = 1_000_000
  readonly slots: QueueSlot[]
  readonly jobs = new Map<string, Running>()
  readonly over: string[] = []
  readonly #random: Rng
  readonly #lag: number
  readonly #history: View[] = []

  constructor(slots: QueueSlot[], random: Rng, lag = 0) {
    this.slots = slots
    this.#random = random
    this.#lag = lag
  }

  submit(job: string, overrides: Partial<QueuedJob> = {}, work = Number.POSITIVE_INFINITY): void {
    const queued = jobOf(job, { ...overrides, submitted: this.now })
    const books = { account: queued.account, last: { crew: '', counted: 0 } }
    this.jobs.set(job, { queued, books, counted: 0, held: new Set(), work, waitingSince: this.now })
  }

  used(job: string): number {
    return this.jobs.get(job)?.counted ?? Number.NaN
  }

  step(): void {
    this.now += STEP
    this.#history.unshift(this.view())
    this.#history.length = Math.min(this.#history.length, this.#lag + 1)
    const turn = (this.now / STEP) % BOOKING === 0
    for (const running of [...this.jobs.values()]) this.#act(running, turn)
  }

  view(): View {
    const holders = new Map([...this.jobs].flatMap(([job, { held }]) => [...held].map(slot => [slot, job])))
    const jobs = [...this.jobs.values()].map(({ queued, books }) => ({ ...queued, account: books.account }))
    const slots = this.slots.map(slot => (holders.has(slot.name) ? { ...slot, holder: holders.get(slot.name)! } : slot))
    return { jobs, slots }
  }

  #act(running: Running, turn: boolean): void {
    const { queued, held } = running
    const { job } = queued
    running.counted += held.size * STEP
    running.work -= held.size * STEP
    if (running.work <= 0) {
      this.jobs.delete(job)
      this.over.push(job)
      return
    }
    const view = this.#history[this.#random.int(this.#history.length)]!
    const made = plan(view.jobs, view.slots, this.now)
    const allocation = made.jobs.get(job)
    if (allocation === undefined) return
    for (const slot of held) if (!allocation.slots.includes(slot)) held.delete(slot)
    const taken = new Set([...this.jobs.values()].flatMap(other => (other === running ? [] : [...other.held])))
    const free = allocation.slots.filter(slot => !taken.has(slot))
    if (held.size > 0 || free.length === allocation.slots.length) for (const slot of free) held.add(slot)
    const phase = !allocation.runnable ? 'blocked' : held.size > 0 ? 'running' : 'waiting'
    if (held.size > 0) running.waitingSince = this.now
    if (!turn && phase === running.books.account.phase) return
    const granted = priorityOf({ ...queued, account: running.books.account }, this.now)
    const usage = { crew: 'c', counted: running.counted, phase, granted, floor: made.floor, begun: held.size > 0, unfit: [] } as const
    running.books = book(running.books, { ...usage, unfit: [] }, this.now)
  }
}
