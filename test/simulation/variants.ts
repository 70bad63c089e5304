// Variants of the protocol cores with one deliberate bug each. Both the seeded simulation and the exhaustive search must catch them.
import { ownerStep } from '../../actors/fenced/owner-core.ts'
import { nextPartition } from '../../actors/fenced/partitions/partition-core.ts'
import { replicaStep } from '../../actors/fenced/replica-core.ts'
import { composeGroup } from '../../jobs/coordinator/group.ts'
import { agreementStep } from '../../mesh/agreement/core.ts'

export const forgetsFence: typeof replicaStep = (state, waiting, event) => {
  if (event.type === 'request') state.fence = 0
  return replicaStep(state, waiting, event)
}

export const trustsOneReplica: typeof ownerStep = (state, event, env) => {
  const effects = ownerStep(state, event, env)
  if (event.type !== 'reply' || event.reply.kind !== 'stored') return effects
  return [...effects, ...state.record.voters.flatMap(from => ownerStep(state, { ...event, from }, env))]
}

export const skipsCopy: typeof ownerStep = (state, event, env) => {
  const effects = ownerStep(state, event, env)
  if (state.phase !== 'copying') return effects
  const { name, record, round } = state
  const reply = { kind: 'copied', name, epoch: record.epoch, round } as const
  return [...effects, ...record.voters.flatMap(from => ownerStep(state, { type: 'reply', from, reply }, env))]
}

export const changesVotersEarly: typeof nextPartition = (before, reports, wanted) =>
  nextPartition(before && { ...before, sources: before.voters }, reports, wanted)

export const ignoresPrepared: typeof composeGroup = init =>
  composeGroup({
    ...init,
    reports: init.reports.map(({ trainers }) => ({ trainers: trainers.map(({ prepared: _, ...state }) => state) }))
  })

export const ignoresHolders: typeof composeGroup = ({ before: _, ...init }) => composeGroup(init)

export const ignoresHash: typeof composeGroup = ({ before, ...init }) =>
  composeGroup({ ...init, before: before && { ...before, resume: { ...before.resume, hash: 'unknown' } } })

export const restartsWithoutDonor: typeof composeGroup = init => {
  const isDonorLost = init.before?.resume.from.every(donor => init.members.every(member => member.trainer !== donor))
  return composeGroup(isDonorLost ? { ...init, before: undefined, reports: [] } : init)
}

export const ignoresVotes: typeof agreementStep = (state, event, env) => {
  if (event.type !== 'message' || event.message.kind !== 'promise') return agreementStep(state, event, env)
  const { vote: _, ...message } = event.message
  return agreementStep(state, { ...event, message }, env)
}

export const votesAtAnyBallot: typeof agreementStep = (state, event, env) => {
  if (event.type === 'message' && event.message.kind === 'accept') delete state.registers.get(event.message.key)?.promised
  return agreementStep(state, event, env)
}
