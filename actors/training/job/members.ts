import type { Env } from '../../../common/index.ts'
import type { CoordinatorEffect, CoordinatorState } from './coordinator-core.ts'
import type { GroupMember } from './records.ts'

/** One that has been asked to start and has not after so long is not waited for, ms. */
const SLOW_START = 5000
/** Newcomers are gathered this long before a generation is proposed for them, ms. */
export const SETTLE = 300

export function slotName(slot: { node: string; device: string }): string {
  return `${slot.node}/${slot.device}`
}

/** Whether a slot is among those that the job may use. */
export function mine(s: CoordinatorState, slot: string): boolean {
  return s.share.slots.some(given => slotName(given) === slot)
}

/** Whether everybody the job starts with is there. */
export function complete(s: CoordinatorState, env: Env): boolean {
  const ready = [...s.trainers.values()].filter(e => e.ready && mine(s, e.member.slot))
  const wanted = s.share.slots.length
  if (wanted === 0) return false
  const { trainers, scaleLr } = s.record.spec
  if (typeof trainers === 'number') return ready.length >= wanted
  const settled = ready.length > 0 && ready.every(e => env.now - e.since >= SETTLE)
  // Nodes that fetch a large model come later, unless the rate goes by how many begin.
  const late = [...s.starting.values()].filter(({ since, started }) => !started && env.now - since > SLOW_START)
  const slow =
    scaleLr && s.synchronous && s.group === undefined
      ? 0
      : Math.min(late.length, Math.max(0, wanted - (trainers === 'all' ? 1 : trainers.min)))
  return settled && s.starting.size === slow && ready.length === s.trainers.size && ready.length >= wanted - slow
}

/** Whether a member of a synchronous job's group has the state with which it began: a newcomer is yet to take it over. */
export function holdsState({ group, trainers }: CoordinatorState, { trainer }: GroupMember): boolean {
  if (group?.resume.from.includes(trainer)) return true
  return (trainers.get(trainer)?.progress.step ?? 0) >= (group?.resume.step ?? 0)
}

/** Of a synchronous job: the trainers of its group that have its state. */
export function holders(s: CoordinatorState): GroupMember[] {
  return s.group?.members.filter(m => s.trainers.has(m.trainer) && holdsState(s, m)) ?? []
}

/** Trainers of which some cannot reach others, and which of them hold the job's state. */
export interface Parted {
  members: readonly GroupMember[]
  resume: { from: readonly string[] }
}

/** Returns the live trainers among which an eviction is decided. In an asynchronous job, the reporter may still be joining. */
export function partedOf(s: CoordinatorState, reporter: string): Parted {
  const members = s.synchronous
    ? (s.group?.members.filter(m => s.trainers.has(m.trainer)) ?? [])
    : [...s.trainers.values()].filter(e => e.generation > 0 || e.member.trainer === reporter).map(e => e.member)
  return { members, resume: { from: (s.synchronous ? holders(s) : training(s)).map(m => m.trainer) } }
}

/** Of an asynchronous job: the trainers that hold its state. */
export function training(s: CoordinatorState): GroupMember[] {
  return [...s.trainers.values()].filter(e => e.generation > 0 || s.initial?.includes(e.member.trainer)).map(e => e.member)
}

/** Says who trains an asynchronous job, where that has changed. */
export function tell(s: CoordinatorState): CoordinatorEffect[] {
  const members = training(s)
    .map(m => m.trainer)
    .sort()
  const before = s.told
  const lost = before?.filter(t => !members.includes(t)).length ?? 0
  const joined = members.filter(t => !before?.includes(t)).length
  if (members.length === 0 || lost + joined === 0) return []
  s.told = members
  const changes = [lost > 0 ? `lost ${lost}` : '', joined > 0 ? `joined ${joined}` : '']
  const reason =
    before === undefined
      ? s.initial?.length === 0
        ? 'watched over by another node now'
        : 'start'
      : changes.filter(c => c !== '').join(', ')
  return [{ type: 'members', members, reason }]
}
