import type { Env } from '../../common/index.ts'
import { REASONS, reasonOf, VOTING_REASONS } from '../events/generation-cause.ts'
import type { GroupMember, GroupRecord } from '../records.ts'
import type { CoordinatorEffect, CoordinatorState, Slot, TrainerRecord } from './state.ts'

/** A job does not wait longer than this for a node that has not yet started its trainer. */
const SLOW_START_MS = 5000
/** Joining trainers are collected for this long, so that one generation admits all of them. */
export const SETTLE_MS = 300

export function slotName(slot: { node: string; device: string }): string {
  return `${slot.node}/${slot.device}`
}

/** A decision looks up the slot of every trainer, and a share is replaced as a whole. */
const slotIndexes = new WeakMap<readonly Slot[], Map<string, Slot>>()

/** Returns the slots that are allocated to the job, by name. */
export function allocatedSlots({ share: { slots } }: CoordinatorState): ReadonlyMap<string, Slot> {
  if (!slotIndexes.has(slots)) slotIndexes.set(slots, new Map(slots.map(slot => [slotName(slot), slot])))
  return slotIndexes.get(slots)!
}

export function isAllocated(s: CoordinatorState, slot: string): boolean {
  return allocatedSlots(s).has(slot)
}

const donorSets = new WeakMap<GroupRecord, Set<string>>()

/** Whether a generation began with this trainer's state. */
export function isDonor(group: GroupRecord, trainer: string): boolean {
  if (!donorSets.has(group)) donorSets.set(group, new Set(group.resume.from))
  return donorSets.get(group)!.has(trainer)
}

/** Whether all trainers that the job starts with are ready. */
export function allReady(s: CoordinatorState, env: Env): boolean {
  const ready = [...s.trainers.values()].filter(e => e.ready && isAllocated(s, e.member.slot))
  const wanted = s.share.slots.length
  if (wanted === 0) return false
  const { trainers } = s.record.spec
  if (typeof trainers === 'number') return ready.length >= wanted
  const settled = ready.length > 0 && ready.every(e => env.now - e.since >= SETTLE_MS)
  // Nodes that are still fetching large inputs or installing join later, unless the job's result depends on the initial world size.
  const fetching = [...s.starting.values()].filter(({ since, started }) => !started && env.now - since > SLOW_START_MS)
  const installing = [...s.trainers.values()].filter(e => e.installs && !e.ready)
  const dispensable = s.waitForSlowNodes && s.group === undefined ? 0 : Math.max(0, wanted - (trainers === 'all' ? 1 : trainers.min))
  const slow = Math.min(fetching.length + installing.length, dispensable)
  return settled && s.starting.size + s.trainers.size - ready.length === slow && ready.length >= wanted - slow
}

/** Whether a member of a synchronous group has the state that the generation began with. A joining trainer must copy it first. */
export function holdsState({ group, trainers }: CoordinatorState, { trainer }: GroupMember): boolean {
  if (group !== undefined && isDonor(group, trainer)) return true
  // A trainer whose own state is being overwritten still reports the step of that one.
  if (trainers.get(trainer)?.lacksState) return false
  return (trainers.get(trainer)?.progress.step ?? 0) >= (group?.resume.step ?? 0)
}

/** Whether no further joiner is worth waiting for. None is once the members have been asked to pause. */
export function haveSettled(s: CoordinatorState, joiners: readonly TrainerRecord[], env: Env): boolean {
  return s.pausing === s.group?.generation || joiners.every(e => env.now - e.since >= SETTLE_MS)
}

/** The members that the next generation would have, and how they differ from the group's. */
export interface GroupChange {
  members: GroupMember[]
  /** With a split model: the other live trainers. */
  spare?: GroupMember[]
  lost: GroupMember[]
  released: number
  joined: number
  changed: boolean
}

