import type { Env } from '../../../common/index.ts'
import { admits, dismiss, type Eviction, end, sever, stays } from './eviction.ts'
import { advanced, createFailures, endedIn, type Failures, givenUp, hopeless } from './failures-core.ts'
import { renewsVoters } from './group.ts'
import { allEnrolled, ENROLMENT_TTL, type Enrolment, LISTEN } from './heartbeats.ts'
import { complete, holdsState, mine, partedOf, SETTLE, slotName, tell, training } from './members.ts'
import type { GroupMember, GroupRecord, Heartbeat, JobRecord } from './records.ts'
import { type Pace, standstill } from './stall.ts'

/** A process that was started has this long to enrol, ms. */
const START_TTL = 30_000
/** A slot whose owner refused is asked again after this long, ms, and later each time; one that cannot serve the job much later. */
const REFUSED_TTL = 2000
const UNFIT_TTL = 60_000
/** A channel breaks when its other end dies, too: that is soon known better, and needs one generation instead of two, ms. */
const COMPLAINT_PATIENCE = 2000
/** Between two attempts that found no majority, ms. */
const RETRY = 1000

/** A device that the plan has given to the job. */
export interface Slot {
  node: string
  device: string
  /** Whether its owner says that nobody holds it; a hint. */
  free: boolean
}

/** What the job may use now. */
export interface Share {
  slots: Slot[]
  /** Every slot of the mesh that could serve it, whoever holds it. */
  fit: string[]
  /** What it waits for, where it has none. */
  waits?: string
  /** The job has trained, whoever watched over it then. */
  begun?: boolean
}

/** The trainers of one job, as the node that watches over them sees them. Soft: it is rebuilt from enrolments and the register. */
export interface CoordinatorState {
  record: JobRecord
  synchronous: boolean
  /** Until then this activation only listens, unless all of the group have enrolled. */
  listenUntil: number
  phase: 'waiting' | 'starting' | 'running' | 'paused'
  message: string
  group: GroupRecord | undefined
  /** Of an asynchronous job: the trainers that began it together. */
  initial: string[] | undefined
  /** Of an asynchronous job: the trainers that were last told of. */
  told: string[] | undefined
  trainers: Map<string, Enrolment>
  /** Slots where a process is to start, by name, with the time when that was asked for, and then when it did. */
  starting: Map<string, { since: number; started: boolean }>
  /** Slots that were refused, with the time from which they may be asked again. */
  refused: Map<string, number>
  /** Those of them that cannot serve the job. */
  unfit: Set<string>
  /** How often each slot was refused since a trainer of it last made a step. */
  refusals: Map<string, number>
  /** The slots that were evicted because data did not get through. */
  evictions: Map<string, Eviction>
  failures: Failures
  /** Trainers that were ended: what they still say counts no more. */
  ended: Set<string>
  share: Share
  /** Its trainers are being ended by a checkpoint, because its share has gone to others. */
  requeueing: boolean
  alive: string[]
  /** Nodes that left the mesh by their own word. */
  left: string[]
  proposing: boolean
  notBefore: number
  /** The first word of a broken channel inside a generation. */
  complaint: { generation: number; at: number } | undefined
  pace: Pace
}

export type CoordinatorEvent =
  | ({ type: 'enrolled' } & Pick<Heartbeat, 'member' | 'generation' | 'fence' | 'broken' | 'progress' | 'ready' | 'busy' | 'probed'>)
  /** `reason`: its process ended by itself and is started again. */
  | { type: 'gone'; trainer: string; reason?: string | undefined }
  /** Its node could not be asked to dismiss it. */
  | { type: 'stayed'; trainer: string }
  /** `unreachable`: trainers that `trainer` gets no channel to, for `reason`. */
  | {
      type: 'complained'
      generation: number
      trainer?: string
      unreachable?: readonly string[]
      reachable?: readonly string[] | undefined
      reason?: string
    }
  | { type: 'view'; alive: string[]; left?: string[]; share: Share }
  /** A node would not start a trainer; `unfit`: it never can, its data or devices are not what the job needs. */
  | { type: 'refused'; slot: string; reason: string; unfit: boolean }
  | { type: 'decided'; group: GroupRecord }
  /** A record that was decided came to be known here. */
  | { type: 'learned'; group: GroupRecord }
  | { type: 'undecided'; missing: string[]; message: string }
  /** A node has started the process that it was asked for. */
  | { type: 'started'; slot: string }
  /** The trainers in these slots are ended. */
  | { type: 'requeued'; slots: readonly string[] }
  | { type: 'tick' }

