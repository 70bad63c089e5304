import { join } from 'node:path'
import { pluginsOf } from '../names/plugins.ts'
import { onPluginFailure } from '../plugins/guard.ts'
import { loadPlugins } from '../plugins/load.ts'
import type { JobSpec } from '../spec/index.ts'
import type { NodeClient } from './network/node-client.ts'

/**
 * Loads a job's plug-ins into a trainer's process, and reports their failures to the node.
 *
 * @param folder - the job's folder, which holds the bundles
 * @throws the error of a plug-in that cannot be loaded
 */
export async function loadJobPlugins(spec: JobSpec, folder: string, node: NodeClient): Promise<void> {
  if (pluginsOf(spec).length === 0) return
  try {
    loadPlugins(spec, join(folder, 'model'))
  } catch (error) {
    // The submitting node could load them, so the cause is likely to be on this machine.
    await node.notify({ type: 'failed', message: (error as Error).message, mends: 'elsewhere' })
    throw error
  }
  // Another trainer would run the same code into the same mistake, so the job fails at once.
  onPluginFailure(error => node.fail(error, error.retryable ? 'restart' : 'nothing'))
  // A strategy also runs in callbacks that nothing awaits. The process has to outlive their exceptions until the node has the reason.
  process.on('uncaughtException', error => node.fail(error, 'restart'))
}
