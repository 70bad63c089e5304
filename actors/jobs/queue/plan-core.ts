import { rendezvousOrder } from '../../../common/index.ts'
import { before, floorOf, ranked } from './rank-core.ts'
import { domainOf, type NodeLayout, type Plan, type QueuedJob, type QueueSlot, type ReplicaLayout } from './types.ts'

/** A job that needs one of these features runs in its node's Python: a PyTorch model, or a script. */
const PYTHON_FEATURES = ['engine:pytorch', 'python']

/** One job's allocation while the plan is being computed. */
interface Claim {
  job: QueuedJob
  priority: number
  /** The slots that could run the job, in order of preference. The slots that it holds come first. */
  order: string[]
  /** An index into `order`. No slot before it is still available. */
  next: number
  /** The number of slots that the job holds now. */
  held: number
  got: string[]
  /** For a job with a node layout: the slots of each node that it has not taken yet, in order of preference, and how many it has taken. */
  nodes?: { open: string[][]; taken: number }
}

/** The assignment of all slots while the plan is being computed. */
interface Board {
  /** The slots that are not assigned to any claim. */
  free: Set<string>
  /** The slots that are reserved for jobs which wait for more devices than are free. */
  kept: Set<string>
  claims: Map<string, Claim>
}

/**
 * Assigns slots to jobs. This is a pure function of replicated data, so nodes with the same view compute the same plan, and no node owns
 * the queue. A plan never assigns a slot twice. While views differ, a job still takes only free slots, and the lease table of the slot's
 * node has the last word.
 *
 * First, each job in rank order gets its minimum or nothing. A job whose time slice has expired yields to one that has used less; it writes
 * a checkpoint and resumes later. Then the remaining slots are handed out one at a time, by priority and then to the person and the job with the fewest.
 * If a job has waited a whole time slice for more slots than are free, slots are reserved for it as they become free. A job gets no CPU
 * slots if the mesh has enough GPUs for it.
 */
export function plan(jobs: readonly QueuedJob[], slots: readonly QueueSlot[], now: number): Plan {
  const out: Plan = { jobs: new Map(), floor: floorOf(jobs) }
  const states = new Map(jobs.map(j => [j.job, j.state]))
  // A slot that is held by something other than a job, or by a job that is ending, cannot be assigned until it is free.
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
    const eligible = slotsFor(job, slots)
    const open = eligible.filter(usable)
    // A job that has already trained continues below its minimum if the mesh has lost devices.
    const least = job.replica?.parts ?? 1
    const need = job.account.begun && job.nodes === undefined ? Math.max(least, Math.min(job.min, capacity(job, open))) : job.min
    const runnable = job.nodes === undefined ? capacity(job, eligible) >= need : nodesFor(job.nodes, eligible).length >= job.nodes.min
    const claim = capacity(job, open) >= need ? claimOf(job, priority, open) : undefined
    if (claim !== undefined && fill(claim, need, board, claims)) {
      claims.push(claim)
      out.jobs.set(job.job, { slots: claim.got, runnable })
    } else {
      // Without a reservation, smaller jobs could take every slot that becomes free and starve a job that needs many.
      if (runnable && now - job.account.since >= job.slice) for (const { name } of eligible) board.kept.add(name)
      out.jobs.set(job.job, { slots: [], runnable, waits: runnable ? waitsFor(job, need, eligible) : tooFewDevices(job, eligible) })
    }
  }
  spread(claims, board)
  keepHeldSlots(claims, board)
  return out
}

/**
 * Returns the slots that a job may use. If the mesh has enough GPUs for the job, it uses only GPUs, even if other jobs hold them now. A CPU
 * trainer would slow down all the others, and a job that took any free device would keep moving as other jobs come and go.
 */
function slotsFor(job: QueuedJob, slots: readonly QueueSlot[]): QueueSlot[] {
  const all = slots.filter(slot => serves(slot, job))
  const gpus = all.filter(slot => isGpu(slot) && slot.aside !== true)
  const enough = job.nodes === undefined ? capacity(job, gpus) >= job.min : nodesFor(job.nodes, gpus).length >= job.nodes.min
  return enough ? gpus : all
}

/** Returns how many of these slots a job could use. A job with a split model uses only those that make up whole replicas. */
export function capacity({ replica }: Pick<QueuedJob, 'replica'>, slots: readonly Pick<QueueSlot, 'name'>[]): number {
  if (replica === undefined) return slots.length
  const domains = [...Map.groupBy(slots, slot => domainOf(replica, slot.name)).values()]
  return domains.reduce((sum, { length }) => sum + length - (length % replica.parts), 0)
}

/** Whether a claim gets its slots in groups, so that a single one cannot be exchanged for another. */
function isGrouped({ job }: Claim): boolean {
  return (job.nodes ?? job.replica) !== undefined
}

