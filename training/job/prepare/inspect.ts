import { moduleUrl, startOf } from '../../../actors/index.ts'
import { DeadlineError, InvalidParametersError } from '../../../common/index.ts'
import { ForkedProcess } from '../../../system/ipc/index.ts'
import { pluginsOf } from '../../names/plugins.ts'
import type { JobSpec } from '../../spec/index.ts'
import type { StrategyTraits } from '../../strategies/index.ts'

/** The process limits each call of a plug-in itself. This limit ends one that is blocked where it cannot be interrupted. */
const INSPECTION_TIMEOUT_MS = 60_000

export interface InspectionRequest {
  spec: JobSpec
  /** The folder to write the bundles to. */
  folder: string
}

/** What a node needs to know about a job's plug-ins. */
export interface Inspection {
  /** The names of the bundles in the folder. */
  names: string[]
  strategy: StrategyTraits
}

export interface InspectionProcess {
  calls: { inspect(request: InspectionRequest): Inspection }
}

/**
 * Bundles the plug-ins of a job that is about to be submitted, and checks the job's settings against them. This happens in a child process,
 * so that nothing a plug-in does can end or block the node.
 *
 * @throws InvalidParametersError that names the plug-in and the problem, TooLargeError, AbortedError
 */
export async function inspectPlugins(request: InspectionRequest, signal?: AbortSignal): Promise<Inspection> {
  signal?.throwIfAborted()
  const child = new ForkedProcess<InspectionProcess>(startOf(moduleUrl(import.meta.url, './inspect-process')), {
    name: 'the process that checks the plug-ins'
  })
  try {
    return await child.call('inspect', request, { signal, timeoutMs: INSPECTION_TIMEOUT_MS, subject: 'checking the plug-ins' })
  } catch (error) {
    const references = pluginsOf(request.spec).map(plugin => plugin.reference)
    const loading = `loading ${references.join(' and ')}`
    if (child.exit !== undefined) throw new InvalidParametersError(`${loading} ended the process (${child.exit.text})`)
    if (error instanceof DeadlineError) throw new InvalidParametersError(`${loading} took more than ${INSPECTION_TIMEOUT_MS / 1000} s`)
    throw error
  } finally {
    // The caller may remove the folder next, so the process must have stopped writing.
    await child.stop()
  }
}
