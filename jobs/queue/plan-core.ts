import { rendezvousOrder } from '../../common/index.ts'
import { hasFeature } from '../features.ts'
import { isRigid, outranks, type Pins, pinsOf, staysOn } from './pins-core.ts'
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
  /** The slots that other jobs keep against this one. */
  barred: Set<string>
  /** An index into `order`. No slot before it is still available. */
  next: number
  /** The number of slots that the job holds now. */
  held: number
  got: string[]
  /** With a split model: the positions in `order` of the slots that may form a replica together. */
  domains?: number[][]
  /** For a job with a node layout: the slots of each node that it has not taken yet, in order of preference, and how many it has taken. */
  nodes?: { open: string[][]; taken: number }
}

/** The assignment of all slots while the plan is being computed. */
interface Board {
  /** The slots that are not assigned to any claim. */
  free: Set<string>
  /** The slots that are reserved for jobs which wait for more devices than are free. */
  kept: Set<string>
  /** The slots that are reserved for a wait of unknown length. Jobs that can save on request may use them meanwhile. */
  lendable: Set<string>
  claims: Map<string, Claim>
}

/**
 * Assigns slots to jobs. This is a pure function of replicated data, so nodes with the same view compute the same plan, and no node owns
 * the queue. A plan never assigns a slot twice. While views differ, a job still takes only free slots, and the lease table of the slot's
 * node has the last word.
 *
 * First, each job in rank order gets its minimum or nothing. A job whose time slice and turn are both over yields to one that has used
 * less; it writes a checkpoint and resumes later. Then the remaining slots are handed out one at a time, by priority and then to the
 * person and the job with the fewest. If a job has waited a whole time slice for more slots than are free, slots are reserved for it as
 * they become free. A job gets no CPU slots if the mesh has enough GPUs for it.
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
  const board: Board = { free: new Set(slots.filter(usable).map(s => s.name)), kept: new Set(), lendable: new Set(), claims: new Map() }
  const pins = pinsOf(jobs, slots)
  const claims: Claim[] = []
  const waiting: { job: QueuedJob; eligible: QueueSlot[] }[] = []
  const ready = jobs.filter(j => j.state === 'ready')
  for (const { job, priority } of ranked(ready, out.floor, now)) {
    const eligible = slotsFor(job, slots)
    const open = eligible.filter(usable)
    const need = needOf(job, open, pins)
    const runnable = suffice(job, eligible, need)
    const barred = new Set([...pins].flatMap(([slot, holder]) => (holder === job || outranks(job, holder, now) ? [] : [slot])))
    const claim = capacity(job, open) >= need ? claimOf(job, priority, open, pins, barred) : undefined
    if (claim !== undefined && fill(claim, need, board, claims)) {
      claims.push(claim)
      out.jobs.set(job.job, { slots: claim.got, runnable })
    } else {
      // Without a reservation, smaller jobs could take every slot that becomes free and starve a job that needs many.
      const isKeptLong = ({ name }: QueueSlot) => barred.has(name) && pins.get(name)!.saving !== 'on request'
      const isLongWait = !suffice(job, without(job, eligible, isKeptLong), need)
      if (runnable && now - job.account.since >= job.slice)
        for (const { name } of eligible) (isLongWait ? board.lendable : board.kept).add(name)
      const waits = runnable ? waitsFor(job, need, eligible, isLongWait) : tooFewDevices(job, eligible)
      out.jobs.set(job.job, { slots: [], runnable, waits })
      if (runnable) waiting.push({ job, eligible })
    }
  }
  spread(claims, board)
  keepHeldSlots(claims, board)
  for (const { job, eligible } of waiting) out.jobs.get(job.job)!.waits += jobsInTheWay(job, eligible, board)
  return out
}

/** Returns the fewest slots with which a job runs. Once it has trained, it continues below its minimum if it has lost devices. */
function needOf(job: QueuedJob, open: readonly QueueSlot[], pins: Pins): number {
  if (!job.account.begun || job.nodes !== undefined) return job.min
  const least = job.replica?.parts ?? 1
  // The replacements may be pinned by other jobs, which must not end this job's turn.
  const pinned = open.filter(slot => pins.get(slot.name) === job)
  return Math.max(least, Math.min(job.min, capacity(job, capacity(job, pinned) >= least ? pinned : open)))
}

/** Whether a job could run on these slots. */
function suffice(job: QueuedJob, slots: readonly QueueSlot[], need = job.min): boolean {
  return job.nodes === undefined ? capacity(job, slots) >= need : nodesFor(job.nodes, slots).length >= job.nodes.min
}

