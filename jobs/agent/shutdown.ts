/**
 * Shuts a node down gracefully.
 *
 * 1. The node asks which other nodes stay.
 * 2. It saves the jobs whose state no other node holds.
 * 3. If no node stays, the whole mesh is stopping. The node keeps its votes, so that the mesh resumes from them after a restart.
 * 4. Otherwise it stops its trainers and hands over its votes and its actors, so that the others do not need it for a quorum.
 *
 * When nodes stop one after another, the last one ends up with all votes and the latest state. The others wait for it after a restart.
 */
import pLimit from 'p-limit'
import { orAborted, pause } from '../../common/index.ts'
import { Coordinator } from '../actors.ts'
import type { LocalJob } from './local-job.ts'
import type { LocalWorkers } from './local-workers.ts'
import { copyBeforeShutdown, copyResultsBeforeShutdown, type SavingInit, saveBeforeShutdown, stayingNodes } from './saving.ts'

/** Together these limits fit into the 30 seconds that a preempted machine gets. `mesh leave` has no limit for trainers and actors. */
const STOP_WORKERS_TIMEOUT_MS = 8000
const HANDOVER_TIMEOUT_MS = 12_000
const POLL_INTERVAL_MS = 100
/** Jobs whose votes are handed over at the same time. */
const CONCURRENT_HANDOVERS = 32

export interface ShutdownInit extends SavingInit {
  workers: LocalWorkers
}

/**
 * Prepares the node to close. It must already answer other nodes that it does not stay.
 *
 * @param leave - the node leaves the mesh permanently
 */
export async function shutDown(init: ShutdownInit, leave: boolean): Promise<void> {
  const { mesh, logger, voters } = init
  const jobs = [...init.jobs.values()]
  // A client has no trainers, votes or actors, but may have the only copy of a job's inputs.
  if (mesh.isClient) return void (await Promise.all(jobs.map(job => copyBeforeShutdown(job, voters.staying(), init))))
  const staying = await stayingNodes(init)
  // If the last node leaves the mesh, no node could resume its jobs, so they are not saved.
  const saving = leave && mesh.alive().length === 1 ? [] : jobs
  const [saved] = await Promise.all([
    Promise.all(saving.map(job => saveBeforeShutdown(job, staying, init))),
    Promise.all(saving.map(job => copyBeforeShutdown(job, staying, init))),
    Promise.all(saving.map(job => copyResultsBeforeShutdown(job, staying, init, leave)))
  ])
  if (staying.length === 0 && !leave) return

  await orAborted(stopWorkers(init), 'stopping the trainers', leave ? undefined : AbortSignal.timeout(STOP_WORKERS_TIMEOUT_MS)).catch(
    error => logger.warn(`the trainers did not stop gracefully: ${error.message}`)
  )
  const failed = await handOver(init, () => voters.staying().filter(peer => staying.includes(peer)), leave)
  for (const [i, job] of saving.entries()) {
    if (saved[i] === 'held elsewhere' && !failed.has(job)) logger.info(`job ${job.record.job} continues with the trainers of other nodes`)
  }
}

/** Stops this node's trainers and tells their coordinators, which form generations without them. */
async function stopWorkers({ jobs, workers, runtime, logger }: ShutdownInit): Promise<void> {
  const running = [...jobs.values()].flatMap(job => [...job.workers.values()].map(({ slot, trainer }) => ({ job, slot, trainer })))
  await Promise.all(
    running.map(async ({ job, slot, trainer }) => {
      await workers.dismiss(job, slot, true)
      if (trainer === undefined) return
      await runtime
        .at(Coordinator, job.record.job)
        .call('gone', { trainer, leaves: true })
        .catch(error => logger.debug(`the coordinator of job ${job.record.job} was not told that a trainer stopped: ${error.message}`))
    })
  )
}

/** Hands over this node's actors and votes while any other node stays, and returns the jobs whose vote it still holds. */
async function handOver(init: ShutdownInit, staying: () => string[], leave: boolean): Promise<Set<LocalJob>> {
  const { mesh, runtime, clock, logger, jobs, voters } = init
  const done = new AbortController()
  const limited = AbortSignal.any([done.signal, AbortSignal.timeout(HANDOVER_TIMEOUT_MS)])
  const signal = leave ? done.signal : limited
  const watch = async (): Promise<void> => {
    while (leave || staying().length > 0) await pause(clock, POLL_INTERVAL_MS, signal)
    done.abort()
  }
  // The pause rejects when the handover ends, which is how the loop stops.
  watch().catch(() => {})

  const actors = orAborted(runtime.drain({ signal }), 'the handover', signal).catch(error => {
    const cause = staying().length === 0 ? 'the other nodes are stopping too' : signal.aborted ? 'it took too long' : error.message
    logger.warn(`this node did not hand over all of its actors (${cause}); they may be unavailable until it is started again`)
  })
  const failed = new Set<LocalJob>()
  const votes = pLimit(CONCURRENT_HANDOVERS).map(mesh.alive().length > 1 ? [...jobs.values()] : [], job =>
    voters.handOver(job, staying, limited).catch(({ message }: Error) => {
      failed.add(job)
      const id = job.record.job
      logger.warn(`this node did not hand over its vote on job ${id} (${message}); if the job pauses, run: mesh recover ${id} --force`)
    })
  )
  await Promise.all([actors, votes])
  done.abort()
  return failed
}
