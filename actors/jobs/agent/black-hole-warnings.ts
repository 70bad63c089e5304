import type { Mesh } from '../../../mesh/index.ts'
import type { LocalJob } from './local-job.ts'

/**
 * Tells the users of the jobs that this node coordinates when a host drops large packets. Otherwise they would only see that trainers
 * were lost. Returns a function that unsubscribes.
 */
export function warnOfBlackHoles(mesh: Mesh, jobs: () => Iterable<LocalJob>): () => void {
  return mesh.onBlackHole(({ message }) => {
    for (const job of jobs()) {
      if (job.result === undefined && job.coordinator !== undefined) job.add({ type: 'log', level: 'warn', message, node: mesh.peer })
    }
  })
}
