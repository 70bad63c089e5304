// Says when a drained node may stop.

import { DRAINING } from '../../actors/index.ts'
import { counted } from '../../common/text/index.ts'
import { keptNames } from '../abandoned-checkpoints.ts'
import { checkpointFiles } from '../checkpoint-names.ts'
import { majority } from '../coordinator/group.ts'
import { keepersOf, mayKeep } from '../files/keepers.ts'
import { completeCheckpoints, offersOf } from '../files/offers.ts'
import { uncopiedResults } from '../files/submitter-copies.ts'
import type { Drain } from '../queue/drains.ts'
import { HOLDER_PREFIX } from '../queue/types.ts'
import type { DrainStatus } from '../types.ts'
import { OTHER_PROGRAM } from '../types.ts'
import type { AgentContext, LocalJob } from './local-job.ts'

type View = Pick<AgentContext, 'mesh' | 'jobs'>

/** Returns what a drained node still has to wait for, as far as this node knows. */
export function drainStatus(view: View, peer: string, drain: Drain): DrainStatus {
  const { mesh } = view
  if (!mesh.alive().includes(peer)) return { ...drain, waits: [], warnings: [] }
  const { waits, warnings } = missingMembers(view, peer)
  waits.push(...runningJobs(view, peer, drain), ...uncopiedFiles(view, peer))
  const others = Object.values(mesh.capabilities(peer)?.held ?? {}).filter(
    holder => !holder.startsWith(HOLDER_PREFIX) && holder !== OTHER_PROGRAM
  )
  if (others.length > 0) warnings.push(`actors or programs hold ${counted(others.length, 'device')} of the node until it stops`)
  return { ...drain, waits, warnings }
}

/** During an upgrade, the node before this one must be back first if the mesh would otherwise be left without a majority. */
function missingMembers({ mesh }: View, peer: string): Pick<DrainStatus, 'waits' | 'warnings'> {
  const members = [...mesh.members(), ...mesh.absent().map(member => ({ ...member, state: 'dead' }))].filter(
    member => member.state !== 'left' && mesh.host.authority.revoked(member.peer) === undefined
  )
  const problems = members.flatMap(member => {
    if (member.peer === peer) return []
    const host = mesh.hostName(member.peer)
    const capabilities = mesh.capabilities(member.peer)
    if (member.state !== 'alive') return [`${host} is not running; start it, or remove it with mesh revoke if it will not return`]
    if (capabilities === undefined || capabilities.catchingUp !== undefined) return [`${host} has not caught up with the mesh yet`]
    if (capabilities.labels[DRAINING] !== undefined) return [`${host} is stopping`]
    return capabilities.storageFault === undefined ? [] : [`${host} cannot write to its state folder: ${capabilities.storageFault}`]
  })
  const keepsMajority = members.length - problems.length - 1 >= majority(members.length)
  return keepsMajority ? { waits: [], warnings: problems } : { waits: problems, warnings: [] }
}

function runningJobs({ mesh, jobs }: View, peer: string, { deadline = Number.POSITIVE_INFINITY }: Drain): string[] {
  const holders = Object.values(mesh.capabilities(peer)?.held ?? {}).filter(holder => holder.startsWith(HOLDER_PREFIX))
  return [...new Set(holders)].sort().map(holder => {
    const job = jobs.get(holder.slice(HOLDER_PREFIX.length))
    if (job === undefined) return `${holder} is still running on it`
    const named = job.record.owner === undefined ? holder : `${holder} of ${job.record.owner}`
    const stays = job.usage?.account.turn?.state === 'unsaved' && Date.now() < deadline
    return stays ? `${named} would lose work, so it stays until it saves or ends` : `${named} is leaving`
  })
}

function uncopiedFiles(view: View, peer: string): string[] {
  const uncopied = [...view.jobs.values()].filter(job => needsCopy(view, job, peer))
  return uncopied.map(job => `no other node has the latest files of job ${job.record.job} yet`)
}

/** Whether only one node has a job's inputs, its newest checkpoint or its new results, although another could have a copy. */
export function needsCopy({ mesh }: Pick<View, 'mesh'>, job: LocalJob, peer: string): boolean {
  const others = keepersOf(mesh, job).filter(other => other !== peer)
  if (others.length === 0) return false
  if (job.result !== undefined) return uncopiedResults(mesh, job, peer, others).length > 0
  const offers = offersOf(mesh, job).filter(({ holder }) => holder === peer || others.includes(holder))
  const heldBy = (nodes: string[]) =>
    offers.flatMap(({ holder, blocks }) => (nodes.includes(holder) ? blocks.map(block => block.name) : []))
  const [own, elsewhere] = [heldBy([peer]), heldBy(others)]
  const [newest] = completeCheckpoints(keptNames(offers.flatMap(({ blocks }) => blocks)))
  const inputs = (job.outline.inputs ?? []).map(block => block.name).filter(name => others.some(other => mayKeep(mesh, job, other, name)))
  const needed = [...inputs, ...(newest === undefined ? [] : checkpointFiles(newest, [...own, ...elsewhere]))]
  return needed.some(name => own.includes(name) && !elsewhere.includes(name))
}
