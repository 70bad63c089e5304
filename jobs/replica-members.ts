// Finds the replicas in a group whose model is split. Protocol cores import this file, so it must do no I/O.

interface Member {
  trainer: string
  part?: number | undefined
  replica?: number | undefined
}

/** Returns the members that train. The others only hand over their state. */
export function replicaMembers<M extends Member>(group: { members: readonly M[] } | undefined): M[] {
  return group?.members.filter(member => member.replica !== undefined) ?? []
}

/** Returns the members of a trainer's replica, including itself, by part. It is empty if the trainer belongs to no replica. */
export function matesOf<M extends Member>(group: { members: readonly M[] }, trainer: string): M[] {
  const own = group.members.find(member => member.trainer === trainer)
  return replicaMembers(group)
    .filter(member => member.replica === own?.replica)
    .sort((a, b) => a.part! - b.part!)
}
