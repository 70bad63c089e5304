import { InvalidParametersError, UnreachableError } from '../common/index.ts'
import { RunFolder } from '../library/commands.ts'
import { isFinal, type JobStatus } from '../node/service-types.ts'
import { EMBEDDED } from '../web/client/index.ts'
import type { Context } from './context.ts'
import { findNode, runningNodes } from './control/discover.ts'
import { readLogins } from './control/logins.ts'
import { abortable } from './interrupt.ts'

/**
 * Prepares a run folder for resuming. Its job may have outlived the command that followed it. If the job has since ended, this downloads
 * the checkpoints that the folder lacks. If it is still running, resuming is refused, because two jobs would write to one folder.
 *
 * @param node - the node named by `--node`; all other nodes on this machine are asked too
 * @param embedded - whether the job will run inside this command, which then uses no login
 * @throws InvalidParametersError if the job is still running
 */
export async function readyToResume(context: Context, job: string, path: string, node?: string, embedded = false): Promise<void> {
  const { stateBase, mesh, output } = context
  // Without a local node, the job goes to the node of the latest login.
  const selected = node ?? (embedded ? undefined : await loggedInNode(stateBase))
  for await (const { name, client } of runningNodes({ base: stateBase, node: selected })) {
    let jobs: JobStatus[]
    try {
      jobs = await client.jobs()
    } catch (error) {
      // The node has exited since it was found.
      if (error instanceof UnreachableError) continue
      throw error
    }
    const known = jobs.find(other => other.job === job)
    if (known === undefined) continue
    if (isFinal(known.state)) {
      return await abortable(context, signal => RunFolder.catchUp(path, client, job, { signal, warn: output.warn }))
    }
    const at = EMBEDDED.test(name) ? ` --node ${name}` : ''
    throw new InvalidParametersError(
      `job ${job}, which writes to ${path}, is still running; follow it: ${mesh} logs ${job}${at}; or stop it before resuming: ${mesh} stop ${job}${at}`
    )
  }
}

async function loggedInNode(base: string): Promise<string | undefined> {
  if (readLogins(base).length === 0) return undefined
  const found = await findNode({ base, embedded: false })
  return found?.client.isRemote ? found.name : undefined
}
