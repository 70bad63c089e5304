import { pause } from '../../common/index.ts'
import { Coordinator } from '../actors.ts'
import type { StepError } from '../worker.ts'
import type { JobCompletion } from './completion.ts'
import type { AgentContext, LocalJob } from './local-job.ts'
import type { LocalWorkers } from './local-workers.ts'

const POLL_INTERVAL_MS = 250
/** A coordinator may be moving to another node. */
const MAX_FAILED_CALLS = 20

/**
 * Reports a worker's error to the job's coordinator, until that has failed the job or has decided to do without the worker.
 *
 * @param cause - begins the warning if only this worker has the error
 */
export async function settleStepError(
  { mesh, runtime, clock, closed, completion, workers }: AgentContext & { completion: JobCompletion; workers: LocalWorkers },
  job: LocalJob,
  error: StepError & { slot: string; message: string },
  cause = ''
): Promise<void> {
  const { slot, message, step } = error
  const coordinator = runtime.at(Coordinator, job.record.job)
  const trainer = job.workers.get(slot)?.trainer
  let failedCalls = 0
  while (job.result === undefined && !closed.aborted && trainer !== undefined && job.workers.get(slot)?.trainer === trainer) {
    const verdict = await coordinator.call('raised', error, { idempotent: true }).catch(() => undefined)
    if (verdict?.isLeftOut) {
      const start = job.saving === 'by itself' ? 'the last snapshot' : `step ${step}`
      const warning = `${error.isDiskFull ? '' : cause}${slot} is left out for now, and the others continue from ${start}: ${message}`
      job.add({ type: 'log', level: 'warn', message: warning, node: mesh.peer })
      await (error.isDiskFull ? workers.dismissForRoom(job) : workers.dismiss(job, slot))
      return await coordinator.call('unfit', { slot, reason: `on ${mesh.peer}, ${message}` })
    }
    if (verdict === undefined && ++failedCalls >= MAX_FAILED_CALLS) return completion.fail(job, `${message}; this happened on ${mesh.peer}`)
    await pause(clock, POLL_INTERVAL_MS, closed)
  }
}
