// Arranges the trainers of a job whose model is split into parts. See docs/internals/replicas.md.
import { domainOf, type ReplicaLayout } from '../queue/types.ts'
import { type GroupMember, type GroupRecord, replicaMembers } from '../records.ts'

/**
 * Forms as many whole replicas from these trainers as possible, and numbers them. Replicas of the previous generation stay together. Of
 * the other trainers, those that trained in it are used first, because they hold the newest state.
 *
 * @returns the members of the replicas, without the trainers that are left over
 */
export function formReplicas(layout: ReplicaLayout, trainers: readonly GroupMember[], before: GroupRecord | undefined): GroupMember[] {
  const earlier = new Map(replicaMembers(before).map(member => [member.trainer, member.replica!]))
  const byReplica = Map.groupBy(trainers, member => earlier.get(member.trainer))
  const intact = [...byReplica].filter(([replica, own]) => replica !== undefined && own.length === layout.parts)
  const replicas = intact.sort(([a], [b]) => a! - b!).map(([, own]) => own)
  const taken = new Set(replicas.flat())
  const isNew = (member: GroupMember) => Number(!earlier.has(member.trainer))
  const rest = trainers.filter(member => !taken.has(member)).sort((a, b) => isNew(a) - isNew(b) || (a.slot < b.slot ? -1 : 1))
  for (const own of Map.groupBy(rest, member => domainOf(layout, member.slot)).values()) {
    const byPart = Array.from({ length: layout.parts }, (_, part) => own.filter(member => member.part === part))
    const count = Math.min(...byPart.map(holders => holders.length))
    for (let i = 0; i < count; i++) replicas.push(byPart.map(holders => holders[i]!))
  }
  return replicas.flatMap((own, replica) => own.map(member => ({ ...member, replica })))
}