export type CoordinatorEffect =
  | { type: 'start'; node: string; slot: string; device: string }
  | { type: 'dismiss'; node: string; slot: string; trainer: string }
  /** Ends all trainers by a checkpoint; answered by `requeued`. */
  | { type: 'requeue'; waits: string }
  | { type: 'propose'; generation: number; voters: string[]; members: GroupMember[]; reason: string }
  /** Who trains an asynchronous job has changed: nobody has to agree on that. */
  | { type: 'members'; members: string[]; reason: string }
  | { type: 'fail'; message: string }
  | { type: 'warn'; message: string }
  | { type: 'phase'; phase: CoordinatorState['phase']; message: string; missing: string[] }

/** @param fresh - the job was submitted a moment ago: no trainer of it can run yet, so none is listened for */
export function createCoordinator(record: JobRecord, synchronous: boolean, fresh: boolean, env: Env): CoordinatorState {
  return {
    record,
    synchronous,
    listenUntil: fresh ? Number.NEGATIVE_INFINITY : env.now + LISTEN,
    phase: 'starting',
    message: '',
    group: undefined,
    initial: undefined,
    told: undefined,
    trainers: new Map(),
    starting: new Map(),
    refused: new Map(),
    unfit: new Set(),
    refusals: new Map(),
    evictions: new Map(),
    failures: createFailures(),
    ended: new Set(),
    share: { slots: [], fit: [] },
    requeueing: false,
    alive: [],
    left: [],
    proposing: false,
    notBefore: 0,
    complaint: undefined,
    pace: { step: 0, since: env.now }
  }
}

/**
 * Watches over one job: asks for trainers where slots are free, and proposes a generation whenever the trainers that live are not
 * those of the group. It decides nothing by itself: owners of slots admit or refuse, voters decide generations.
 */
