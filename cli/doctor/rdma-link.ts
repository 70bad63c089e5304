import { text } from 'node:stream/consumers'
import { moduleUrl, startOf } from '../../actors/index.ts'
import { type RdmaOptions, rdmaOverPort } from '../../mesh/bulk/index.ts'
import { ForkedProcess } from '../../system/ipc/index.ts'

const TIMEOUT_MS = 120_000
const MAX_UCX_LINES = 3

export interface RdmaLinkProcess {
  calls: { open(options: RdmaOptions): void }
}

/** Returns why this machine's trainers cannot use RDMA over `port` (`device:port`), or undefined if a link over it has worked. */
export async function tryRdmaPort(port: string): Promise<string | undefined> {
  const found = await rdmaOverPort(port)
  return 'absent' in found ? found.absent : await tryRdmaLink(found)
}

/** Opens the link in a child process, because UCX gives its reasons only in its log, and aborts on some faults. */
export async function tryRdmaLink(options: RdmaOptions): Promise<string | undefined> {
  const child = new ForkedProcess<RdmaLinkProcess>(startOf(moduleUrl(import.meta.url, './rdma-link-process')), {
    name: 'its process',
    env: { UCX_LOG_LEVEL: 'warn', UCX_LOG_FILE: 'stderr' },
    stderr: 'pipe'
  })
  const log = text(child.process.stderr!)
  const failure = await child.call('open', options, { timeoutMs: TIMEOUT_MS }).catch((error: Error) => error)
  await child.stop()
  if (!(failure instanceof Error)) return undefined
  const lines = new Set(Array.from((await log).matchAll(/ UCX +(?:WARN|ERROR|FATAL) +(.+)/g), ([, line]) => `UCX says: ${line!.trim()}`))
  return [`a test link to this machine failed (${failure.message})`, ...[...lines].slice(0, MAX_UCX_LINES)].join('; ')
}
