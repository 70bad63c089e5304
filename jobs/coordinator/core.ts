import type { Env } from '../../common/index.ts'
import { REASONS, reasonOf, VOTING_REASONS } from '../events/generation-cause.ts'
import { capacity } from '../queue/plan-core.ts'
import type { AnyJobRecord, GroupMember, GroupRecord } from '../records.ts'
import { awaitsPause, hasPaused } from './admission.ts'
import { admits, dismiss, end, followReports, stays } from './eviction.ts'
import {
  allDevicesFailed,
  crashMessage,
  hasFailed,
  keepsCrashing,
  recordCrash,
  recordExit,
  recordGivenUp,
  recordProgress
} from './failures-core.ts'
import { renewsVoters, votersOf } from './group.ts'
import { HEARTBEAT_TIMEOUT_MS, isListening, LISTEN_MS } from './heartbeats.ts'
import {
  allocatedSlots,
  allReady,
  awaitsStage,
  changeOfRanks,
  type GroupChange,
  isAllocated,
  recordStop,
  reportMembers,
  SETTLE_MS,
  slotName,
  training,
  whyUnsaved
} from './members.ts'
import { afterRound } from './open-rounds.ts'
import { changeOfReplicas, firstReplicas, partsFor, placeParts } from './replica-slots.ts'
import { deadlockMessage, stallMessage } from './stall.ts'
import { type CoordinatorEffect, type CoordinatorEvent, CoordinatorState } from './state.ts'

/** A trainer process that has started must send its first heartbeat within this time. */
const START_TIMEOUT_MS = 30_000
/** The first delay before a slot whose node refused to start a trainer is tried again. It doubles with each refusal. */
const REFUSED_RETRY_MS = 2000
/** The first delay before a slot that cannot run the job is tried again. */
const INELIGIBLE_RETRY_MS = 60_000
/** A channel also breaks when its peer dies. Waiting this long for the failure detector saves a second generation change. */
const BROKEN_CHANNEL_DELAY_MS = 2000
/** The delay after a proposal that found no quorum. */
const PROPOSAL_RETRY_MS = 1000

/** @param fresh - whether the job was just submitted, so that no trainer can be running and there are no heartbeats to wait for */
export function createCoordinator(record: AnyJobRecord, synchronous: boolean, fresh: boolean, env: Env): CoordinatorState {
  return new CoordinatorState(record, synchronous, fresh ? Number.NEGATIVE_INFINITY : env.now + LISTEN_MS, env.now)
}

/**
 * The coordinator's state machine. It requests trainers for free slots, and proposes a generation whenever the live trainers differ from
 * the group. It decides nothing by itself: the node that owns a slot grants or refuses it, and the voters decide each generation.
 */