export function coordinatorStep(s: CoordinatorState, event: CoordinatorEvent, env: Env): CoordinatorEffect[] {
  switch (event.type) {
    case 'enrolled': {
      if (s.ended.has(event.member.trainer)) return []
      const known = s.trainers.get(event.member.trainer)
      s.starting.delete(event.member.slot)
      if (event.progress.step > s.failures.furthest) s.refusals.delete(event.member.slot)
      advanced(s.failures, event.member.slot, event.progress.step)
      // A restarted process in the same slot replaces its predecessor.
      for (const [trainer, e] of s.trainers) {
        if (e.member.slot === event.member.slot && trainer !== event.member.trainer) s.trainers.delete(trainer)
      }
      const ready = admits(s, event.member.slot, event.probed) && event.ready
      const unchanged = known?.progress.step === event.progress.step
      s.trainers.set(event.member.trainer, {
        member: event.member,
        generation: event.generation,
        fence: event.fence ?? 0,
        progress: event.progress,
        ready,
        first: known?.first ?? env.now,
        seen: env.now,
        since: known?.ready === true ? known.since : env.now,
        steppedAt: unchanged ? known.steppedAt : env.now,
        activeAt: unchanged && event.busy === false ? known.activeAt : env.now,
        probes: event.probed !== undefined,
        leaves: known?.leaves ?? false
      })
      if (event.broken && event.generation === s.group?.generation && s.complaint?.generation !== event.generation)
        s.complaint = { generation: event.generation, at: env.now }
      return ready && known?.ready !== true ? think(s, env) : []
    }
    case 'gone': {
      const member = s.trainers.get(event.trainer)?.member
      end(s, event.trainer)
      if (member === undefined) return []
      s.trainers.delete(event.trainer)
      if (event.reason === undefined || !endedIn(s.failures, member.slot)) return think(s, env)
      const refused = coordinatorStep(s, { type: 'refused', slot: member.slot, reason: event.reason, unfit: true }, env)
      return [{ type: 'dismiss', node: member.node, slot: member.slot, trainer: event.trainer }, ...refused]
    }
    case 'stayed':
      stays(s, event.trainer)
      return []
    case 'complained': {
      const { trainer, unreachable = [], reachable, reason = '' } = event
      const current = event.generation === (s.synchronous ? s.group?.generation : 1)
      // A report that probes have confirmed holds in any generation, and the stall has often ended one while they ran.
      if (trainer !== undefined && unreachable.length > 0 && (current || reachable !== undefined)) {
        return [...sever(s, partedOf(s, trainer), { trainer, unreachable, reachable }, reason, env), ...think(s, env)]
      }
      if (!current) return think(s, env)
      if (s.complaint?.generation !== event.generation) s.complaint = { generation: event.generation, at: env.now }
      return think(s, env)
    }
    case 'view':
      s.alive = event.alive
      // Membership forgets who left, the group before may still count them.
      s.left = [...new Set([...s.left, ...(event.left ?? [])])].filter(peer => !event.alive.includes(peer))
      s.share = event.share
      return think(s, env)
    case 'refused': {
      s.starting.delete(event.slot)
      for (const [trainer, e] of s.trainers) if (e.member.slot === event.slot) s.trainers.delete(trainer)
      // A device that fails a job again and again would take it from others each time, and with it what they trained.
      const times = s.refusals.get(event.slot) ?? 0
      const loses = s.share.begun || s.group !== undefined || s.initial !== undefined
      if (event.unfit ? loses : times < 5) s.refusals.set(event.slot, times + 1)
      if (!event.unfit) {
        s.refused.set(event.slot, env.now + REFUSED_TTL * 2 ** Math.min(times, 5))
        return []
      }
      s.refused.set(event.slot, env.now + UNFIT_TTL * 2 ** Math.min(Math.max(0, times - 2), 10))
      s.unfit.add(event.slot)
      if (s.share.fit.includes(event.slot)) givenUp(s.failures, event.slot)
      // Whoever brought the job so far may be away, and this activation may never have heard of it.
      const away = s.group?.members.some(m => !s.alive.includes(m.node)) ?? false
      const begun = s.share.begun || s.group !== undefined || s.initial !== undefined || s.trainers.size + s.starting.size > 0
      const elsewhere = s.share.begun === true && s.group === undefined && s.initial === undefined
      const never = !begun && s.share.fit.every(slot => s.unfit.has(slot))
      return !away && (never || hopeless(s.failures, s.share.fit, elsewhere)) ? [{ type: 'fail', message: event.reason }] : []
    }
    case 'decided':
      s.proposing = false
      learn(s, event.group)
      return s.phase === 'running' ? [] : enter(s, 'running', '', [])
    case 'learned':
      learn(s, event.group)
      return []
    case 'undecided':
      s.proposing = false
      s.notBefore = env.now + RETRY
      return enter(s, 'paused', event.message, event.missing)
    case 'started':
      if (s.starting.has(event.slot)) s.starting.set(event.slot, { since: env.now, started: true })
      return []
    case 'requeued':
      s.requeueing = false
      // Others may have enrolled meanwhile, and go on.
      for (const [trainer, e] of s.trainers) {
        if (!event.slots.includes(e.member.slot)) continue
        end(s, trainer)
        s.trainers.delete(trainer)
      }
      for (const slot of event.slots) s.starting.delete(slot)
      s.initial = undefined
      return think(s, env)
    case 'tick':
      return think(s, env)
  }
}

