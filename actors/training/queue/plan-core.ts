import { rendezvousOrder } from '../../../common/index.ts'
import { before, floorOf, ranked } from './rank-core.ts'
import type { Plan, QueuedJob, QueueSlot } from './types.ts'

/** A job while the plan is made. */
interface Claim {
  job: QueuedJob
  priority: number
  /** Slots that could serve it, the ones it holds first. */
  order: string[]
  /** Place in `order` before which no slot is free any more. */
  next: number
  /** Slots that it holds now. */
  held: number
  got: string[]
}

/** The slots while the plan is made. */
interface Board {
  /** Slots that no claim has. */
  free: Set<string>
  /** Slots kept for jobs that wait for more. */
  kept: Set<string>
  claims: Map<string, Claim>
}

/**
 * Which job should use which slots: a pure function of what all nodes are told, so that equal views give equal plans and no node keeps
 * the queue. No slot is given twice. Where views differ for a moment, a job takes only slots that are free, and their owner's ledger
 * admits or refuses.
 *
 * First each job in its rank gets what it needs, or nothing: a job beyond its turn gives way to one that has used less (it is then
 * ended by a checkpoint and goes on later). What is left goes out one by one, to higher priorities first and then to whoever has the
 * fewest. A job that has waited a turn for more than is free has the slots that come free kept for it. Where GPUs are enough for a job it
 * has no CPU besides.
 */
export function plan(jobs: readonly QueuedJob[], slots: readonly QueueSlot[], now: number): Plan {
  const out: Plan = { jobs: new Map(), floor: floorOf(jobs) }
  const states = new Map(jobs.map(j => [j.job, j.state]))
  // What anything else holds, or a job that ends, is nobody's to give before it is free.
  const usable = ({ holder, releasing }: QueueSlot) =>
    holder === undefined || releasing === true || (states.has(holder) && states.get(holder) !== 'ending')
  for (const { job, state } of jobs) {
    if (state === 'ready') continue
    const held = state === 'ending' ? slots.filter(s => s.holder === job).map(s => s.name) : []
    out.jobs.set(job, { slots: held, runnable: state === 'ending' })
  }
  const board: Board = { free: new Set(slots.filter(usable).map(s => s.name)), kept: new Set(), claims: new Map() }
  const claims: Claim[] = []
  const ready = jobs.filter(j => j.state === 'ready')
  for (const { job, priority } of ranked(ready, out.floor, now)) {
    const could = slotsFor(job, slots)
    const open = could.filter(usable)
    // What has trained goes on with what the mesh has left of the devices that it needs.
    const need = job.account.begun ? Math.max(1, Math.min(job.min, open.length)) : job.min
    const runnable = could.length >= need
    const claim = open.length >= need ? claimOf(job, priority, open) : undefined
    if (claim !== undefined && fill(claim, need, board, claims)) {
      claims.push(claim)
      out.jobs.set(job.job, { slots: claim.got, runnable })
    } else {
      // A slot that keeps being given to smaller jobs would never come to one that needs many.
      if (runnable && now - job.account.since >= job.slice) for (const { name } of could) board.kept.add(name)
      out.jobs.set(job.job, { slots: [], runnable, waits: runnable ? waitsFor(job, need, could) : lacks(job, could.length) })
    }
  }
  spread(claims, board)
  stay(claims, board)
  return out
}

/**
 * The slots that a job may have. Where the mesh has GPUs enough for it these alone, whoever has them now: a CPU beside them would set the pace
 * of all, and who took what is free would change places as others come and go.
 */
function slotsFor(job: QueuedJob, slots: readonly QueueSlot[]): QueueSlot[] {
  const all = slots.filter(slot => serves(slot, job))
  const gpus = all.filter(slot => isGpu(slot) && slot.aside !== true)
  return gpus.length >= job.min ? gpus : all
}

function isGpu({ device }: QueueSlot): boolean {
  return device.startsWith('gpu:')
}

/** Gives a claim what it needs, or leaves all as it was. */
function fill(claim: Claim, need: number, board: Board, claims: readonly Claim[]): boolean {
  const goal = Math.min(claim.job.min, claim.order.length)
  while (claim.got.length < goal && place(claim, board, new Set())) {}
  if (claim.got.length >= need) return true
  for (const slot of claim.got.splice(0)) {
    board.claims.delete(slot)
    board.free.add(slot)
  }
  for (const other of claims) other.next = 0
  return false
}