export function coordinatorStep(s: CoordinatorState, event: CoordinatorEvent, env: Env): CoordinatorEffect[] {
  switch (event.type) {
    case 'heartbeat': {
      if (s.ended.has(event.member.trainer)) return []
      const known = s.trainers.get(event.member.trainer)
      s.starting.delete(event.member.slot)
      if (event.progress.step > s.failures.furthest) s.refusals.delete(event.member.slot)
      recordProgress(s.failures, event.member.slot, event.progress.step, env.now)
      // A restarted process in the same slot replaces its predecessor.
      if (known === undefined) for (const [trainer, e] of s.trainers) if (e.member.slot === event.member.slot) s.trainers.delete(trainer)
      const ready = admits(s, event.member.slot, event.probed) && event.ready
      // A gap in the heartbeats, such as that of a suspended machine, says nothing about what the trainer did meanwhile.
      if (known === undefined || env.now - known.seen >= HEARTBEAT_TIMEOUT_MS) s.disturbedAt = env.now
      const unchanged = known?.progress.step === event.progress.step
      s.trainers.set(event.member.trainer, {
        member: event.member,
        generation: event.generation,
        fence: event.fence ?? 0,
        progress: event.progress,
        origin: event.origin,
        ready,
        follows: event.follows,
        paused: event.paused,
        lacksState: event.lacksState,
        awaitsStage: event.awaitsStage,
        installs: event.installs,
        first: known?.first ?? env.now,
        seen: env.now,
        since: known?.ready === true ? known.since : env.now,
        steppedAt: unchanged ? known.steppedAt : env.now,
        activeAt: unchanged && event.busy === false ? known.activeAt : env.now,
        cannotSave: event.cannotSave,
        round: event.round,
        waits: event.waits,
        leaves: known?.leaves ?? false
      })
      const { origin = 0, progress } = event
      const isNewest = origin > s.reached.origin || (origin > 0 && origin === s.reached.origin && progress.step > s.reached.step)
      if (isNewest) s.reached = { origin, step: progress.step }
      if (event.broken && event.generation === s.group?.generation && s.peerFailure?.generation !== event.generation)
        s.peerFailure = { generation: event.generation, at: env.now }
      // All trainers report such a change at about the same time. The last report is acted on at once, and the others at the next tick.
      const areAllReady = ready && known?.ready !== true && s.starting.size === 0 && [...s.trainers.values()].every(e => e.ready)
      const haveAllPaused = event.paused && !known?.paused && s.group !== undefined && hasPaused(s, s.group)
      return areAllReady || haveAllPaused ? reconcile(s, env) : []
    }
    case 'gone': {
      const member = s.trainers.get(event.trainer)?.member
      end(s, event.trainer)
      if (member === undefined) return []
      s.trainers.delete(event.trainer)
      if (event.leaves) recordStop(s, event.trainer)
      if (event.reason === undefined) return reconcile(s, env)
      // Workers without steps show no progress, so their crashes may be weeks apart.
      const crashesThere = !s.idles && recordCrash(s.failures, member.slot)
      if (crashesThere && keepsCrashing(s.failures, s.share.fit) && !mayStillSucceed(s))
        return [{ type: 'fail', message: crashMessage(s.failures, event.reason) }]
      if (!recordExit(s.failures, member.slot) && !(crashesThere && !mayBeCutOff(s))) return reconcile(s, env)
      const refused = coordinatorStep(s, { type: 'refused', slot: member.slot, reason: event.reason, ineligible: true }, env)
      return [{ type: 'dismiss', node: member.node, slot: member.slot, trainer: event.trainer }, ...refused]
    }
    case 'stayed':
      stays(s, event.trainer)
      return []
    case 'peerFailure': {
      const { trainer, unreachable = [], reachable, reason = '' } = event
      s.disturbedAt = env.now
      const current = event.generation === (s.synchronous ? s.group?.generation : 1)
      // A report that probes have confirmed holds in any generation, and the stall has often ended one while they ran.
      if (trainer !== undefined && unreachable.length > 0 && (current || reachable !== undefined)) {
        if (!s.reports.has(trainer)) s.reports.set(trainer, { trainer, unreachable, reachable, reason, at: env.now })
        return s.reports.size === 1 ? reconcile(s, env) : []
      }
      // Every trainer may report the same loss.
      if (!current || s.peerFailure?.generation === event.generation) return []
      s.peerFailure = { generation: event.generation, at: env.now, reason }
      return reconcile(s, env)
    }
    case 'view':
      s.alive = event.alive
      // Membership eventually forgets the nodes that left, but the last group may still list them as voters.
      s.left = [...new Set([...s.left, ...(event.left ?? [])])].filter(peer => !event.alive.includes(peer))
      s.gone = event.gone ?? []
      s.share = event.share
      return reconcile(s, env)
    case 'refused': {
      s.starting.delete(event.slot)
      for (const [trainer, e] of s.trainers) {
        if (e.member.slot !== event.slot) continue
        s.trainers.delete(trainer)
        if (event.ineligible) recordStop(s, trainer)
      }
      // A device that keeps failing backs off, because each attempt preempts another job and costs it work.
      const times = s.refusals.get(event.slot) ?? 0
      const hasStarted = s.share.begun || s.group !== undefined || s.initial !== undefined
      if (event.ineligible ? hasStarted : times < 5) s.refusals.set(event.slot, times + 1)
      s.causes.delete(event.slot)
      if (event.ineligible || times > 1) s.causes.set(event.slot, event.reason)
      if (!event.ineligible) {
        s.refused.set(event.slot, env.now + REFUSED_RETRY_MS * 2 ** Math.min(times, 5))
        return []
      }
      s.refused.set(event.slot, env.now + INELIGIBLE_RETRY_MS * 2 ** Math.min(Math.max(0, times - 2), 10))
      s.ineligible.add(event.slot)
      if (s.share.fit.includes(event.slot)) recordGivenUp(s.failures, event.slot, event.certain)
      // The node that made the job's progress may be away, and this coordinator may never have heard from it.
      const memberIsDown = s.group?.members.some(m => !s.alive.includes(m.node)) ?? false
      const begun = s.share.begun || s.group !== undefined || s.initial !== undefined || s.trainers.size + s.starting.size > 0
      const elsewhere = s.share.begun === true && s.group === undefined && s.initial === undefined
      const never = !begun && s.share.fit.every(slot => s.ineligible.has(slot))
      if (!memberIsDown && (never || allDevicesFailed(s.failures, s.share.fit, elsewhere) || noReplicaIsLeft(s, elsewhere)))
        return [{ type: 'fail', message: event.reason }]
      // A submission without `--wait` is refused in the same way if the mesh has too few devices.
      const shortage = s.record.spec.wait ? undefined : shortageAtStart(s)
      return shortage === undefined
        ? []
        : [{ type: 'fail', message: `${event.reason}; ${shortage}; fix that node, or ask for fewer devices` }]
    }
    case 'decided':
      s.disturbedAt = env.now
      s.proposing = false
      learn(s, event.group)
      return s.phase === 'running' ? [] : enter(s, 'running', '', [])
    case 'learned':
      learn(s, event.group)
      return []
    case 'undecided':
      s.proposing = false
      s.notBefore = env.now + PROPOSAL_RETRY_MS
      return enter(s, 'paused', event.message, event.missing)
    case 'started':
      if (s.starting.has(event.slot)) s.starting.set(event.slot, { ...s.starting.get(event.slot), since: env.now, started: true })
      return []
    case 'requeued':
      s.requeueing = false
      // Trainers in other slots may have appeared in the meantime, and they keep running.
      for (const [trainer, e] of s.trainers) {
        if (!event.slots.includes(e.member.slot)) continue
        end(s, trainer)
        s.trainers.delete(trainer)
      }
      for (const slot of event.slots) s.starting.delete(slot)
      s.initial = undefined
      return reconcile(s, env)
    case 'tick':
      return reconcile(s, env)
  }
}

