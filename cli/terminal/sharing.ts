import { setTimeout as sleep } from 'node:timers/promises'
import { bytes, plain } from '../../common/text/index.ts'
import { displayName, type ShareSpec } from '../../files/sharing/paths.ts'
import type { NodeService } from '../../node/service-types.ts'
import type { Output } from './output.ts'

const POLL_INTERVAL_MS = 500
/** Without a terminal, only one of this many polls prints a line. */
const POLLS_PER_LINE = 20

/** Waits for a submission, and meanwhile shows how far the node has got with the job's shared files. */
export async function showSharing<T>(node: NodeService, output: Output, { share }: ShareSpec, submission: Promise<T>): Promise<T> {
  if (share === undefined) return await submission
  const submitted = new AbortController()
  const { signal } = submitted
  const show = async (): Promise<void> => {
    for (let polls = 0; ;) {
      await sleep(POLL_INTERVAL_MS, undefined, { signal })
      const own = (await node.status({ signal })).sharing?.find(({ path }) => share.includes(path))
      if (own === undefined) {
        if (polls > 0) output.clearLive()
        continue
      }
      const amount = own.totalBytes === 0 ? '' : `: ${bytes(own.bytes)} of ${bytes(own.totalBytes)}`
      const line = plain(`${own.stage} ${displayName(own.path)}${amount}`)
      if (output.live) output.setLive(line, true)
      else if (polls % POLLS_PER_LINE === 0) output.line(line)
      polls++
    }
  }
  // The submission reports a node that has failed.
  const showing = show().catch(() => {})
  try {
    return await submission
  } finally {
    submitted.abort()
    await showing
    output.clearLive()
  }
}
