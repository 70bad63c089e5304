// Decides which part of a split model the trainer in each slot holds, and which trainers form the next generation.
import type { Env } from '../../common/index.ts'
import { domainOf, type ReplicaLayout } from '../queue/types.ts'
import { type GroupMember, type GroupRecord, replicaMembers } from '../records.ts'
import { allocatedSlots, allReady, type GroupChange, haveSettled, isAllocated, isDonor, slotName } from './members.ts'
import { formReplicas } from './replicas.ts'
import type { CoordinatorState, Slot, TrainerRecord } from './state.ts'

/** The parts that the job's slots have room for, after its trainers have taken theirs. */
interface Placement {
  /** The trainers whose part is needed in their slot. */
  placed: TrainerRecord[]
  /** The trainers in the job's slots whose part has enough other holders. They must make way for another part. */
  surplus: TrainerRecord[]
  /** The parts that have no trainer yet, in ascending order, by `domainOf`. */
  open: Map<string, number[]>
}

/** Gives each part an equal number of the job's slots. If a part has too many trainers, those with the newest state stay. */
export function placeParts(s: CoordinatorState, layout: ReplicaLayout): Placement {
  const open = new Map<string, number[]>()
  for (const [domain, slots] of Map.groupBy(allocatedSlots(s).keys(), slot => domainOf(layout, slot))) {
    const replicas = Math.floor(slots.length / layout.parts)
    open.set(
      domain,
      Array.from({ length: replicas * layout.parts }, (_, i) => Math.floor(i / replicas))
    )
  }
  const take = (slot: string, part: number | undefined): boolean => {
    const parts = open.get(domainOf(layout, slot)) ?? []
    const at = parts.indexOf(part ?? -1)
    return at >= 0 && parts.splice(at, 1).length > 0
  }
  const training = new Set(replicaMembers(s.group).map(member => member.trainer))
  const rank = ({ member: { trainer } }: TrainerRecord) => Number(training.has(trainer)) + 2 * Number(holdsPart(s, trainer))
  const trainers = [...s.trainers.values()]
    .filter(e => isAllocated(s, e.member.slot))
    .sort((a, b) => rank(b) - rank(a) || a.first - b.first)
  const placed = trainers.filter(e => take(e.member.slot, e.member.part))
  for (const [slot, { part }] of s.starting) if (isAllocated(s, slot)) take(slot, part)
  const isPlaced = new Set(placed)
  return { placed, surplus: trainers.filter(e => !isPlaced.has(e)), open }
}

/** Whether a trainer has the state that the group began with, or a later one. */
export function holdsPart({ group, trainers }: CoordinatorState, trainer: string): boolean {
  if (group === undefined) return false
  const { origin, progress } = trainers.get(trainer) ?? {}
  const isAtStart = origin === group.resume.origin && progress?.step === group.resume.step
  return isDonor(group, trainer) || origin === group.generation || isAtStart
}

/**
 * Chooses the parts for slots that have no trainer. Earlier parts get the devices with more memory. Among equal devices, the holders of a
 * part are spread over the nodes, so that the loss of a node does not take them all.
 */
export function partsFor(s: CoordinatorState, layout: ReplicaLayout, slots: readonly Slot[]): Map<Slot, number | undefined> {
  const { open } = placeParts(s, layout)
  const ordered = slots.toSorted((a, b) => (b.memory ?? 0) - (a.memory ?? 0) || (slotName(a) < slotName(b) ? -1 : 1))
  const chosen = new Map<Slot, number | undefined>()
  for (const [domain, inDomain] of Map.groupBy(ordered, slot => domainOf(layout, slotName(slot)))) {
    for (const equal of Map.groupBy(inDomain, slot => slot.memory ?? 0).values()) {
      // A node's slots are adjacent, so they get different parts.
      const parts = inRotation(open.get(domain)?.splice(0, equal.length) ?? [])
      for (const [i, slot] of equal.entries()) chosen.set(slot, parts[i])
    }
  }
  return chosen
}

/** Reorders sorted parts such as 0, 0, 1, 1 into 0, 1, 0, 1. */
function inRotation(parts: readonly number[]): number[] {
  const turns = parts.map((part, i) => ({ part, turn: i - parts.indexOf(part) }))
  return turns.sort((a, b) => a.turn - b.turn).map(({ part }) => part)
}

/** Returns the members for the first generation, which are none until they make up a replica. */
export function firstReplicas(s: CoordinatorState, layout: ReplicaLayout): GroupMember[] {
  const ready = placeParts(s, layout).placed.filter(e => e.ready)
  return formReplicas(layout, membersOf(ready), undefined)
}

/** Returns the replicas that the live trainers can form, and how they differ from the group's. */
export function changeOfReplicas(s: CoordinatorState, layout: ReplicaLayout, group: GroupRecord, env: Env): GroupChange {
  const training = replicaMembers(group)
  const trains = isAmong(training)
  const alive = training.filter(member => s.trainers.has(member.trainer))
  const { placed } = placeParts(s, layout)
  const kept = placed.filter(e => trains(e.member.trainer))
  const fresh = placed.filter(e => e.ready && !trains(e.member.trainer))
  const canContinue = formReplicas(layout, membersOf(kept), group).length > 0
  const settled = haveSettled(s, fresh, env)
  const joining = canContinue ? settled : kept.length + fresh.length >= s.share.slots.length || allReady(s, env)
  const wanted = formReplicas(layout, membersOf(joining ? [...kept, ...fresh] : kept), group)
  // Trainers that have to release their devices go on until others can replace them.
  const members = wanted.length > 0 ? wanted : formReplicas(layout, alive, group)

  const lost = group.members.filter(member => !s.trainers.has(member.trainer))
  const staying = members.filter(member => trains(member.trainer)).length
  const hasStepped = alive.some(({ trainer }) => s.trainers.get(trainer)!.progress.step > group.resume.step && holdsPart(s, trainer))
  const donors = group.members.filter(member => member.replica === undefined && s.trainers.has(member.trainer))
  const released = alive.length - staying + (hasStepped ? donors.length : 0)
  const joined = members.length - staying
  const isMember = isAmong(members)
  const spare = membersOf([...s.trainers.values()]).filter(({ trainer }) => !isMember(trainer))
  return { members, spare, lost, released, joined, changed: lost.length + released + joined > 0 || members.length === 0 }
}

function isAmong(members: readonly GroupMember[]): (trainer: string) => boolean {
  const trainers = new Set(members.map(member => member.trainer))
  return trainer => trainers.has(trainer)
}

function membersOf(trainers: readonly TrainerRecord[]): GroupMember[] {
  return trainers.map(e => e.member)
}
