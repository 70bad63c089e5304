import type { Command } from 'commander'
import { duration, integer, size } from '../../common/options/index.ts'
import { bytes, plain, table, time } from '../../common/text/index.ts'
import { displayName } from '../../files/sharing/paths.ts'
import type { KeepReason, RetentionStatus } from '../../node/service-types.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'

const REASONS: Record<KeepReason, string> = {
  pinned: 'pinned',
  unfetched: 'not fetched',
  loaded: 'loaded by actors',
  serving: 'used by a running job',
  awaited: 'awaited by another job'
}

export function retentionCommand(context: Context): Command {
  return nodeCommand('retention', 'show or change how long the mesh keeps ended jobs; unfetched, pinned and used ones are always kept')
    .flag('--max-age <time>', 'delete a job this long after it was fetched, such as 30d', duration(1000, Number.MAX_SAFE_INTEGER))
    .flag('--max-size <size>', 'delete the oldest jobs while ended jobs take more than this on a node, such as 20GB', size())
    .flag('--max-jobs <n>', 'delete the oldest jobs while more than this many could be deleted', integer(0))
    .action(async ({ node, maxAge: maxAgeMs, maxSize: maxBytes, maxJobs }) => {
      const { client } = await context.node(node)
      const change = { maxAgeMs, maxBytes, maxJobs }
      const status = await client.retention(Object.values(change).some(value => value !== undefined) ? change : undefined)
      context.output.record({ type: 'retention', ...status })
      context.output.lines(retentionLines(status, context.date().getTime(), context.output.columns))
      for (const warning of status.warnings) context.output.warn(warning)
    })
}

function retentionLines(status: RetentionStatus, now: number, columns: number): string[] {
  const free = status.freeBytes === undefined ? '' : `, ${bytes(status.freeBytes)} free`
  const unfinished = (status.unfinished ?? []).map(job => [plain(job.job), plain(job.name ?? ''), bytes(job.bytes), 'not ended'])
  const rows = status.jobs.map(job => [
    plain(job.job),
    plain(job.name ?? ''),
    bytes(job.bytes),
    job.kept.map(reason => REASONS[reason]).join(', ') || `for at most ${time(job.since + status.maxAgeMs - now)}`
  ])
  const shared = (status.shared ?? []).map(copy => [
    plain(displayName(copy.path)),
    bytes(copy.bytes),
    copy.kept ?? `for at most ${time(copy.used + status.maxAgeMs - now)}`
  ])
  return [
    `maximum age: ${time(status.maxAgeMs)}`,
    `maximum size: ${bytes(status.maxBytes)} on each node (this node: ${bytes(status.bytes)} used${free})`,
    `maximum number of jobs: ${status.maxJobs}`,
    '',
    ...(rows.length + unfinished.length === 0 ? [] : table(['JOB', 'NAME', 'SIZE HERE', 'KEPT'], [...rows, ...unfinished], { columns })),
    ...(rows.length === 0 ? ['no ended jobs'] : []),
    ...(shared.length === 0 ? [] : ['', ...table(['SHARED', 'SIZE', 'KEPT'], shared, { columns })])
  ]
}
