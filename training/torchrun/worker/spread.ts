/** Lets the mesh's other devices compute rows for the script of `mesh python --detach`. */
import { dirname, join } from 'node:path'
import { REQUIREMENTS_FILE } from '../../../files/projects/index.ts'
import { engineFolder } from '../../../jobs/python/index.ts'
import type { ScriptRecord } from '../records.ts'

/**
 * Returns the variable with which Python starts the script's link, as it does in the user's terminal. The link submits a job of its own
 * to this node, which ends with this start of the script.
 *
 * @param folder - the job's folder, which is `jobs/JOB` in the node's state folder
 * @param device - the device that the script's job holds
 */
export function spreadVariable({ job, spec }: ScriptRecord, folder: string, device: string): { GRADMESH_SPREAD?: string } {
  if (spec.spread === undefined) return {}
  const launcher = join(engineFolder(), '../../cli/launcher.mjs')
  const requirements = spec.requirements === undefined ? [] : ['--requirements', join(folder, REQUIREMENTS_FILE)]
  const flags = ['--node', dirname(dirname(folder)), '--script-job', `${job}/${device}`, ...requirements]
  const { trainers, localBatchNorm = false } = spec.spread
  const link = [process.execPath, launcher, 'python', '--link', ...flags]
  return { GRADMESH_SPREAD: JSON.stringify({ link, trainers, localBatchNorm, isOnNode: true }) }
}