function learn(s: CoordinatorState, group: GroupRecord): void {
  if (s.group === undefined || group.generation > s.group.generation) s.group = group
}

function enter(s: CoordinatorState, phase: CoordinatorState['phase'], message: string, missing: string[]): CoordinatorEffect[] {
  if (s.phase === phase && s.message === message) return []
  s.phase = phase
  s.message = message
  return [{ type: 'phase', phase, message, missing }]
}

function lives(s: CoordinatorState, e: Enrolment, now: number): boolean {
  return s.alive.includes(e.member.node) && now - e.seen < ENROLMENT_TTL
}

function think(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  if (s.phase !== 'running') s.pace.since = env.now
  for (const [trainer, e] of s.trainers) if (!lives(s, e, env.now)) s.trainers.delete(trainer)
  for (const [slot, { since, started }] of s.starting) {
    const lives = s.alive.some(node => slot.startsWith(`${node}/`))
    if (!lives || (started && env.now - since > START_TTL)) s.starting.delete(slot)
  }
  for (const [slot, until] of s.refused) {
    if (env.now <= until && s.alive.some(node => slot.startsWith(`${node}/`))) continue
    s.refused.delete(slot)
    s.unfit.delete(slot)
  }
  for (const [slot, { node }] of s.evictions) if (!s.alive.includes(node)) s.evictions.delete(slot)
  // Votes and enrolments of what ran before this activation come first; only then is anything missing.
  if ((env.now < s.listenUntil && !allEnrolled(s)) || s.requeueing) return []
  const effects = staff(s, env)
  if (s.share.slots.length === 0) return effects
  effects.push(...(s.synchronous ? regroup(s, env) : begin(s, env)))
  return effects
}

/** Starts trainers on the slots that are the job's and dismisses those on others. */
function staff(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  const { slots, waits = 'waits for a device' } = s.share
  if (slots.length === 0) {
    // What it waits for changes as others come and go: that is said to who asks, and not to who follows.
    if (s.phase === 'waiting') s.message = waits
    const effects = enter(s, 'waiting', waits, [])
    // The plan has not seen yet who came a moment ago.
    if (s.trainers.size + s.starting.size === 0 || [...s.trainers.values()].some(e => env.now - e.first < SETTLE)) return effects
    s.requeueing = true
    return [...effects, { type: 'requeue', waits }]
  }
  const effects: CoordinatorEffect[] = []
  const used = new Set([...s.trainers.values()].map(e => e.member.slot))
  for (const slot of s.starting.keys()) used.add(slot)
  const missing = slots.filter(slot => s.alive.includes(slot.node) && !used.has(slotName(slot)))
  // All at once, so that two jobs that each need many never hold a few each and wait for one another.
  const whole = missing.every(slot => slot.free)
  for (const slot of missing) {
    const name = slotName(slot)
    if (!slot.free || s.refused.has(name) || (used.size === 0 && !whole)) continue
    s.starting.set(name, { since: env.now, started: false })
    effects.push({ type: 'start', node: slot.node, slot: name, device: slot.device })
  }
  if (s.phase === 'waiting' && s.starting.size > 0) effects.push(...enter(s, 'starting', '', []))
  else if (s.phase !== 'paused' && used.size + s.starting.size === 0 && !whole)
    effects.push(...enter(s, 'waiting', 'waits for devices that others are giving back', []))
  // Members of a group are let go by the next generation.
  const grouped = new Set(s.group?.members.map(m => m.trainer))
  for (const e of s.trainers.values()) {
    // The plan has not seen yet who came a moment ago, such as a trainer that its node has started again.
    if (e.leaves || grouped.has(e.member.trainer) || mine(s, e.member.slot) || env.now - e.first < SETTLE) continue
    if (!s.synchronous && e.generation > 0 && !training(s).some(m => mine(s, m.slot))) continue
    effects.push(dismiss(s, e))
  }
  return effects
}