/** Leaves out some slots, and the rest of their nodes if the job needs all devices of a node. */
function without(job: QueuedJob, slots: readonly QueueSlot[], isOut: (slot: QueueSlot) => boolean): QueueSlot[] {
  const nodes = new Set(job.nodes?.devices === 'all' ? slots.filter(isOut).map(slot => slot.node) : [])
  return slots.filter(slot => !isOut(slot) && !nodes.has(slot.node))
}

/**
 * Returns the slots that a job may use. If the mesh has enough GPUs for the job, it uses only GPUs, even if other jobs hold them now. A CPU
 * trainer would slow down all the others, and a job that took any free device would keep moving as other jobs come and go.
 */
function slotsFor(job: QueuedJob, slots: readonly QueueSlot[]): QueueSlot[] {
  const isOpen = (slot: QueueSlot) => (slot.drained ? staysOn(job, slot) : !slot.unwritable || slot.holder === job.job)
  const all = slots.filter(slot => serves(slot, job) && isOpen(slot))
  const unsaved = all.filter(slot => staysOn(job, slot))
  // More or better devices are not worth a restart that loses work.
  if (job.nodes !== undefined && suffice(job, unsaved)) return unsaved
  const isBest = (slot: QueueSlot) => isGpu(slot) && slot.aside !== true
  return suffice(job, all.filter(isBest)) ? all.filter(slot => isBest(slot) || (job.nodes === undefined && staysOn(job, slot))) : all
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
    if (other === undefined || other === claim || isGrouped(other) || seen.has(slot) || claim.barred.has(slot)) continue
    seen.add(slot)
    if (!place(other, board, seen)) continue
    other.got.splice(other.got.indexOf(slot), 1)
    give(claim, slot, board)
    return true
  }
  return false
}

/** Whether a reservation keeps a claim from a slot. @param isExtra - whether the slot would be beyond the job's minimum */
function isReserved({ job, order, held }: Claim, slot: string, board: Board, isExtra: boolean): boolean {
  if (!board.kept.has(slot) && !(board.lendable.has(slot) && job.saving !== 'on request')) return false
  // A job gives extra slots back at once, unless it is rigid.
  if (isExtra) return isRigid(job) && order.indexOf(slot) >= held
  return job.account.phase !== 'running' && held === 0
}

/** Assigns the next free slot to a claim, if there is one. */
function take(claim: Claim, board: Board, isExtra: boolean): boolean {
  const isAvailable = (slot: string) => board.free.has(slot) && !claim.barred.has(slot) && !isReserved(claim, slot, board, isExtra)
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
  const { order } = claim
  claim.domains ??= [...Map.groupBy(order.keys(), i => domainOf(layout, order[i])).values()]
  const isHeld = (i: number): boolean => i < claim.held
  const onFewNodes = (open: number[]): number[] => {
    if (!layout.oneKind || isHeld(open[layout.parts - 1])) return open
    const free = open.filter(i => !isHeld(i))
    const nodes = [...Map.groupBy(free, i => order[i].split('/')[0]).values()].sort((a, b) => b.length - a.length)
    return [...open.filter(isHeld), ...nodes.flat()]
  }
  let best: { open: number[]; held: number } | undefined
  for (const domain of claim.domains) {
    // The domains are in the order of their most preferred slots, and the held slots come first, so no later domain can be better.
    if (best !== undefined && domain[0] > best.open[0] && (best.held === layout.parts || !isHeld(domain[0]))) break
    const open = domain.filter(i => isAvailable(order[i]))
    if (open.length < layout.parts) continue
    const held = open.slice(0, layout.parts).filter(isHeld).length
    if (best === undefined || held > best.held || (held === best.held && open[0] < best.open[0])) best = { open, held }
  }
  const chosen = (best === undefined ? [] : onFewNodes(best.open)).slice(0, layout.parts).map(i => order[i])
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
      const instead = claim.got.find(slot => !held.has(slot) && other.order.includes(slot) && !other.barred.has(slot))
      if (instead === undefined) continue
      claim.got[claim.got.indexOf(instead)] = own
      other.got[other.got.indexOf(own)] = instead
      board.claims.set(own, claim).set(instead, other)
    }
  }
}

/** Orders claims for the next slot by higher priority, fewer slots and less usage. A leftover slot changes hands once per turn. */
function compare(a: Claim, b: Claim, owned: ReadonlyMap<string | undefined, number>): number {
  const byOwner = owned.get(a.job.owner?.name)! - owned.get(b.job.owner?.name)!
  const used = ({ job, held, got }: Claim) => job.account.tag - (held > got.length ? Math.max(job.slice, turnLengthOf(job)) : 0)
  return b.priority - a.priority || byOwner || a.got.length - b.got.length || used(a) - used(b) || before(a.job, b.job)
}

/** Returns how long a job needs a device for its start to pay off. */
function turnLengthOf({ saving, account }: QueuedJob): number {
  return saving === undefined ? 0 : (account.turn?.lengthMs ?? 0)
}

