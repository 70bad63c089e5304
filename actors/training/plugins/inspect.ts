import { fork } from 'node:child_process'
import { AbortedError, CrashedError, fromWireError, InvalidParametersError, type WireError } from '../../../common/index.ts'
import { childArgs, moduleUrl, startOf } from '../../runtime/index.ts'
import type { JobSpec } from '../service-types.ts'
import type { StrategyTraits } from '../strategies/index.ts'
import { pluginsOf } from './references.ts'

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

export type InspectionReply = Inspection | { error: WireError }

/**
 * Bundles the plug-ins of a job that is about to be submitted, and checks the job's settings against them. This happens in a child process,
 * so that nothing a plug-in does can end or block the node.
 *
 * @throws InvalidParametersError that names the plug-in and the problem, TooLargeError, AbortedError
 */
export async function inspectPlugins(request: InspectionRequest, signal?: AbortSignal): Promise<Inspection> {
  signal?.throwIfAborted()
  const execArgv = childArgs()
  const child = fork(startOf(moduleUrl(import.meta.url, './inspect-process')), [], {
    ...(execArgv && { execArgv }),
    stdio: ['ignore', 'ignore', 'ignore', 'ipc']
  })
  const done = Promise.withResolvers<Inspection>()
  const closed = Promise.withResolvers<void>()
  const references = pluginsOf(request.spec).map(plugin => plugin.reference)
  const fail = (problem: string) => done.reject(new InvalidParametersError(`loading ${references.join(' and ')} ${problem}`))
  child.on('message', (reply: InspectionReply) => ('error' in reply ? done.reject(fromWireError(reply.error)) : done.resolve(reply)))
  child.on('error', error => done.reject(new CrashedError(`the process that checks the plug-ins failed: ${error.message}`)))
  child.on('close', (code, killedBy) => {
    closed.resolve()
    fail(`ended the process (${killedBy ?? `exit code ${code}`})`)
  })
  const timer = setTimeout(() => fail(`took more than ${INSPECTION_TIMEOUT_MS / 1000} s`), INSPECTION_TIMEOUT_MS)
  const abort = () => done.reject(new AbortedError('checking the plug-ins was aborted'))
  signal?.addEventListener('abort', abort, { once: true })
  try {
    child.send(request)
    return await done.promise
  } finally {
    clearTimeout(timer)
    signal?.removeEventListener('abort', abort)
    // The caller may remove the folder next, so the process must have stopped writing.
    if (child.kill('SIGKILL')) await closed.promise
  }
}