/** Whether the job may be running on nodes that this one cannot reach. */
function mayBeCutOff({ group, record, alive, left }: CoordinatorState): boolean {
  const isAway = (node: string) => !alive.includes(node) && !left.includes(node)
  if (group !== undefined) return group.members.some(member => isAway(member.node))
  return 2 * record.voters.filter(isAway).length >= record.voters.length
}

/** Whether a trainer that has not crashed may yet get the job past the crash. A part of a split model cannot do that alone. */
function mayStillSucceed(s: CoordinatorState): boolean {
  const hopeful = [...s.trainers.values()].filter(e => s.replica === undefined || !e.ready).map(e => e.member.slot)
  return mayBeCutOff(s) || [...hopeful, ...s.starting.keys()].some(slot => !s.failures.crashes.has(slot))
}

/** Says why a job has no slots. The plan knows only that some slots are out of the question, and not that they have failed the job. */
function waitMessage(s: CoordinatorState): string {
  const { share, causes } = s
  const { waits = 'no device is available yet', fit } = share
  const cause = [...causes.values()].at(-1)
  if (cause === undefined) return waits
  if (fit.every(slot => causes.has(slot))) return `waits to try again after a failure: ${cause}`
  const shortage = shortageAtStart(s)
  if (shortage !== undefined) return `waits to try again, since ${shortage}: ${cause}`
  return `${waits}; it avoids ${causes.size === 1 ? 'a device' : `${causes.size} devices`} for now after a failure: ${cause}`
}

