// Chooses the state from which a job with a split model continues. See docs/internals/replicas.md.
//
// A part's state is identified by its step and its origin, which is the generation that applied that step or loaded it. Parts are not
// hashed, because a hash waits for the device, which may be waiting for another part.
import { UnreachableError } from '../../common/index.ts'
import type { ReplicaLayout } from '../queue/types.ts'
import { type GroupMember, type GroupRecord, type Progress, replicaMembers, type Start, type VoterReport } from '../records.ts'
import { formReplicas } from './replicas.ts'

/** A state of the whole model. Parts fit together if they have the same step and the same origin, the generation that applied that step. */
interface Version {
  origin: number
  progress: Progress
  /** The trainers whose part is in this state, or will be once they apply the step that they have prepared. */
  holders: GroupMember[]
}

type Reports = ReadonlyMap<string, VoterReport['trainers'][number]>

export interface ReplicaChoice {
  generation: number
  /** The trainers that may form replicas. */
  members: readonly GroupMember[]
  /** Live trainers that may not, but can hand over their state. */
  spare?: readonly GroupMember[]
  /** The trainers of the previous generation that had sent no heartbeat when the members were chosen. */
  lost?: readonly GroupMember[]
  reports: readonly VoterReport[]
  before?: GroupRecord
  /** Where to start if no state is complete, or why that is not known yet. */
  start: Start | Error
  /** The highest step of the previous generation that a heartbeat has reported. */
  reached?: number
}

/**
 * Returns the members of the next generation and the state that it starts from. That is the newest state of which every part has a holder,
 * or else the last checkpoint.
 *
 * @throws UnreachableError if a trainer that did not report may hold a missing part
 * @throws `start` if that is an error and no state is complete
 */
export function chooseReplicas(layout: ReplicaLayout, choice: ReplicaChoice): Pick<GroupRecord, 'members' | 'resume'> {
  const { before, start } = choice
  const reports: Reports = new Map(choice.reports.flatMap(report => report.trainers).map(state => [state.trainer, state]))
  const present = [...choice.members, ...(choice.spare ?? [])].map(({ replica: _, ...member }) => member)
  const chosen = chooseVersion(layout, choice, present, reports)
  if (chosen === undefined && start instanceof Error) throw start

  const training = formReplicas(layout, choice.members, before)
  const trains = (member: GroupMember) => training.some(({ trainer }) => trainer === member.trainer)
  const donors = [...Map.groupBy(chosen?.holders ?? [], holder => holder.part).values()].flatMap(holders =>
    holders.some(trains) ? holders.filter(trains) : holders.slice(0, 1)
  )
  // A change of voters can leave no whole replica. The trainers then wait in a generation that does not train.
  const waiting = training.length === 0 ? present : donors.filter(donor => !trains(donor))
  const members = [...training, ...waiting].sort((a, b) => (a.trainer < b.trainer ? -1 : 1))

  const { founders: _, ...progress }: Start = chosen?.progress ?? (start as Start)
  const steps = [...reports.values()].flatMap(state =>
    state.initialised && state.origin === before?.generation ? state.progress.step : []
  )
  // Heartbeats include the local steps of an open round, which every change of generation repeats.
  const reached = chosen === undefined ? (choice.reached ?? 0) : 0
  const lostSteps = Math.max(before?.resume.step ?? 0, reached, ...steps) - progress.step
  const from = donors.map(donor => donor.trainer).sort()
  return {
    members,
    resume: { ...progress, hash: '', from, origin: chosen?.origin ?? choice.generation, ...(lostSteps > 0 && { lostSteps }) }
  }
}

/** Tells the user that a generation begins with an earlier state than the job had reached. */
export function lostStepsMessage({ step, lostSteps, checkpoint, from }: GroupRecord['resume']): string {
  const place = checkpoint !== undefined ? 'its checkpoint' : from.length > 0 ? 'the last complete state' : 'its start'
  const steps = `${lostSteps} ${lostSteps === 1 ? 'step' : 'steps'}`
  return `a part of the model has lost all its holders, so the job returns to ${place} at step ${step} and loses ${steps}`
}

function chooseVersion(layout: ReplicaLayout, choice: ReplicaChoice, present: GroupMember[], reports: Reports): Version | undefined {
  const { before, start, lost = [] } = choice
  const isCurrent = ({ origin, progress }: Version) =>
    origin === before?.generation || (origin === before?.resume.origin && progress.step === before.resume.step)
  const complete = (trainers: readonly GroupMember[]) =>
    versionsOf(trainers, reports).filter(({ holders }) => new Set(holders.map(holder => holder.part)).size === layout.parts)
  const among = (members: readonly GroupMember[]) => present.filter(({ trainer }) => members.some(member => member.trainer === trainer))
  const namesOf = (members: readonly GroupMember[]) => members.map(member => member.trainer).join(', ')

  // If a later checkpoint may still arrive, no state that was left behind counts as recent enough.
  const saved = !(start instanceof Error) ? start.step : before === undefined ? 0 : Number.POSITIVE_INFINITY
  const versions = complete(present)
  const chosen = versions.find(isCurrent) ?? versions.find(version => version.progress.step >= saved)
  // A step is applied only after all trainers have prepared it, so one trainer of each part knows of every step that was applied.
  if (before === undefined || complete(among(replicaMembers(before))).some(isCurrent)) return chosen

  const silent = among(before.members).filter(member => !reports.has(member.trainer))
  if (silent.length > 0)
    throw new UnreachableError(`trainers ${namesOf(silent)} may hold the job's state, but their nodes did not vote; retrying`)
  const best = complete([...present, ...lost]).find(isCurrent)
  if (best !== undefined && best.progress.step > (chosen?.progress.step ?? (start instanceof Error ? -1 : start.step))) {
    const absent = best.holders.filter(holder => lost.includes(holder))
    throw new UnreachableError(`trainers ${namesOf(absent)} hold the job's state but have sent no heartbeat; retrying`)
  }
  return chosen
}

/** Returns the states that these trainers hold a part of, newest first. */
function versionsOf(trainers: readonly GroupMember[], reports: Reports): Version[] {
  const versions = new Map<string, Version>()
  for (const member of trainers) {
    const state = reports.get(member.trainer)
    if (!state?.initialised || state.origin === undefined) continue
    for (const { origin, progress } of [{ origin: state.origin, progress: state.progress }, ...(state.prepared ? [state.prepared] : [])]) {
      const key = `${origin}/${progress.step}`
      const version = versions.get(key) ?? { origin, progress, holders: [] }
      version.holders.push(member)
      versions.set(key, version)
    }
  }
  return [...versions.values()].sort((a, b) => b.origin - a.origin || b.progress.step - a.progress.step)
}
