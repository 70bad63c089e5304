import type { Rng } from '../../../common/index.ts'
import { book, type Ledgered, recentUsage } from '../../../jobs/queue/account-core.ts'
import { DEFAULT_PRIORITY } from '../../../jobs/queue/limits.ts'
import { plan } from '../../../jobs/queue/plan-core.ts'
import { priorityOf } from '../../../jobs/queue/rank-core.ts'
import { freshAccount, type QueuedJob, type QueueSlot } from '../../../jobs/queue/types.ts'
import { type Behaviour, Program } from './program.ts'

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
  /** Without it, the job starts, saves and stops in no time, and the plan ignores its turns. */
  program?: Program | undefined
  /** The longest stretch of work that the job has lost. */
  longestLossMs: number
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

  submit(job: string, overrides: Partial<QueuedJob> = {}, work = Number.POSITIVE_INFINITY, behaviour?: Behaviour): Running {
    const queued = jobOf(job, { saving: behaviour?.saving, ...overrides, submitted: this.now })
    const books = { account: queued.account, last: { crew: '', counted: 0 } }
    const running = {
      queued,
      books,
      counted: 0,
      held: new Set<string>(),
      work,
      program: behaviour && new Program(behaviour),
      longestLossMs: 0
    }
    this.jobs.set(job, running)
    return running
  }

  /** Steps until the time has passed or no job is left. */
  run(ms: number): void {
    for (let elapsed = 0; elapsed < ms && this.jobs.size > 0; elapsed += STEP) this.step()
  }

  waits(job: string): string | undefined {
    const { jobs, slots } = this.view()
    return plan(jobs, slots, this.now).jobs.get(job)?.waits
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

  #act(running: Running, isDue: boolean): void {
    const { queued, held, program } = running
    const { job } = queued
    const [devices, lost] = [held.size, program?.lost ?? 0]
    running.counted += devices * STEP
    if (devices > 0 && program?.run(STEP, devices)) held.clear()
    if ((program?.done ?? running.counted) >= running.work) {
      this.jobs.delete(job)
      this.over.push(job)
      return
    }
    const view = this.#viewOf(running)
    const made = plan(view.jobs, view.slots, this.now)
    const allocation = made.jobs.get(job)
    if (allocation === undefined) return
    if (held.size > 0 && allocation.slots.length === 0) program?.stop()
    if (!program?.isStopping) this.#follow(running, allocation.slots)
    if (devices > 0) running.longestLossMs = Math.max(running.longestLossMs, ((program?.lost ?? 0) - lost) / devices)
    const phase = held.size > 0 ? 'running' : allocation.runnable ? 'waiting' : 'blocked'
    const { account } = running.books
    if (!isDue && phase === account.phase && program?.turn?.state === account.turn?.state) return
    const granted = priorityOf({ ...queued, account: running.books.account }, this.now)
    const usage = { crew: 'c', counted: running.counted, phase, granted, floor: made.floor, begun: held.size > 0, unfit: [] } as const
    const measured = program && { ran: program.ranMs, turn: program.turn, stopMs: program.stopMs }
    running.books = book(running.books, { ...usage, ...measured, unfit: [] }, this.now)
  }

  /** Returns a view that may be outdated, except in what a coordinator with turns knows of its own job. */
  #viewOf({ queued, held, program }: Running): View {
    const view = this.#history[this.#random.int(this.#history.length)]!
    if (program === undefined) return view
    const { turn } = program
    const jobs = view.jobs.map(job =>
      job.job !== queued.job || turn === undefined || turn.state === 'over' ? job : { ...job, account: { ...job.account, turn } }
    )
    const slots = view.slots.map(({ holder, ...slot }) =>
      held.has(slot.name) ? { ...slot, holder: queued.job } : holder === queued.job || holder === undefined ? slot : { ...slot, holder }
    )
    return { jobs, slots }
  }

  /** Releases and acquires slots. A script restarts when they change. */
  #follow(running: Running, planned: readonly string[]): void {
    const { queued, held, program } = running
    const before = [...held].sort().join()
    const taken = new Set([...this.jobs.values()].flatMap(other => (other === running ? [] : [...other.held])))
    const free = planned.filter(slot => !taken.has(slot))
    // The real coordinator keeps a job's last trainers until others have taken over.
    if (program !== undefined && held.size > 0 && free.length === 0) return
    for (const slot of held) if (!planned.includes(slot)) held.delete(slot)
    if (held.size > 0 || (before !== '' && program !== undefined) || free.length === planned.length) for (const slot of free) held.add(slot)
    if (queued.nodes !== undefined && before !== '' && before !== [...held].sort().join()) program?.restart()
  }
}

export const ownerOf = (job: string): string => job.split('-')[0]

/** A job belongs to the person with whose name it begins. As in `JobQueue`, ended jobs count for a person's usage. */
export class SharedMesh extends QueueMesh {
  readonly #accounts = new Map<string, QueuedJob['account']>()

  override view() {
    const { jobs, slots } = super.view()
    for (const { job, account } of jobs) this.#accounts.set(job, account)
    const usage = new Map<string, number>()
    for (const [job, account] of this.#accounts) usage.set(ownerOf(job), (usage.get(ownerOf(job)) ?? 0) + recentUsage(account, this.now))
    return { jobs: jobs.map(job => ({ ...job, owner: { name: ownerOf(job.job), usage: usage.get(ownerOf(job.job))! } })), slots }
  }
}