/** Groups slots by node, and leaves out the nodes that have too few for a layout. */
export function nodesFor({ devices }: NodeLayout, slots: readonly QueueSlot[]): QueueSlot[][] {
  return [...Map.groupBy(slots, slot => slot.node).values()].filter(own => devices === 'all' || own.length >= devices)
}

function isGpu({ device }: QueueSlot): boolean {
  return device.startsWith('gpu:')
}

/** Gives a claim its minimum number of slots, and at least `need`. If that is impossible, it takes them back and returns false. */
function fill(claim: Claim, need: number, board: Board, claims: readonly Claim[]): boolean {
  const { nodes, job } = claim
  if (job.replica !== undefined) {
    while (claim.got.length < job.min && take(claim, board, false)) {}
    if (claim.got.length >= need) return true
  } else if (nodes === undefined) {
    const goal = Math.min(job.min, claim.order.length)
    while (claim.got.length < goal && place(claim, board, new Set())) {}
    if (claim.got.length >= need) return true
  } else {
    while (nodes.taken < job.nodes!.min && take(claim, board, false)) {}
    if (nodes.taken === job.nodes!.min) return true
  }
  for (const slot of claim.got.splice(0)) {
    board.claims.delete(slot)
    board.free.add(slot)
  }
  for (const other of claims) other.next = 0
  return false
}

/** Finds one more slot for a claim, if necessary by moving another claim to a different slot (Kuhn's augmenting paths). */
function place(claim: Claim, board: Board, seen: Set<string>): boolean {
  if (take(claim, board, false)) return true
  for (const slot of claim.order) {
    const other = board.claims.get(slot)
    if (other === undefined || other === claim || isGrouped(other) || seen.has(slot)) continue
    seen.add(slot)
    if (!place(other, board, seen)) continue
    other.got.splice(other.got.indexOf(slot), 1)
    give(claim, slot, board)
    return true
  }
  return false
}

/** Assigns the next free slot to a claim, if there is one. A job that is not running gets reserved slots only with `kept`. */
function take(claim: Claim, board: Board, kept: boolean): boolean {
  const barred = !kept && claim.job.account.phase !== 'running' ? board.kept : undefined
  const isAvailable = (slot: string) => board.free.has(slot) && !barred?.has(slot)
  if (claim.nodes !== undefined) return takeNode(claim, board, isAvailable)
  if (claim.job.replica !== undefined) return takeReplica(claim, claim.job.replica, board, isAvailable)
  for (; claim.next < claim.order.length; claim.next++) {
    const slot = claim.order[claim.next]!
    if (!isAvailable(slot)) continue
    board.free.delete(slot)
    give(claim, slot, board)
    return true
  }
  return false
}

/** Assigns the slots of one more node to a claim with a node layout, if a node has enough that are available. */
function takeNode(claim: Claim, board: Board, isAvailable: (slot: string) => boolean): boolean {
  const [nodes, { devices, max }] = [claim.nodes!, claim.job.nodes!]
  const needed = (own: string[]): number => (devices === 'all' ? own.length : devices)
  const own = nodes.taken < max ? nodes.open.find(own => own.filter(isAvailable).length >= needed(own)) : undefined
  if (own === undefined) return false
  nodes.open = nodes.open.filter(other => other !== own)
  nodes.taken++
  for (const slot of own.filter(isAvailable).slice(0, needed(own))) {
    board.free.delete(slot)
    give(claim, slot, board)
  }
  return true
}

/** Assigns the slots of one more replica to a claim, if enough are available. It prefers the node on which the job holds the most. */
function takeReplica(claim: Claim, layout: ReplicaLayout, board: Board, isAvailable: (slot: string) => boolean): boolean {
  if (claim.got.length + layout.parts > claim.job.max) return false
  const held = new Set(claim.order.slice(0, claim.held))
  const heldOf = (slots: string[]) => slots.filter(slot => held.has(slot)).length
  const domains = [...Map.groupBy(claim.order.filter(isAvailable), slot => domainOf(layout, slot)).values()]
  const choices = domains.filter(slots => slots.length >= layout.parts).map(slots => slots.slice(0, layout.parts))
  const [chosen = []] = choices.sort((a, b) => heldOf(b) - heldOf(a))
  for (const slot of chosen) {
    board.free.delete(slot)
    give(claim, slot, board)
  }
  return chosen.length > 0
}

function give(claim: Claim, slot: string, board: Board): void {
  claim.got.push(slot)
  board.claims.set(slot, claim)
}

/** Hands out the remaining slots one at a time. */
function spread(claims: readonly Claim[], board: Board): void {
  for (const claim of claims) claim.next = 0
  let open = claims.filter(c => c.got.length < c.job.max)
  while (open.length > 0 && board.free.size > 0) {
    const owned = new Map<string | undefined, number>()
    for (const { job, got } of claims) owned.set(job.owner?.name, (owned.get(job.owner?.name) ?? 0) + got.length)
    let best = open[0]!
    for (const claim of open) if (compare(claim, best, owned) < 0) best = claim
    if (!take(best, board, true) || best.got.length >= best.job.max) open = open.filter(c => c !== best)
  }
}