/** One more slot for a claim, if need be by moving another claim to a slot that serves it as well (Kuhn's augmenting paths). */
function place(claim: Claim, board: Board, seen: Set<string>): boolean {
  if (take(claim, board, false)) return true
  for (const slot of claim.order) {
    const other = board.claims.get(slot)
    if (other === undefined || other === claim || seen.has(slot)) continue
    seen.add(slot)
    if (!place(other, board, seen)) continue
    other.got.splice(other.got.indexOf(slot), 1)
    give(claim, slot, board)
    return true
  }
  return false
}

/** Takes the claim's next free slot. @returns whether there was one */
function take(claim: Claim, board: Board, kept: boolean): boolean {
  const barred = !kept && claim.job.account.phase !== 'running' ? board.kept : undefined
  for (; claim.next < claim.order.length; claim.next++) {
    const slot = claim.order[claim.next]!
    if (!board.free.has(slot) || barred?.has(slot)) continue
    board.free.delete(slot)
    give(claim, slot, board)
    return true
  }
  return false
}

function give(claim: Claim, slot: string, board: Board): void {
  claim.got.push(slot)
  board.claims.set(slot, claim)
}

/** Hands out what is left, one slot at a time. */
function spread(claims: readonly Claim[], board: Board): void {
  for (const claim of claims) claim.next = 0
  let open = claims.filter(c => c.got.length < c.job.max)
  while (open.length > 0 && board.free.size > 0) {
    let best = open[0]!
    for (const claim of open) if (compare(claim, best) < 0) best = claim
    if (!take(best, board, true) || best.got.length >= best.job.max) open = open.filter(c => c !== best)
  }
}

/** A job that would lose a slot and get another keeps its own, where the two can be swapped: each move costs a start and a generation. */
function stay(claims: readonly Claim[], board: Board): void {
  for (const claim of claims) {
    const held = new Set(claim.order.slice(0, claim.held))
    for (const own of held) {
      const other = board.claims.get(own)
      if (other === undefined || other === claim) continue
      const instead = claim.got.find(slot => !held.has(slot) && other.order.includes(slot))
      if (instead === undefined) continue
      claim.got[claim.got.indexOf(instead)] = own
      other.got[other.got.indexOf(own)] = instead
      board.claims.set(own, claim).set(instead, other)
    }
  }
}

/** Who gets the next slot: the higher priority, who has fewer, who has used less. An odd one changes hands once a turn. */
function compare(a: Claim, b: Claim): number {
  const used = ({ job, held, got }: Claim) => job.account.tag - (held > got.length ? job.slice : 0)
  return b.priority - a.priority || a.got.length - b.got.length || used(a) - used(b) || before(a.job, b.job)
}

/** Slots it holds come first, then free ones, then those that are about to be, then those that others are to give back; each by rendezvous. */
function claimOf(job: QueuedJob, priority: number, open: readonly QueueSlot[]): Claim {
  const holders = new Map(open.map(s => [s.name, s.holder]))
  const grade = (slot: string) => {
    const holder = holders.get(slot)
    return holder === job.job ? 0 : holder === undefined ? 1 : holder === '' ? 2 : 3
  }
  const order = rendezvousOrder(`${job.job}/slots`, holders.keys()).sort((a, b) => grade(a) - grade(b))
  return { job, priority, order, next: 0, held: open.filter(s => s.holder === job.job).length, got: [] }
}

/** Whether a slot could hold a trainer of the job. */
export function serves(slot: QueueSlot, job: Pick<QueuedJob, 'where' | 'requires'> & { account: { unfit: string[] } }): boolean {
  const { where, requires = [], account } = job
  if (!requires.every(feature => slot.features?.includes(feature))) return false
  return Object.entries(where).every(([key, value]) => slot.labels[key] === value) && !account.unfit.includes(slot.name)
}

function lacks(job: QueuedJob, there: number): string {
  return `waits for ${devices(job.min, job)}: this mesh has ${there} that could serve it`
}

function waitsFor(job: QueuedJob, need: number, could: readonly QueueSlot[]): string {
  const held = could.map(slot => slot.holder).filter(holder => holder !== undefined && holder !== '' && holder !== job.job)
  const holders = [...new Set(held)].sort()
  const whom = holders.length === 0 ? '' : `, held by ${holders.length === 1 ? 'job' : 'jobs'} ${holders.slice(0, 3).join(', ')}`
  return `waits for its share: ${devices(need, job)} of ${could.length}${whom}${holders.length > 3 ? ' and others' : ''}`
}

function devices(count: number, { where }: QueuedJob): string {
  const labels = Object.entries(where).map(([key, value]) => `${key}=${value}`)
  return `${count} ${count === 1 ? 'device' : 'devices'}${labels.length === 0 ? '' : ` with ${labels.join(', ')}`}`
}
