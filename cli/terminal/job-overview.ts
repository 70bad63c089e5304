/** The part of `mesh status` that is about jobs: those that have not ended, and the last few that have. */
import { counted, shortPeerId } from '../../common/text/index.ts'
import { isFinal, type JobStatus, type NodeService, type NodeStatus } from '../../node/service-types.ts'
import { verdictLines } from '../../training/spec/index.ts'
import { hostOf } from './hosts.ts'
import { jobTable, someOf } from './job-table.ts'

const MAX_ENDED_JOBS = 5
/** The status is printed without the verdicts that have not arrived by then. */
const VERDICT_TIMEOUT_MS = 4000

/** Returns the lines of the latest verdict on the speed of each running training job, by the job's id. */
export async function readVerdicts(node: Pick<NodeService, 'follow'>, { jobs, members }: NodeStatus): Promise<Map<string, string[]>> {
  const verdicts = new Map<string, string[]>()
  // Every id ends in one of these characters, so no node has to read the metrics of a long run.
  const since = Object.fromEntries(members.map(({ peer }) => [peer.slice(-1), Number.MAX_SAFE_INTEGER]))
  const options = { live: false, since, signal: AbortSignal.timeout(VERDICT_TIMEOUT_MS) }
  const read = async ({ job }: JobStatus): Promise<void> => {
    let lines: string[] = []
    for await (const event of node.follow(job, options))
      if (event.type === 'log' && event.verdict !== undefined) lines = verdictLines(event.message, event.verdict)
    if (!options.signal.aborted) verdicts.set(job, lines)
  }
  // A job whose history cannot be read is still listed.
  await Promise.allSettled(jobs.filter(({ kind, state }) => kind === undefined && state === 'running').map(read))
  return verdicts
}

/** Lists the jobs that have devices, with their machines and their verdicts, and then those that wait. */
export function activeJobLines({ jobs, members }: NodeStatus, verdicts: ReadonlyMap<string, string[]>, columns: number): string[] {
  const active = jobs.filter(({ state }) => !isFinal(state)).sort((a, b) => Number(a.state === 'waiting') - Number(b.state === 'waiting'))
  if (active.length === 0) return []
  const hosts = new Map(members.map(member => [member.peer, hostOf(member)]))
  return jobTable(active, columns, job => {
    const machines = Array.from(
      Map.groupBy(job.members, ({ peer }) => hosts.get(peer) ?? shortPeerId(peer)),
      ([host, { length }]) => (length === 1 ? host : `${length} × ${host}`)
    ).sort((a, b) => a.localeCompare(b, 'en', { numeric: true }))
    return [...(machines.length === 0 ? [] : [`machines: ${someOf(machines)}`]), ...(verdicts.get(job.job) ?? [])]
  })
}

/** @param command - the command that lists all jobs */
export function endedJobLines({ jobs }: NodeStatus, command: string, columns: number): string[] {
  const ended = jobs.filter(({ state }) => isFinal(state)).sort((a, b) => (a.finished ?? 0) - (b.finished ?? 0))
  if (ended.length === 0) return []
  const earlier = ended.length - MAX_ENDED_JOBS
  const rest = earlier > 0 ? [`${counted(earlier, 'job')} ended earlier; list all with: ${command}`] : []
  return [...jobTable(ended.slice(-MAX_ENDED_JOBS), columns), ...rest]
}