/** Describes a job that has not begun, and whose minimum the mesh could meet only with the devices that cannot run it. */
function shortageAtStart({ share, group, initial, ineligible, record }: CoordinatorState): string | undefined {
  if (share.begun || group !== undefined || initial !== undefined) return undefined
  const { trainers } = record.spec
  if (trainers === 'all') return undefined
  const min = typeof trainers === 'number' ? trainers : trainers.min
  const out = share.fit.filter(slot => ineligible.has(slot))
  const left = share.fit.length - out.length
  if (left === 0 || left >= min || share.fit.length < min) return undefined
  const named = out.length > 1 ? `${out[0]} and ${out.length - 1} more` : out[0]
  return `the job needs ${min} devices and cannot start without ${named}`
}

/** Whether the devices that have not failed a job with a split model are too few for one replica. */
function noReplicaIsLeft(s: CoordinatorState, afterFailover: boolean): boolean {
  const hasTrained = s.share.begun === true || s.group !== undefined
  const hasGivenUp = (slot: string) => (hasTrained ? hasFailed(s.failures, slot, afterFailover) : s.ineligible.has(slot))
  const left = s.share.fit.filter(slot => !hasGivenUp(slot)).map(name => ({ name }))
  return s.replica !== undefined && left.length < s.share.fit.length && capacity(s, left) === 0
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

function reconcile(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  if (s.phase !== 'running') s.pace.since = env.now
  const alive = new Set(s.alive)
  const isOnLiveNode = (slot: string): boolean => alive.has(slot.slice(0, slot.indexOf('/')))
  for (const [trainer, e] of s.trainers)
    if (!alive.has(e.member.node) || env.now - e.seen >= HEARTBEAT_TIMEOUT_MS) s.trainers.delete(trainer)
  for (const [slot, { since, started }] of s.starting) {
    if (!isOnLiveNode(slot) || (started && env.now - since > START_TIMEOUT_MS)) s.starting.delete(slot)
  }
  for (const [slot, until] of s.refused) {
    if (env.now <= until && isOnLiveNode(slot)) continue
    s.refused.delete(slot)
    s.ineligible.delete(slot)
    s.causes.delete(slot)
  }
  for (const [slot, { node }] of s.evictions) if (!s.alive.includes(node)) s.evictions.delete(slot)
  // A new coordinator first waits for the heartbeats of running trainers. Only after that can it tell which are missing.
  if (isListening(s, env.now) || s.requeueing) return []
  if (leavesAllSlots(s, env.now) || losesAllLeaders(s, env.now)) {
    const waits = 'it moves to other devices'
    s.requeueing = true
    return [...enter(s, 'waiting', waits, []), { type: 'requeue', waits }]
  }
  const effects = [...followReports(s, env), ...reconcileSlots(s, env)]
  if (s.share.slots.length === 0) return effects
  effects.push(...(s.synchronous ? regroup(s, env) : begin(s, env)))
  return effects
}

/** Whether a script gets other slots for all of its ranks. It must stop first, because new ranks would not wait for its last snapshot. */
function leavesAllSlots(s: CoordinatorState, now: number): boolean {
  if (!s.runsScript || s.share.slots.length === 0) return false
  const ranks = s.group?.members.flatMap(member => s.trainers.get(member.trainer) ?? []) ?? []
  return ranks.length > 0 && ranks.every(e => !isAllocated(s, e.member.slot) && now - e.first >= SETTLE_MS)
}

/** Whether the trainers that hold an asynchronous job's state must all release their devices, and only followers are left to take it. */
function losesAllLeaders(s: CoordinatorState, now: number): boolean {
  const all = [...s.trainers.values()]
  if (s.share.slots.length === 0 || !all.some(e => e.follows)) return false
  const leaders = all.filter(e => e.generation > 0)
  const areReleased = leaders.every(e => !isAllocated(s, e.member.slot) && now - e.first >= SETTLE_MS)
  return areReleased && s.share.slots.every(slot => leaders.some(e => e.member.node === slot.node))
}

/** Starts trainers in the slots that are allocated to the job, and stops those in other slots. */
function reconcileSlots(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  const { slots } = s.share
  if (slots.length === 0) {
    const waits = waitMessage(s)
    // The reason changes as other jobs come and go, so the status is updated without an event.
    if (s.phase === 'waiting') s.message = waits
    const effects = enter(s, 'waiting', waits, [])
    // The plan does not yet account for a trainer that has only just appeared.
    if (s.trainers.size + s.starting.size === 0 || [...s.trainers.values()].some(e => env.now - e.first < SETTLE_MS)) return effects
    s.requeueing = true
    return [...effects, { type: 'requeue', waits }]
  }
  const effects: CoordinatorEffect[] = []
  const used = new Set([...s.trainers.values()].map(e => e.member.slot))
  for (const slot of s.starting.keys()) used.add(slot)
  const missing = [...allocatedSlots(s)].flatMap(([name, slot]) => (!used.has(name) && s.alive.includes(slot.node) ? slot : []))
  // The first slots are taken together, so that two large jobs cannot each hold a few and wait for the other's.
  const whole = missing.every(slot => slot.free)
  const parts = s.replica && missing.length > 0 ? partsFor(s, s.replica, missing) : undefined
  for (const slot of missing) {
    const name = slotName(slot)
    const part = parts?.get(slot)
    if (!slot.free || s.refused.has(name) || (used.size === 0 && !whole) || (parts !== undefined && part === undefined)) continue
    const holds = part === undefined ? {} : { part }
    s.starting.set(name, { since: env.now, started: false, ...holds })
    effects.push({ type: 'start', node: slot.node, slot: name, device: slot.device, ...holds })
  }
  // A trainer keeps its part for life, so one whose part is not needed is stopped. The next trainer in its slot gets another.
  const surplus = s.replica === undefined ? [] : placeParts(s, s.replica).surplus
  for (const e of surplus) if (env.now - e.first >= SETTLE_MS) effects.push(dismiss(s, e))
  if (s.phase === 'waiting' && s.starting.size > 0) effects.push(...enter(s, 'starting', '', []))
  else if (s.phase !== 'paused' && used.size + s.starting.size === 0 && !whole) {
    // Its own trainers have the devices, and are too busy to report.
    const isBusy = s.phase !== 'waiting' && missing.every(slot => slot.free || slot.isOwn)
    effects.push(...(isBusy ? enter(s, 'starting', '', []) : enter(s, 'waiting', 'the devices that it was given are not free yet', [])))
  }
  // A member of the group is released by the next generation.
  const grouped = new Set(s.group?.members.map(m => m.trainer))
  for (const e of s.trainers.values()) {
    // The plan does not yet account for a trainer that has only just appeared, such as one that was restarted.
    if (e.leaves || grouped.has(e.member.trainer) || isAllocated(s, e.member.slot) || env.now - e.first < SETTLE_MS) continue
    if (!s.synchronous && e.generation > 0 && !training(s).some(m => isAllocated(s, m.slot))) continue
    effects.push(dismiss(s, e))
  }
  return effects
}

/** Proposes the next generation of a synchronous job if its members differ from the live trainers. */
function regroup(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  if (s.proposing || env.now < s.notBefore) return []
  const { group, replica } = s
  if (group === undefined) {
    if (!allReady(s, env)) return []
    const ready = [...s.trainers.values()].filter(e => e.ready && isAllocated(s, e.member.slot))
    const members = replica === undefined ? ready.map(e => e.member) : firstReplicas(s, replica)
    return replica !== undefined && members.length === 0 ? [] : propose(s, { members }, s.record.voters, REASONS.start)
  }
  const change = replica === undefined ? afterRound(s, group, changeOfRanks(s, group, env)) : changeOfReplicas(s, replica, group, env)
  const { members, lost, released, joined, changed } = change
  if (awaitsStage(s, group)) return propose(s, change, group.voters, REASONS.stage)
  // A vote for a generation that was never decided leaves its trainers frozen.
  const frozen = group.members.some(m => (s.trainers.get(m.trainer)?.fence ?? 0) > group.generation)
  const votersLeft = renewsVoters(group.voters, s.alive, s.left)
  const broken =
    frozen || votersLeft || (s.peerFailure?.generation === group.generation && env.now - s.peerFailure.at >= BROKEN_CHANNEL_DELAY_MS)
  const isDue = broken || hasPaused(s, group) || (changed && !awaitsPause(s, group, change, env.now))
  if (!isDue) return keepRunning(s, group.members, env)
  if (members.length === 0) {
    // A job that was preempted restarts in the same way as it first started.
    if (s.phase === 'waiting' || s.phase === 'starting') return []
    const message =
      replica === undefined
        ? 'every trainer is gone; waiting for a free device'
        : 'no replica of the model is whole; waiting for trainers to replace the lost parts'
    return enter(s, 'paused', message, [...new Set(lost.map(m => m.node))])
  }
  const otherReason = () => {
    if (frozen) return VOTING_REASONS.openVote
    if (votersLeft) return VOTING_REASONS.voterLeft
    if (broken) return s.peerFailure?.reason === REASONS.rdma ? REASONS.rdma : 'a channel broke'
    return votersOf(group.job, members, s.alive).length > group.voters.length ? VOTING_REASONS.newVoters : 'a joining trainer was lost'
  }
  const stopped = lost.filter(m => s.stopped?.has(m.trainer)).length
  const counts = { lost: lost.length - stopped, released: released + stopped, joined }
  return propose(s, change, group.voters, reasonOf(counts, changed ? [] : [otherReason()]))
}

/** Updates the status of a job whose trainers need no change, or fails it if they are deadlocked. */
function keepRunning(s: CoordinatorState, members: readonly GroupMember[], env: Env): CoordinatorEffect[] {
  const waits = members.map(member => s.trainers.get(member.trainer)?.waits).find(reason => reason !== undefined)
  if (waits !== undefined) return enter(s, 'running', waits, [])
  const stall = s.idles ? '' : stallMessage(s.pace, members, s.trainers, env.now)
  const unsaved = whyUnsaved(s)
  const effects = enter(s, 'running', stall || (unsaved === undefined ? '' : `no checkpoint can be written: ${unsaved}`), [])
  const message = deadlockMessage(s, env.now)
  return message === undefined ? effects : [{ type: 'fail', message }]
}

function propose(
  s: CoordinatorState,
  { members, spare }: Pick<GroupChange, 'members' | 'spare'>,
  voters: string[],
  reason: string
): CoordinatorEffect[] {
  s.proposing = true
  return [{ type: 'propose', generation: (s.group?.generation ?? 0) + 1, voters, members, ...(spare && { spare }), reason }]
}

/** Starts an asynchronous job once its initial trainers are ready. Later trainers join without a vote. */
function begin(s: CoordinatorState, env: Env): CoordinatorEffect[] {
  const running = [...s.trainers.values()].filter(e => e.generation > 0)
  // If every trainer that held the model state is gone, the live ones restart from the last checkpoint.
  const lost = running.length === 0 && s.initial?.every(t => !s.trainers.has(t))
  if (s.initial !== undefined && !lost) {
    return [...keepRunning(s, training(s), env), ...reportMembers(s)]
  }
  if (running.length > 0) {
    // An earlier coordinator started the job, so the trainers that are not training yet join it.
    s.initial = []
    return [...enter(s, 'running', '', []), ...reportMembers(s)]
  }
  if (!allReady(s, env)) return []
  const initial = [...s.trainers.values()].filter(e => e.ready && !e.follows && isAllocated(s, e.member.slot))
  // The followers of a leader that has just exited have yet to replace it.
  if (initial.length === 0) return []
  s.initial = initial.map(e => e.member.trainer).sort()
  return [...enter(s, 'running', '', []), ...reportMembers(s)]
}