/**
 * Creates a job's claim. It prefers the slots that it holds, then free slots, then slots that are being released, then the slots of other
 * jobs, and finally those that other jobs have pinned. Within each class, those of its home come first, and rendezvous hashing orders the rest.
 */
function claimOf(job: QueuedJob, priority: number, open: readonly QueueSlot[], pins: Pins, barred: Set<string>): Claim {
  const holders = new Map(open.map(s => [s.name, s.holder]))
  const grade = (slot: string) => {
    const holder = holders.get(slot)
    if (pins.has(slot)) return holder === job.job ? -1 : 4
    return holder === job.job ? 0 : holder === undefined ? 1 : holder === '' ? 2 : 3
  }
  const distance = (slot: string) => (slot === job.firstSlot ? -1 : Number(!slot.startsWith(`${job.home}/`)))
  const order = rendezvousOrder(`${job.job}/slots`, holders.keys()).sort((a, b) => grade(a) - grade(b) || distance(a) - distance(b))
  const claim = { job, priority, order, barred, next: 0, held: open.filter(s => s.holder === job.job).length, got: [] }
  if (job.nodes === undefined) return claim
  const byName = new Map(open.map(slot => [slot.name, slot]))
  const preferred = order.map(name => byName.get(name)!)
  return { ...claim, nodes: { open: nodesFor(job.nodes, preferred).map(own => own.map(slot => slot.name)), taken: 0 } }
}

/** Whether a slot could host a trainer of the job. */
export function serves(slot: QueueSlot, job: Pick<QueuedJob, 'where' | 'exclude' | 'requires' | 'ineligible'>): boolean {
  const { where, requires = [], ineligible } = job
  if (job.exclude?.some(name => slot.hosts?.includes(name))) return false
  if (!requires.every(feature => hasFeature(slot.node, slot.features, feature))) return false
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
  const alike = replica.oneNode ? 'of one node' : 'of one kind'
  return `each replica needs ${replica.parts} devices ${alike}, and this mesh has ${capacity({ replica }, slots)} in such groups`
}

/** Describes the least that a layout needs, such as `2 nodes with 4 devices each`. */
export function describeLayout({ min, devices }: NodeLayout): string {
  const nodes = `${min} ${min === 1 ? 'node' : 'nodes'}`
  return devices === 'all' || devices === 1 ? nodes : `${nodes} with ${devices} devices${min === 1 ? '' : ' each'}`
}

function waitsFor(job: QueuedJob, need: number, eligible: readonly QueueSlot[], isLongWait: boolean): string {
  const held = eligible.map(slot => slot.holder).filter(holder => holder !== undefined && holder !== '' && holder !== job.job)
  const holders = [...new Set(held)].sort()
  const whom = holders.length === 0 ? '' : `, held by ${holders.length === 1 ? 'job' : 'jobs'} ${holders.slice(0, 3).join(', ')}`
  const why = isLongWait ? '; a job that would lose work keeps its devices until it saves or ends' : ''
  const filled = eligible.filter(slot => slot.filled).length
  const others = filled === 0 ? '' : `; other programs have filled ${filled} of them (see mesh status)`
  const leased = eligible.filter(slot => slot.aside && !slot.filled).length
  const actors = leased === 0 ? '' : `; actors or programs hold ${leased} of them (see mesh actors)`
  return `waits for its share: ${devices(need, job)} of ${eligible.length}${whom}${holders.length > 3 ? ' and others' : ''}${why}${others}${actors}`
}

/** Names the jobs that preempt this one, or else an earlier job of the same person, who may believe that Ctrl-C has ended it. */
function jobsInTheWay({ job, owner, submitted }: QueuedJob, eligible: readonly QueueSlot[], board: Board): string {
  const takersOf = (slots: readonly QueueSlot[]) => [...new Set(slots.flatMap(({ name }) => board.claims.get(name)?.job ?? []))]
  const [taker, ...others] = takersOf(eligible.filter(slot => slot.holder === job))
  if (taker !== undefined)
    return `; it gives way to job ${taker.job}${taker.owner?.name ? ` of ${taker.owner.name}` : ''}${others.length > 0 ? ' and others' : ''}`
  if (!owner?.name) return ''
  const own = takersOf(eligible).filter(other => other.owner?.name === owner.name && other.submitted < submitted)
  const oldest = own.sort((a, b) => a.submitted - b.submitted)[0]?.job
  return oldest === undefined ? '' : `; ${owner.name}'s earlier job ${oldest} is still running; to end it, run: mesh stop ${oldest}`
}

function devices(count: number, { where }: QueuedJob): string {
  const labels = Object.entries(where).map(([key, value]) => `${key}=${value}`)
  return `${count} ${count === 1 ? 'device' : 'devices'}${labels.length === 0 ? '' : ` with ${labels.join(', ')}`}`
}