/** Swaps slots between claims so that jobs keep the slots that they hold. Each move would cost a trainer start and a generation change. */
function keepHeldSlots(claims: readonly Claim[], board: Board): void {
  for (const claim of claims) {
    const held = new Set(claim.order.slice(0, claim.held))
    for (const own of held) {
      const other = board.claims.get(own)
      if (other === undefined || other === claim || isGrouped(claim) || isGrouped(other)) continue
      const instead = claim.got.find(slot => !held.has(slot) && other.order.includes(slot))
      if (instead === undefined) continue
      claim.got[claim.got.indexOf(instead)] = own
      other.got[other.got.indexOf(own)] = instead
      board.claims.set(own, claim).set(instead, other)
    }
  }
}

/** Orders claims for the next slot by higher priority, fewer slots and less usage. A leftover slot changes hands once per time slice. */
function compare(a: Claim, b: Claim, owned: ReadonlyMap<string | undefined, number>): number {
  const byOwner = owned.get(a.job.owner?.name)! - owned.get(b.job.owner?.name)!
  const used = ({ job, held, got }: Claim) => job.account.tag - (held > got.length ? job.slice : 0)
  return b.priority - a.priority || byOwner || a.got.length - b.got.length || used(a) - used(b) || before(a.job, b.job)
}

/**
 * Creates a job's claim. It prefers the slots that it holds, then free slots, then slots that are being released, and finally the slots of
 * other jobs. Rendezvous hashing orders the slots within each class.
 */
function claimOf(job: QueuedJob, priority: number, open: readonly QueueSlot[]): Claim {
  const holders = new Map(open.map(s => [s.name, s.holder]))
  const grade = (slot: string) => {
    const holder = holders.get(slot)
    return holder === job.job ? 0 : holder === undefined ? 1 : holder === '' ? 2 : 3
  }
  const order = rendezvousOrder(`${job.job}/slots`, holders.keys()).sort((a, b) => grade(a) - grade(b))
  const claim = { job, priority, order, next: 0, held: open.filter(s => s.holder === job.job).length, got: [] }
  if (job.nodes === undefined) return claim
  const byName = new Map(open.map(slot => [slot.name, slot]))
  const preferred = order.map(name => byName.get(name)!)
  return { ...claim, nodes: { open: nodesFor(job.nodes, preferred).map(own => own.map(slot => slot.name)), taken: 0 } }
}

/** Whether a slot could host a trainer of the job. */
export function serves(slot: QueueSlot, job: Pick<QueuedJob, 'where' | 'requires' | 'ineligible'>): boolean {
  const { where, requires = [], ineligible } = job
  if (!requires.every(feature => slot.features?.includes(feature))) return false
  if (slot.pytorchOnly && !requires.some(feature => PYTHON_FEATURES.includes(feature))) return false
  return Object.entries(where).every(([key, value]) => slot.labels[key] === value) && !ineligible?.includes(slot.name)
}

function tooFewDevices(job: QueuedJob, eligible: readonly QueueSlot[]): string {
  const { nodes, replica } = job
  if (replica?.oneNode) return `waits for ${devices(job.min, job)}: ${describeReplicas(replica, eligible)}`
  const wanted = nodes === undefined ? devices(job.min, job) : describeLayout(nodes)
  return `waits for ${wanted}: this mesh has ${(nodes === undefined ? eligible : nodesFor(nodes, eligible)).length} that could run it`
}

/** Says how many of these slots can form replicas that must each be on one node. */
export function describeReplicas(replica: ReplicaLayout, slots: readonly QueueSlot[]): string {
  return `each replica needs ${replica.parts} devices of one node, and this mesh has ${capacity({ replica }, slots)} in such groups`
}

/** Describes the least that a layout needs, such as `2 nodes with 4 devices each`. */
export function describeLayout({ min, devices }: NodeLayout): string {
  const nodes = `${min} ${min === 1 ? 'node' : 'nodes'}`
  return devices === 'all' || devices === 1 ? nodes : `${nodes} with ${devices} devices${min === 1 ? '' : ' each'}`
}

function waitsFor(job: QueuedJob, need: number, eligible: readonly QueueSlot[]): string {
  const held = eligible.map(slot => slot.holder).filter(holder => holder !== undefined && holder !== '' && holder !== job.job)
  const holders = [...new Set(held)].sort()
  const whom = holders.length === 0 ? '' : `, held by ${holders.length === 1 ? 'job' : 'jobs'} ${holders.slice(0, 3).join(', ')}`
  return `waits for its share: ${devices(need, job)} of ${eligible.length}${whom}${holders.length > 3 ? ' and others' : ''}`
}

function devices(count: number, { where }: QueuedJob): string {
  const labels = Object.entries(where).map(([key, value]) => `${key}=${value}`)
  return `${count} ${count === 1 ? 'device' : 'devices'}${labels.length === 0 ? '' : ` with ${labels.join(', ')}`}`
}
