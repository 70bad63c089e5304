// Lets the workers of a job agree on what one of them has found out, such as the size of a script's data. The first finding of a name counts.
import { encode } from 'cborg'
import { InvalidParametersError, pause } from '../../common/index.ts'
import type { Mesh } from '../../mesh/index.ts'
import { Coordinator } from '../actors.ts'
import { follow } from '../events/follow.ts'
import type { Submission } from '../kind.ts'
import type { JobQueue } from '../queue/job-queue.ts'
import { CHECK_FINDING, checkRecord, decodeOrUndefined, type Finding, findingSchema, RECORD_FORMAT, RECORD_TTL_MS } from '../records.ts'
import type { Retention } from '../retention/retention.ts'
import type { AgentContext, LocalJob } from './local-job.ts'

const CALL_TIMEOUT_MS = 3000
const RETRY_DELAY_MS = 200
const POLL_INTERVAL_MS = 25
const QUEUED_POLL_INTERVAL_MS = 500
/** A job counts as queued once it has waited for this long. The previous job may still be releasing its devices. */
const QUEUED_AFTER_MS = 1500
/** The error of a failed check repeats this many of the last lines of its output, and of its traceback. */
const OUTPUT_LINES = 20
const TRACEBACK_LINES = 200

type Checked = Pick<Submission, 'warnings' | 'details'>

/** What the check of each job has found, until its submission has reported that. */
const checks = new WeakMap<LocalJob, Checked>()

export function findingOf(mesh: Mesh, job: string, name: string): Finding | undefined {
  const record = mesh.records.get('job-control', `${job}/finding-${name}`)
  return record && checkRecord('finding', findingSchema, decodeOrUndefined(record.payload))
}

/** Publishes a finding unless the job has one of that name, and returns the one that counts. Only the job's coordinator calls it. */
export function publishFinding(mesh: Mesh, job: string, name: string, finding: Finding): Finding {
  if (!/^\w{1,32}$/.test(name)) throw new InvalidParametersError('the name of a finding has up to 32 letters and digits')
  const known = findingOf(mesh, job, name)
  if (known !== undefined) return known
  mesh.records.put('job-control', `${job}/finding-${name}`, encode({ format: RECORD_FORMAT, ...finding }), {
    ttl: RECORD_TTL_MS,
    durable: true
  })
  return finding
}

/** Returns the finding that counts, and waits for the job's coordinator if that is moving. Without a proposal, it only looks on this node. */
export async function agreeOn(
  { mesh, runtime, clock, closed }: AgentContext,
  job: LocalJob,
  name: string,
  proposal?: Finding
): Promise<Finding | null> {
  const id = job.record.job
  if (proposal !== undefined) checkRecord('finding', findingSchema, { format: RECORD_FORMAT, ...proposal })
  for (;;) {
    const known = findingOf(mesh, id, name)
    if (known !== undefined || proposal === undefined) return known ?? null
    try {
      return await runtime.at(Coordinator, id).call('agree', { name, ...proposal }, { deadline: CALL_TIMEOUT_MS, idempotent: true })
    } catch (error) {
      if (job.result !== undefined) throw error
      await pause(clock, RETRY_DELAY_MS, closed)
    }
  }
}

/** Completes a job's record with what its first worker has found. */
export function learnCheck(node: AgentContext, job: LocalJob): void {
  const { mesh, logger } = node
  const { kind, record } = job
  const isPending = kind.check?.isPending(record)
  const name = isPending ? CHECK_FINDING : kind.check?.next?.(record)
  try {
    const finding = name === undefined ? undefined : findingOf(mesh, record.job, name)
    if (finding === undefined) return
    const { record: completed, ...checked } = kind.check!.complete(record, finding.text)
    job.record = completed
    job.outline = kind.describe(completed)
    if (isPending) checks.set(job, checked)
    learnCheck(node, job)
  } catch (error) {
    logger.warn(`ignoring the check of job ${record.job}: ${(error as Error).message}`)
  }
}

/**
 * Waits until the first worker has checked a job that was just submitted, so that a mistake fails the submission like any other. It does
 * not wait for a job that is queued, whose log gets the result later.
 *
 * @returns undefined unless the job has been checked in this way
 * @throws InvalidParametersError if the check has failed, in which case the job is deleted
 */
export async function awaitCheck(
  node: AgentContext & { queue: JobQueue; retention: Retention },
  id: string,
  signal?: AbortSignal
): Promise<Checked | undefined> {
  const job = node.jobs.get(id)
  if (job === undefined) return undefined
  const isPending = () => job.kind.check?.isPending(job.record) === true && !node.stopping.aborted
  // Other nodes must first copy the job's shared files, whose progress only the job's log shows.
  const waitsForFiles = () => job.record.shared !== undefined && node.queue.share(job).slots.every(slot => slot.node !== node.mesh.peer)
  let hadDevicesAt = node.clock.now()
  while (isPending() && job.result === undefined && !signal?.aborted) {
    if (node.queue.waits(job) === undefined && !waitsForFiles()) hadDevicesAt = node.clock.now()
    else if (node.clock.now() - hadDevicesAt > QUEUED_AFTER_MS) {
      // The pause rejects when the node closes.
      logLater(node, job, isPending).catch(() => {})
      return undefined
    }
    await pause(node.clock, POLL_INTERVAL_MS, node.closed)
  }
  logSummary(node, job)
  if (!isPending() || job.result?.state !== 'failed') return checks.get(job)
  const message = [node.mesh.withHostNames(job.result.message), ...(await lastOutput(node.mesh, job))].join('\n  | ')
  await node.retention.remove(job, true).catch(error => node.logger.warn(`cannot delete the failed job ${id}: ${error.message}`))
  throw new InvalidParametersError(message)
}

async function logLater(node: AgentContext, job: LocalJob, isPending: () => boolean): Promise<void> {
  const { mesh, clock, closed } = node
  while (isPending() && job.result === undefined) await pause(clock, QUEUED_POLL_INTERVAL_MS, closed)
  logSummary(node, job)
  for (const message of checks.get(job)?.warnings ?? []) job.add({ type: 'log', level: 'warn', message, node: mesh.peer })
}

/** Adds the lines that describe a checked job to its log. */
function logSummary({ mesh }: AgentContext, job: LocalJob): void {
  for (const message of (checks.get(job)?.details['model'] ?? []) as string[])
    job.add({ type: 'log', level: 'info', message, node: mesh.peer })
}

/** Returns the traceback of a failed check and what was printed before it. Several workers may have written the same lines. */
async function lastOutput(mesh: Mesh, job: LocalJob): Promise<string[]> {
  const [output, errors] = [new Set<string>(), new Set<string>()]
  for await (const event of follow(mesh, job, { live: false })) {
    if (event.type !== 'log' || event.level === 'warn' || event.level === 'debug' || event.message === job.result?.message) continue
    const lines = event.level === 'error' ? errors : output
    lines.add(event.message)
  }
  return errors.size === 0 ? [] : [...[...output].slice(-OUTPUT_LINES), ...[...errors].slice(-TRACEBACK_LINES)]
}
