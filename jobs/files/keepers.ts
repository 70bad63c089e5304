// Decides which nodes may have copies of a job's files. Any other node that knows the job has only its record, and may vote on it.
import type { Mesh } from '../../mesh/index.ts'
import { usable } from '../../mesh/index.ts'
import type { LocalJob } from '../agent/local-job.ts'
import { nodesSupporting } from '../compatibility.ts'
import { namesOf } from '../queue/node-names.ts'

type View = Pick<Mesh, 'capabilities' | 'alive'>

/**
 * Returns the live nodes that may keep a job's files: the submitter, and those that `--exclude` and `--where` leave. The kind of a node's
 * devices does not count, so that one without a GPU can keep the checkpoints of machines that come and go.
 */
export function keepersOf(mesh: View, { record }: Pick<LocalJob, 'record'>): string[] {
  const { where = {}, exclude = [] } = record.spec
  const isWanted = (peer: string): boolean => {
    const labels = mesh.capabilities(peer)?.labels ?? {}
    const matches = Object.entries(where).every(([key, value]) => key === 'device' || labels[key] === value)
    return matches && !namesOf(mesh, peer).some(name => exclude.includes(name))
  }
  return nodesSupporting(mesh, record.requires).filter(peer => peer === record.submitter || isWanted(peer))
}

/** Whether a keeper may have a file. Only a node with a device for the job needs the values of its variables. */
export function mayKeep(mesh: View, { record, kind }: Pick<LocalJob, 'record' | 'kind'>, peer: string, name: string): boolean {
  if (!kind.secretFiles?.includes(name) || peer === record.submitter) return true
  const wanted = record.spec.where?.['device']
  return usable(mesh.capabilities(peer)?.devices ?? []).some(device => wanted === undefined || device.kind === wanted)
}