/** Returns the live trainers that should form the next generation of a job whose trainers each hold the whole model. */
export function changeOfRanks(s: CoordinatorState, group: GroupRecord, env: Env): GroupChange {
  const current = new Set(group.members.map(m => m.trainer))
  const lost = group.members.filter(m => !s.trainers.has(m.trainer))
  const given = group.members.filter(m => s.trainers.has(m.trainer) && isAllocated(s, m.slot))
  // A trainer that has to release its device stays until another one has copied the model state.
  const kept = given.some(m => holdsState(s, m)) ? given : group.members.filter(m => s.trainers.has(m.trainer))
  const released = group.members.length - lost.length - kept.length
  const fresh = [...s.trainers.values()].filter(e => e.ready && !current.has(e.member.trainer) && isAllocated(s, e.member.slot))
  const settled = fresh.length > 0 && haveSettled(s, fresh, env)
  const joining = kept.length > 0 ? settled : allReady(s, env)
  const members = [...kept, ...(joining ? fresh.map(e => e.member) : [])]
  const joined = members.length - kept.length
  return { members, lost, released, joined, changed: members.length !== group.members.length || joined > 0 }
}

/** Returns the members of a synchronous group that hold the model state. */
export function holders(s: CoordinatorState): GroupMember[] {
  return s.group?.members.filter(m => s.trainers.has(m.trainer) && holdsState(s, m)) ?? []
}

/** The trainers among which an eviction is decided, and those of them that hold the model state. */
export interface EvictionCandidates {
  members: readonly GroupMember[]
  resume: { from: readonly string[] }
}

/** Returns the live trainers among which an eviction is decided. In an asynchronous job, the reporter may still be joining. */
export function evictionCandidates(s: CoordinatorState, reporter: string): EvictionCandidates {
  const members = s.synchronous
    ? (s.group?.members.filter(m => s.trainers.has(m.trainer)) ?? [])
    : [...s.trainers.values()].filter(e => e.generation > 0 || e.follows || e.member.trainer === reporter).map(e => e.member)
  return { members, resume: { from: (s.synchronous ? holders(s) : training(s)).map(m => m.trainer) } }
}

/** Returns the trainers of an asynchronous job that hold the model state. */
export function training(s: CoordinatorState): GroupMember[] {
  const initial = new Set(s.initial)
  return [...s.trainers.values()].filter(e => e.generation > 0 || initial.has(e.member.trainer)).map(e => e.member)
}

/** Returns those trainers, and the others that compute for them on their nodes. */
export function working(s: CoordinatorState): GroupMember[] {
  const leaders = training(s)
  const nodes = new Set(leaders.map(m => m.node))
  const followers = [...s.trainers.values()].filter(e => e.follows && e.ready && nodes.has(e.member.node))
  return [...leaders, ...followers.map(e => e.member)]
}

/** Returns why the job could not write a checkpoint now, if it could not. Any trainer can write one, but a split model needs all. */
export function whyUnsaved(s: CoordinatorState): string | undefined {
  const reasons = (s.synchronous ? holders(s) : training(s)).map(member => s.trainers.get(member.trainer)?.cannotSave)
  return s.replica === undefined && reasons.includes(undefined) ? undefined : reasons.find(reason => reason !== undefined)
}

/** Notes that a trainer's end is no failure, and forgets those whose end has been reported. */
export function recordStop(s: CoordinatorState, trainer: string): void {
  const members = s.group?.members.map(m => m.trainer) ?? s.told ?? []
  s.stopped = new Set(members.filter(member => member === trainer || s.stopped?.has(member)))
}

/** Reports the trainers of an asynchronous job if they have changed. */
export function reportMembers(s: CoordinatorState): CoordinatorEffect[] {
  const group = working(s).sort((a, b) => (a.trainer < b.trainer ? -1 : 1))
  const members = group.map(m => m.trainer)
  const before = s.told
  const known = new Set(before)
  const joined = members.filter(t => !known.has(t)).length
  const lost = known.size + joined - members.length
  if (members.length === 0 || lost + joined === 0) return []
  s.told = members
  const firstReason = s.initial?.length === 0 ? VOTING_REASONS.moved : REASONS.start
  const released = [...known].filter(trainer => s.stopped?.has(trainer)).length
  const reason = before === undefined ? firstReason : reasonOf({ lost: lost - released, released, joined })
  return [{ type: 'members', members: group, reason }]
}

/** Whether all members have left their generation for the next stage of their script. */
export function awaitsStage({ trainers }: CoordinatorState, { members, generation }: GroupRecord): boolean {
  const records = members.map(member => trainers.get(member.trainer))
  return records.length > 0 && records.every(e => e?.awaitsStage && e.generation === generation)
}