/** Proposes the next generation of a synchronous job when its members are not the trainers that live. */
function regroup(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  if (s.proposing || env.now < s.notBefore) return []
  const ready = [...s.trainers.values()].filter(e => e.ready)
  if (s.group === undefined) {
    if (!complete(s, env)) return []
    return propose(
      s,
      ready.filter(e => mine(s, e.member.slot)).map(e => e.member),
      s.record.voters,
      'start'
    )
  }
  const group = s.group
  const current = new Set(group.members.map(m => m.trainer))
  const lost = group.members.filter(m => !s.trainers.has(m.trainer))
  const given = group.members.filter(m => s.trainers.has(m.trainer) && mine(s, m.slot))
  // Who gives its device up stays until one that does not has taken the state over.
  const kept = given.some(m => holdsState(s, m)) ? given : group.members.filter(m => s.trainers.has(m.trainer))
  const released = group.members.length - lost.length - kept.length
  const fresh = ready.filter(e => !current.has(e.member.trainer) && mine(s, e.member.slot))
  const settled = fresh.length > 0 && fresh.every(e => env.now - e.since >= SETTLE)
  const joining = kept.length > 0 ? settled : complete(s, env)
  const members = [...kept, ...(joining ? fresh.map(e => e.member) : [])]
  const changed = members.length !== group.members.length || members.length > kept.length
  // A vote for a generation that was never decided has made its trainers stand still.
  const frozen = group.members.some(m => (s.trainers.get(m.trainer)?.fence ?? 0) > group.generation)
  const parted = renewsVoters(group.voters, s.alive, s.left)
  const broken = frozen || parted || (s.complaint?.generation === group.generation && env.now - s.complaint.at >= COMPLAINT_PATIENCE)
  if (!changed && !broken) return enter(s, 'running', standstill(s.pace, group.members, s.trainers, env.now), [])
  if (members.length === 0) {
    // What was ended for others' share comes back as it once began.
    if (s.phase === 'waiting' || s.phase === 'starting') return []
    return enter(s, 'paused', `every trainer of generation ${group.generation} is gone; waits for a free device`, [
      ...new Set(lost.map(m => m.node))
    ])
  }
  const reasons = [
    lost.length > 0 ? `lost ${lost.length}` : '',
    released > 0 ? `gave up ${released}` : '',
    members.length > kept.length ? `joined ${members.length - kept.length}` : '',
    !changed ? (frozen ? 'stood still' : parted ? 'a voter left' : 'a channel broke') : ''
  ]
  return propose(s, members, group.voters, reasons.filter(r => r !== '').join(', '))
}

function propose(s: CoordinatorState, members: GroupMember[], voters: string[], reason: string): CoordinatorEffect[] {
  s.proposing = true
  return [{ type: 'propose', generation: (s.group?.generation ?? 0) + 1, voters, members, reason }]
}

/** Lets an asynchronous job begin once its first trainers are there; later ones join by themselves. */
function begin(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  const running = [...s.trainers.values()].filter(e => e.generation > 0)
  // When all that held a state are gone, those that live begin anew from the last checkpoint.
  const lost = running.length === 0 && s.initial?.every(t => !s.trainers.has(t))
  if (s.initial !== undefined && !lost) {
    return [...enter(s, 'running', standstill(s.pace, training(s), s.trainers, env.now), []), ...tell(s)]
  }
  if (running.length > 0) {
    // Another activation let it begin: those that are not at it yet join.
    s.initial = []
    return [...enter(s, 'running', '', []), ...tell(s)]
  }
  if (!complete(s, env)) return []
  s.initial = [...s.trainers.values()]
    .filter(e => e.ready && mine(s, e.member.slot))
    .map(e => e.member.trainer)
    .sort()
  return [...enter(s, 'running', '', []), ...tell(s)]
}
