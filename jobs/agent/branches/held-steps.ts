import { countOf, snapshotChain, snapshotOf } from '../../../files/snapshots/names.ts'
import { type FileWithHistory, keptNames } from '../../abandoned-checkpoints.ts'
import type { Files } from '../../files/file-exchange.ts'
import { completeCheckpoints } from '../../files/offers.ts'
import type { WorkerState } from '../../worker.ts'
import type { AgentContext, LocalJob } from '../local-job.ts'

/** A worker that does not answer in this time counts as lost. It is long, because the worker's branch may be discarded then. */
export const WORKER_TIMEOUT_MS = 120_000

/** Whether a job's steps are unknown, so that each of its snapshots counts as one. */
export function countsSnapshots({ saving }: LocalJob): boolean {
  return saving === 'by itself'
}

/** Returns the step of the newest complete checkpoint among these files. */
export function stepSaved(job: LocalJob, files: Iterable<FileWithHistory> = job.files.values()): number {
  const names = keptNames(files)
  const [checkpoint = '0'] = completeCheckpoints(names)
  if (!countsSnapshots(job)) return Number.parseInt(checkpoint, 10)
  return countOf(checkpoint) + countOf(snapshotOf(snapshotChain(names).at(-1) ?? '') ?? '')
}

/** Returns the highest step from which this node could continue. */
export async function stepHeld({ mesh, files }: AgentContext & { files: Files }, job: LocalJob): Promise<number> {
  await files.discovered(job)
  const states = await askWorkers<WorkerState>(mesh.peer, job, 'status')
  return Math.max(stepSaved(job), ...states.map(state => state.progress.step))
}

/** Returns the answers of those of this node's workers that give one. */
export async function askWorkers<Answer>(self: string, job: LocalJob, method: string): Promise<Answer[]> {
  const hosts = [...job.workers.values()].map(worker => worker.host).filter(host => host.ready)
  const answers = await Promise.allSettled(hosts.map(host => host.call(method, null, self, { deadline: WORKER_TIMEOUT_MS })))
  return answers.flatMap(answer => (answer.status === 'fulfilled' ? [answer.value as Answer] : []))
}
