import type { Mesh } from '../../mesh/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { isInput, offersOf } from '../files/offers.ts'
import type { JobEvent } from '../types.ts'
import { keepersOf } from './kept-logs.ts'

type Members = Pick<Mesh, 'peer' | 'alive' | 'records'>
type Job = Pick<LocalJob, 'record' | 'kind' | 'group'>

/** Returns the nodes that may have taken part in a job and are not running, unless another keeps their logs. */
export function absentNodes(mesh: Members, job: Job): string[] {
  const { record, group } = job
  // A submitter holds the job's inputs whether or not it takes part.
  const holders = offersOf(mesh, job)
    .filter(({ holder, blocks }) => holder !== record.submitter || blocks.some(({ name }) => !isInput(job, name)))
    .map(offer => offer.holder)
  const involved = new Set([...record.voters, ...(group?.voters ?? []), ...holders])
  const readable = [...mesh.alive(), ...keepersOf(mesh, job).keys()]
  return [...involved].filter(peer => !readable.includes(peer)).sort()
}

/**
 * Returns a warning if nodes that may have recorded events of a job are not running. Each node keeps only its own events, so the job's
 * history has gaps until they return.
 */
export function absentHistoryWarning(mesh: Members, job: Job): JobEvent | undefined {
  const absent = absentNodes(mesh, job)
  if (absent.length === 0) return undefined
  const message =
    `the history of job ${job.record.job} may be incomplete: events recorded on ${absent.join(', ')} are available only while that node ` +
    'runs, so the losses and counts here leave out its trainers'
  return { type: 'log', level: 'warn', message, node: mesh.peer, absent }
}
